//! Mistakes that the compiler refuses. Each message must show the line to write.

use test_support::compiler::check;

struct Mistake {
    /// Each of these statements must fail with the message.
    wrong: &'static [&'static str],
    /// Parts of the message.
    message: &'static [&'static str],
    /// Code that follows the message's advice.
    right: &'static str,
}

const MISTAKES: &[Mistake] = &[
    Mistake {
        wrong: &[
            r#"LockLayer::new(locker, RouteKey::new("item:{id}")?);"#,
            r#"LockLayer::new(locker, PathKey::new("/{id}", "item:{id}")?.or_route("/v2/{id}")?);"#,
        ],
        message: &[
            "Key>` cannot derive a lock key from a request",
            "an `Untyped` key needs the handler's type, or `42` and `042` get two locks",
            r#"write `RouteKey::new("order:{id}")?.typed::<u64>("id")?`"#,
        ],
        right: r#"LockLayer::new(locker.clone(), RouteKey::new("order:{id}")?.typed::<u64>("id")?);
            let path = PathKey::new("/{id}", "order:{id}")?.or_route("/v2/{id}")?;
            LockLayer::new(locker, path.typed::<String>("id")?.or_route("/v3/{id}")?);"#,
    },
    Mistake {
        wrong: &[
            r#"LockLayer::new(locker, HeaderKey::new("x-api-key")?);"#,
            r#"JoinedKey::new(lock_key!("tenant")?).and(HeaderKey::new("x-tenant")?);"#,
        ],
        message: &[
            "HeaderKey>` cannot derive a lock key from a request",
            r#"write `HeaderKey::new("x-customer")?.typed::<u64>()`, or `.hashed()` for a secret"#,
        ],
        right: r#"LockLayer::new(locker.clone(), HeaderKey::new("x-customer")?.typed::<u64>());
            LockLayer::new(locker, HeaderKey::new("x-api-key")?.hashed());"#,
    },
    Mistake {
        wrong: &[r#"PathKey::new("/{id}", "item:{id}")?.key("/7")?;"#],
        message: &[
            "this `PathKey` needs the handler's type, or `42` and `042` get two locks",
            r#"write `PathKey::new("/orders/{id}", "order:{id}")?.typed::<u64>("id")?`"#,
        ],
        right: r#"PathKey::new("/orders/{id}", "order:{id}")?.typed::<u64>("id")?.key("/orders/7")?;"#,
    },
    Mistake {
        wrong: &[
            r#"LockLayer::new(locker, |head: &Parts| LockKey::new(head.headers.get("x")?).ok());"#,
            r#"LockLayer::new(locker, |head: &Parts| head.headers.get("x").map(LockKey::new).transpose());"#,
            r#"JoinedKey::new(|_: &Parts| None::<LockKey>);"#,
        ],
        message: &[
            "LockKey>` is not a lock key",
            "to refuse a request without a key, write `.ok_or(KeyError::Missing)`",
            "to run it without a lock, return `Keys::unlocked()`, and `Keys::new(key)` for the others",
        ],
        right: r#"LockLayer::new(locker.clone(), |head: &Parts| {
                LockKey::new(head.headers.get("x").ok_or(KeyError::Missing)?)
            });
            LockLayer::new(locker, |head: &Parts| match head.headers.get("x") {
                Some(value) => Keys::new(LockKey::new(value)),
                None => Keys::unlocked(),
            });"#,
    },
    Mistake {
        wrong: &[r#"lock_key!(format!("item:{id}"))?;"#, r#"let text = id.to_string(); lock_key!(text,)?;"#],
        message: &[
            "a key of one part must be a literal",
            r#"write lock_key!("order", id)"#,
            "LockKey::from_parts([text])",
        ],
        right: r#"lock_key!("order", id)?; lock_key!("exports",)?; lock_key!(7)?; lock_key!(-(id as i64), 1)?;
            LockKey::from_parts([id.to_string()])?;"#,
    },
    Mistake {
        wrong: &[
            r#"lock_key!("item:{id}")?;"#,
            r#"lock_key!(r"item:7")?;"#,
            r##"lock_key!(r#"a:b"#, id)?;"##,
        ],
        message: &[
            r#"the parts of lock_key! must not contain colons or braces: write lock_key!("order", id)"#,
        ],
        right: r#"lock_key!(r"order", id)?;"#,
    },
    Mistake {
        wrong: &[r#"use tower::{Service, ServiceBuilder};
            let mut service = ServiceBuilder::new()
                .layer(LockLayer::new(locker, lock_key!("upload")?))
                .service_fn(async |_: http::Request<hyper::body::Incoming>| {
                    Ok::<_, std::convert::Infallible>(http::Response::new(String::new()))
                });
            fn serve(_: impl Service<http::Request<hyper::body::Incoming>>) {}
            serve(service);"#],
        message: &[
            "a LockLayer cannot notice a cut-off upload in a request body of type `",
            "hyper::body::Incoming`",
            "`.map_request(|request: Request<_>| request.map(tower_redis_lock::RequestBody::new))`",
        ],
        right: r#"use {http::Request, tower::{Service, ServiceBuilder}};
            let mut service = ServiceBuilder::new()
                .map_request(|request: Request<_>| request.map(tower_redis_lock::RequestBody::new))
                .layer(LockLayer::new(locker, lock_key!("upload")?))
                .service_fn(async |_: Request<RequestBody>| {
                    Ok::<_, std::convert::Infallible>(http::Response::new(String::new()))
                });
            fn serve(_: impl Service<Request<hyper::body::Incoming>>) {}
            serve(service);"#,
    },
];

#[test]
fn each_mistake_is_refused_with_a_message_whose_advice_compiles() {
    for Mistake { wrong, message, right } in MISTAKES {
        for code in *wrong {
            let output = check(code).expect_err(code);
            for part in *message {
                assert!(output.contains(part), "the message for `{code}` lacks: {part}\n\n{output}");
            }
        }
        check(right).unwrap_or_else(|output| panic!("{output}"));
    }
}
