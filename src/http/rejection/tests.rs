use super::*;

/// Builds a list of examples. The patterns also form a `match`, so a variant without an example
/// does not compile.
macro_rules! one_of_each {
    ($($pattern:pat => ($example:expr, $status:literal, $grpc_status:literal),)+) => {{
        let examples = vec![$(($example, $status, $grpc_status)),+];
        let patterns = examples.iter().map(|(example, ..)| match example {
            $($pattern => stringify!($pattern),)+
        });
        assert_eq!(patterns.collect::<Vec<_>>(), [$(stringify!($pattern)),+]);
        examples
    }};
}

/// Every kind of rejection, with its HTTP status and its gRPC status.
fn all() -> Vec<(Rejection, u16, &'static str)> {
    use Rejection::*;
    let (retry_after, kind) = (Duration::from_secs(7), StoreErrorKind::OutOfMemory);
    one_of_each! {
        Contended { .. } => (Contended { retry_after }, 409, "10"),
        QueueFull { .. } => (QueueFull { retry_after }, 409, "10"),
        LimitReached { .. } => (LimitReached { retry_after }, 429, "8"),
        StoreUnavailable { .. } => (StoreUnavailable { kind }, 503, "14"),
        Overloaded => (Overloaded, 503, "8"),
        Disconnected => (Disconnected, 499, "1"),
        ShuttingDown => (ShuttingDown, 503, "14"),
        NoKey(KeyError::Missing) => (NoKey(KeyError::Missing), 400, "3"),
        NoKey(KeyError::Invalid(_)) => (NoKey(KeyError::Invalid("letters".into())), 400, "3"),
        NoKey(KeyError::NoRoute) => (NoKey(KeyError::NoRoute), 404, "12"),
        NoKey(KeyError::Application(_)) => (NoKey(KeyError::Application("a bug".into())), 500, "13"),
        LockLost(_) => (LockLost(LostReason::Deleted), 500, "13"),
        Interrupted { .. } => (Interrupted { kind }, 503, "13"),
        TooManyKeys => (TooManyKeys, 400, "3"),
        BodyTooLarge => (BodyTooLarge, 413, "8"),
        BodyTimeout => (BodyTimeout, 408, "4"),
        BodyUnreadable => (BodyUnreadable, 400, "3"),
    }
}

#[test]
fn every_rejection_except_the_empty_404_is_a_problem_document_that_is_not_cached() {
    for (rejection, status, _) in all() {
        let response = rejection.to_response();
        assert_eq!(response.status(), status, "{rejection:?}");
        if status == 404 {
            assert!(response.body().is_empty() && response.headers().is_empty(), "{response:?}");
            continue;
        }
        let body: serde_json::Value = serde_json::from_slice(response.body()).expect("JSON");
        assert_eq!(body["status"], status);
        assert_eq!(body["type"], format!("urn:tower-redis-lock:{}", rejection.slug()));
        assert_eq!(response.headers()[CONTENT_TYPE], "application/problem+json");
        assert_eq!(response.headers()[CACHE_CONTROL], "no-store");
    }
}

#[test]
fn every_rejection_except_404_and_499_is_counted_under_its_status() {
    for (rejection, status, _) in all() {
        let label = rejection.status_label().map(|label| label.as_str().to_owned());
        let is_counted = ![404, 499].contains(&status);
        assert_eq!(label, is_counted.then(|| status.to_string()), "{rejection:?}");
    }
}

#[test]
fn retry_after_is_whole_seconds_within_one_second_and_the_ttl() {
    let settings = LockSettings::builder().ttl(Duration::from_millis(2500)).build().expect("valid");
    let check = |remaining: Option<u64>, typical: Option<u64>, seconds: &str| {
        let error = AcquireError::Contended(Holder::from_value(b"", remaining.map(Duration::from_millis)));
        let rejection = Rejection::from_acquire(&error, &settings, typical.map(Duration::from_millis));
        assert_eq!(rejection.to_response().headers()[RETRY_AFTER], seconds);
    };
    check(Some(0), None, "1");
    check(Some(1000), Some(60_000), "1");
    check(Some(1001), Some(60_000), "2");
    check(Some(9000), Some(60_000), "3");
    check(None, Some(60_000), "3");
    check(Some(9000), None, "1");
    check(None, None, "1");
    check(Some(2400), Some(40), "1");
    check(Some(400), Some(60_000), "1");
}

#[test]
fn each_rejection_maps_to_its_grpc_status_code() {
    for (rejection, _, grpc_status) in all() {
        assert_eq!(rejection.to_grpc_response().headers()["grpc-status"], grpc_status, "{rejection:?}");
    }
}
