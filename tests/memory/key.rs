//! `lock_key!`: its keys are those of a route, and it refuses parts that would give another key.

use std::borrow::Cow;
use std::cell::RefCell;
use std::fmt::{self, Display};
use std::marker::PhantomData;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::http::{Request, StatusCode};
use axum::routing::post;
use serde_json::value::to_raw_value;
use serde_json::{Value, json};
use test_support::doubles::key;
use tower::ServiceExt;
use tower_redis_lock::{HeaderKey, KeyError, KeyExtractor, LockKey, LockLayer};
use tower_redis_lock::{Locker, MemoryStore, RouteKey, lock_key};

/// Hides the type of the part from the macro's checks at compile time.
fn generic(id: impl Display) -> Result<LockKey, KeyError> {
    lock_key!("order", id)
}

#[tokio::test(start_paused = true)]
async fn route_gets_409_while_a_job_holds_the_key_of_the_same_parts() {
    let locker = Locker::new(MemoryStore::new(), "shop:").unwrap();
    let route = RouteKey::new("stock:{warehouse}:{sku}").unwrap().typed::<u64>("warehouse").unwrap();
    let locks = LockLayer::new(locker.clone(), route.typed::<String>("sku").unwrap());
    let app = Router::new().route("/{warehouse}/{sku}", post(async || ()).route_layer(locks));
    let status = async |path| {
        app.clone().oneshot(Request::post(path).body(Body::empty()).unwrap()).await.unwrap().status()
    };
    for (sku, path) in [("ACME:42", "/7/ACME:42"), ("50%", "/7/50%25"), ("{x}", "/7/%7Bx%7D")] {
        let guard = locker.acquire_unsupervised(&lock_key!("stock", 7, sku).unwrap()).await.unwrap();
        assert_eq!(status(path).await, StatusCode::CONFLICT, "{sku}");
        guard.release().await.unwrap();
        assert_eq!(status(path).await, StatusCode::OK, "{sku}");
    }
}

/// The macro finds JSON by the name of its type. This test fails if Rust or serde_json changes that name.
#[test]
fn json_value_as_a_part_is_an_error_unless_it_is_an_integer() {
    let with_each_type = |value: &Value| {
        [
            lock_key!("order", *value),
            lock_key!("order", &value),
            lock_key!("order", &mut value.clone()),
            lock_key!("order", Arc::new(Box::new(value))),
            lock_key!("order", Cow::Borrowed(value)),
            lock_key!("order", RefCell::new(value).borrow()),
            lock_key!("order", to_raw_value(value).unwrap()),
            generic(value),
        ]
    };
    for value in [json!("42"), json!([42]), json!({ "id": 42 }), json!(42.0), json!(true)] {
        for result in with_each_type(&value) {
            let error = result.unwrap_err();
            assert!(!error.is_fault_of_client() && error.to_string().contains("is a serde_json::Value"));
        }
    }
    assert_eq!(with_each_type(&Value::Null), [const { Err(KeyError::Missing) }; 8]);
    assert_eq!(with_each_type(&json!(42)).to_vec(), vec![Ok(key("order:42")); 8]);
    let guard_of_another_crate = parking_lot::Mutex::new(json!("42"));
    assert!(lock_key!("order", guard_of_another_crate.lock()).is_err());
    assert_eq!(generic("\"42\""), Ok(key("order:\"42\"")));
    assert_eq!(generic("null"), Ok(key("order:null")));
}

#[test]
fn id_type_with_a_refused_type_as_its_parameter_is_a_normal_part() {
    struct Id<T>(&'static str, PhantomData<T>);
    impl<T> Display for Id<T> {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str(self.0)
        }
    }
    for text in ["abc", "12e3", "null", "[::1]"] {
        assert_eq!(lock_key!("order", Id::<Value>(text, PhantomData)), generic(text));
        assert_eq!(lock_key!("order", Box::new(&Id::<Box<Value>>(text, PhantomData))), generic(text));
        assert_eq!(lock_key!("order", Id::<LockKey>(text, PhantomData)), generic(text));
    }
}

#[test]
fn key_as_a_part_in_a_generic_function_is_an_error() {
    let tenant = lock_key!("tenant", 7).unwrap();
    for result in [generic(&tenant), generic(Arc::new(&tenant)), generic(tenant.clone())] {
        let error = result.unwrap_err();
        assert!(!error.is_fault_of_client() && error.to_string().contains("is a LockKey"), "{error}");
    }
}

#[test]
fn text_of_a_hashed_secret_as_a_part_gives_the_key_of_a_hashed_header() {
    let route = HeaderKey::new("x-token", "session:{token}").unwrap().hashed();
    let mut head = Request::post("/").header("x-token", "a:b").body(()).unwrap().into_parts().0;
    let job = lock_key!("session", LockKey::hashed("a:b").unwrap().to_string()).unwrap();
    assert_eq!(route.extract(&mut head).unwrap().into_key(), Ok(Some(job)));
}
