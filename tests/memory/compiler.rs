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
            r#"write `RouteKey::new("stock:{shop}:{sku}")?.typed::<u64>("shop")?.typed::<String>("sku")?`"#,
        ],
        right: r#"let route = RouteKey::new("stock:{shop}:{sku}")?.typed::<u64>("shop")?.typed::<String>("sku")?;
            LockLayer::new(locker.clone(), route);
            let path = PathKey::new("/{id}", "order:{id}")?.or_route("/v2/{id}")?;
            LockLayer::new(locker, path.typed::<String>("id")?.or_route("/v3/{id}")?);"#,
    },
    Mistake {
        wrong: &[r#"LockLayer::new(locker, HeaderKey::new("x-api-key", "client:{key}")?);"#],
        message: &[
            "HeaderKey>` cannot derive a lock key from a request",
            r#"write `HeaderKey::new("x-customer", "customer:{id}")?.typed::<u64>()`, or `.hashed()` for a secret"#,
        ],
        right: r#"LockLayer::new(locker.clone(), HeaderKey::new("x-customer", "customer:{id}")?.typed::<u64>());
            LockLayer::new(locker, HeaderKey::new("x-api-key", "client:{key}")?.hashed());"#,
    },
    Mistake {
        wrong: &[r#"HeaderKey::new("x-team")?.typed::<String>();"#],
        message: &["takes 2 arguments but 1 argument was supplied"],
        right: r#"HeaderKey::new("x-team", "{team}")?.typed::<String>();"#,
    },
    Mistake {
        wrong: &[r#"PathKey::new("/{id}", "item:{id}")?.key("/7")?;"#],
        message: &[
            "this `PathKey` needs the handler's type, or `42` and `042` get two locks",
            r#"write `PathKey::new("/{shop}/{sku}", "stock:{shop}:{sku}")?.typed::<u64>("shop")?.typed::<String>("sku")?`"#,
        ],
        right: r#"PathKey::new("/{shop}/{sku}", "stock:{shop}:{sku}")?.typed::<u64>("shop")?.typed::<String>("sku")?
            .key("/7/a")?;"#,
    },
    Mistake {
        wrong: &[
            r#"LockLayer::new(locker, |head: &Parts| LockKey::from_parts([head.headers.get("x")?]).ok());"#,
            r#"LockLayer::new(locker, |head: &Parts| head.headers.get("x").map(LockKey::hashed).transpose());"#,
        ],
        message: &[
            "LockKey>` is not a lock key",
            "to refuse a request without a key, write `.ok_or(KeyError::Missing)`",
            "to run it without a lock, return `Keys::unlocked()`, and `Keys::new(key)` for the others",
        ],
        right: r#"LockLayer::new(locker.clone(), |head: &Parts| {
                LockKey::from_parts([head.headers.get("x").ok_or(KeyError::Missing)?])
            });
            LockLayer::new(locker, |head: &Parts| match head.headers.get("x") {
                Some(value) => Keys::new(LockKey::from_parts([value])),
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
            r#"a literal part of lock_key! must not contain colons or braces: write lock_key!("order", id)"#,
            "put the text in a variable",
        ],
        right: r#"lock_key!(r"order", id)?; let sku = "ACME:42"; lock_key!("stock", sku)?;"#,
    },
    Mistake {
        wrong: &[
            r#"LockKey::new(format!("item:{id}"))?;"#,
            r#"LockKey::new(&format!("item:{id}"))?;"#,
            r#"LockKey::new(id.to_be_bytes().to_vec())?;"#,
        ],
        message: &[
            r#"`LockKey::new` takes only fixed text, such as "migration""#,
            r#"write `lock_key!("stock", warehouse, sku)`"#,
            "`LockKey::without_escaping(text)`",
        ],
        right: r#"let (warehouse, sku) = (id, String::new()); lock_key!("stock", warehouse, sku)?;
            LockKey::without_escaping(&sku)?;
            const NAME: &str = "a:b"; LockKey::new(NAME)?; LockKey::new("migration")?; LockKey::new(b"\xff")?;
            LockKey::new(NAME.as_bytes())?; for name in &vec!["a", "b"] { LockKey::new(name)?; }"#,
    },
    Mistake {
        wrong: &[r#"locker.acquire(&lock_key!("a")?);"#, r#"locker.lock(&lock_key!("a")?);"#],
        message: &["there is a method `with_lock`"],
        right: r#"drop(locker.with_lock(&lock_key!("a")?, |_held| async {}));"#,
    },
    Mistake {
        wrong: &[r#"locker.acquire_all(&[]);"#],
        message: &["there is a method `with_locks`"],
        right: r#"drop(locker.with_locks(&[], |_held| async {}));"#,
    },
    // A library cannot change the borrow checker's message.
    Mistake {
        wrong: &["fn key(text: &str) { LockKey::new(text); }", "fn key(text: &[u8]) { LockKey::new(text); }"],
        message: &["must outlive `'static`"],
        right: r#"fn key(text: &'static str) { LockKey::new(text); }"#,
    },
    Mistake {
        wrong: &[
            r#"lock_key!("acme", format!("order:{id}"))?;"#,
            r#"lock_key!(&std::format!("{}:{}", id, id), "acme")?;"#,
            r#"lock_key!("acme", format_args!("{id:04}:a"))?;"#,
        ],
        message: &[
            "a part of lock_key! must not be a format! with a colon in its text",
            r#"write lock_key!(tenant, "order", id)"#,
            "put the text in a variable",
        ],
        right: r#"let tenant = "acme"; lock_key!(tenant, "order", id)?; lock_key!(tenant, format!("{id:04}"))?;
            let time = format!("{id}:30"); lock_key!(tenant, time)?;"#,
    },
    Mistake {
        wrong: &[
            r#"lock_key!(lock_key!("tenant", 7)?, "order", id)?;"#,
            r#"let order = |tenant| lock_key!(tenant, "order", id); order(&&lock_key!("tenant", 7)?)?;"#,
            r#"lock_key!("order", std::sync::Arc::new(LockKey::hashed("secret")?))?;"#,
        ],
        message: &[
            "a `LockKey` cannot be a part of `lock_key!`",
            r#"write `lock_key!("tenant", tenant, "order", id)`. This changes the stored key"#,
            r#"write `lock_key!("session", LockKey::hashed(secret)?.to_string())`"#,
        ],
        // The compiler learns the types of the last parts only after the macro's call.
        right: r#"let (tenant, secret) = (7, "abc"); lock_key!("tenant", tenant, "order", id)?;
            lock_key!("session", LockKey::hashed(secret)?.to_string())?;
            let order = |id| lock_key!("order", id); order(&"a")?;
            for number in [1, 2].iter() { lock_key!(number, number + 1, 1.5, &id + 1)?; }
            use std::num::Wrapping; lock_key!("block", Wrapping(7) + Wrapping(1_u32))?;"#,
    },
    Mistake {
        wrong: &[r#"struct Own; impl KeyExtractor for Own {
                fn extract(&self, _: &mut Parts) -> Result<Option<LockKey>, KeyError> { Ok(None) }
            }"#],
        message: &["change the output type to match the trait", "Keys, "],
        right: r#"struct Own; impl KeyExtractor for Own {
            fn extract(&self, _: &mut Parts) -> Result<Keys, KeyError> { Ok(Keys::unlocked()) }
        }"#,
    },
    Mistake {
        wrong: &[
            "Rejection::Contended { retry_after: Default::default() };",
            "Rejection::QueueFull { retry_after: Default::default() };",
            "Rejection::LimitReached { retry_after: Default::default() };",
            "Rejection::StoreUnavailable { kind: StoreErrorKind::Timeout };",
            "Rejection::Interrupted { kind: StoreErrorKind::Timeout };",
        ],
        message: &["cannot create non-exhaustive variant"],
        right: "Rejection::from(AcquireError::QueueFull);",
    },
    Mistake {
        wrong: &["#[derive(Debug)] struct Traced(RedisStore); impl LockStore for Traced {}"],
        message: &["not all trait items implemented", "`open_watch`, `check`, `server_monitor`"],
        right: "fn forward(store: RedisStore) -> Option<store::custom::ServerMonitor> { store.server_monitor() }",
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
