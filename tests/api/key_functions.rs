//! Key functions, and the other options of the layer in version 0.1.0.

mod lock_layer {
    use crate::*;

    const _: fn(LockLayer) -> LockLayer<FromHead> = |layer| layer;
    fn name<K: Clone>(this: LockLayer<K>, name: impl Into<Cow<'static, str>>) -> LockLayer<K> {
        this.name(name)
    }
    fn reject_with<K: Clone, R: IntoErrorResponse>(
        this: LockLayer<K>,
        response: impl Fn(Rejection, &Parts) -> R + Send + Sync + 'static,
    ) -> LockLayer<K> {
        this.reject_with::<R>(response)
    }
    fn settings_of_any_layer<K: Clone>(this: LockLayer<K>) -> LockLayer<K> {
        this.max_wait(any::<Duration>())
            .methods([Method::POST])
            .at_most(any())
            .settings(any())
            .on_store_error(any())
            .release(any())
            .hold_until(any())
            .on_disconnect(any())
            .client_timeout(|_| None)
            .request_label(|_| None)
            .on_rejection(Rejection::to_response)
    }
    fn limits<B>(
        this: LockLayer<FromFn<B>>,
        condition: impl Fn(&Parts) -> bool + Send + Sync + 'static,
    ) -> LockLayer<FromFn<B>> {
        this.max_keys(any::<usize>())
            .body_limit(any::<usize>())
            .body_timeout(any::<Duration>())
            .max_buffered(any::<usize>())
            .read_body_if(condition)
    }
    fn from_body_fn<F, Fut>(locker: Locker, keys: F) -> LockLayer<FromFn<RequestBody>>
    where
        F: FnOnce(Parts, Bytes) -> Fut + Clone + Send + Sync + 'static,
        Fut: Future<Output: IntoKeys> + Send,
    {
        LockLayer::from_body_fn::<F, Fut>(locker, keys)
    }
    fn is_layer<S, K>(value: LockLayer<K>) -> impl Layer<S, Service = LockService<S, K>> + Debug {
        value
    }
    implements!(LockLayer<FromFn<RequestBody>>: Send + Sync + Unpin + Clone);
    implements!(FromHead: Send + Sync + Unpin + Clone + Debug);
    fn is_source<B>(value: FromFn<B>) -> impl Send + Sync + Unpin + Clone + Debug {
        value
    }
}

mod lock_service {
    use crate::*;

    const _: fn(LockService<()>) -> LockService<(), FromHead> = |service| service;
    fn is_service<S, B, ReqBody, ResBody>(
        value: LockService<S, FromFn<B>>,
    ) -> impl Service<
        Request<ReqBody>,
        Response = Response<LockedBody<ResBody>>,
        Error = S::Error,
        Future = ResponseFuture<ResBody, S::Error>,
    > + Clone
    + Send
    where
        S: Service<Request<B>, Response = Response<ResBody>> + Clone + Send + 'static,
        S::Future: Send + 'static,
        S::Error: Send,
        B: Send + 'static,
        ReqBody: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
        ResBody: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        value
    }
    fn is_debug<S: Debug, K>(value: LockService<S, K>) -> impl Debug {
        value
    }
}

#[cfg(feature = "axum")]
mod key_fn {
    use axum::body::Body;
    use axum::extract::{FromRequest, State};

    use crate::*;

    fn from_fn<F: KeyFn<T, (), Output: IntoKeys>, T>(locker: Locker, keys: F) -> LockLayer<FromFn<Body>> {
        LockLayer::from_fn::<F, T>(locker, keys)
    }
    fn from_fn_with_state<F, T, S>(locker: Locker, state: S, keys: F) -> LockLayer<FromFn<Body>>
    where
        F: KeyFn<T, S, Output: IntoKeys>,
        S: Clone + Send + Sync + 'static,
    {
        LockLayer::from_fn_with_state::<F, T, S>(locker, state, keys)
    }
    fn of_0_to_16_extractors<H, B>()
    where
        H: FromRequestParts<u8> + Send + 'static,
        B: FromRequest<u8> + Send + 'static,
    {
        macro_rules! takes {
            ($($extractor:ty)*) => {
                LockLayer::from_fn_with_state(any(), 0_u8, async |$(_: $extractor),*| any::<LockKey>())
            };
        }
        let _ = [takes!(), takes!(State<u8>), takes!(Bytes), takes!(H B)];
        let _ = [takes!(H H H H H H H H H H H H H H H Method), takes!(H H H H H H H H H H H H H H H B)];
    }
}

mod keys {
    use std::collections::{BTreeSet, HashSet};

    use crate::*;

    fn new(keys: impl IntoKeys) -> Keys {
        Keys::new(keys)
    }
    const _: fn() -> Keys = Keys::unlocked;
    fn with<T: Clone + Send + Sync + 'static>(this: Keys, value: T) -> Keys {
        this.with::<T>(value)
    }
    fn collects<T: IntoKeys>(items: Vec<T>) -> Keys {
        Keys::from_iter(items)
    }
    struct Least;
    impl IntoKeys for Least {
        fn into_keys(self) -> Keys {
            any()
        }
    }
    fn lists<T: IntoKeys, E: IntoErrorResponse, S, const N: usize>() -> [Keys; 7] {
        [
            any::<Result<T, E>>().into_keys(),
            any::<Option<T>>().into_keys(),
            any::<Vec<T>>().into_keys(),
            any::<BTreeSet<T>>().into_keys(),
            any::<HashSet<T, S>>().into_keys(),
            any::<[T; N]>().into_keys(),
            (0..2).map(|_| any::<T>()).into_keys(),
        ]
    }
    implements!(Keys: Send + Unpin + Debug + IntoKeys);
    implements!(LockKey: IntoKeys + KeyExtractor);
    fn of_parts(id: u64, name: &str) -> Result<LockKey, KeyError> {
        lock_key!("order", id, name,)
    }
}

mod into_error_response {
    use crate::*;

    implements!(Rejection: IntoErrorResponse);
    implements!(KeyError: IntoErrorResponse);
    fn of_response<B>(value: Response<B>) -> impl IntoErrorResponse
    where
        B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        value
    }
    #[cfg(feature = "axum")]
    fn of_axum(value: impl IntoResponse + 'static) -> impl IntoErrorResponse {
        value
    }
    #[cfg(feature = "axum")]
    implements!(KeyError: IntoResponse);
}

mod held_locks {
    use crate::*;

    implements!(HeldLocks: Send + Sync + Unpin + Clone + Debug + std::ops::Deref<Target = [HeldLock]>);
    const _: fn(&HeldLocks) -> std::slice::Iter<'_, HeldLock> = |locks| IntoIterator::into_iter(locks);
    #[cfg(feature = "axum")]
    fn is_extractor<S: Send + Sync>(
        value: HeldLocks,
    ) -> impl FromRequestParts<S, Rejection = Rejection> + OptionalFromRequestParts<S, Rejection = Infallible>
    {
        value
    }
}

mod request_body {
    use crate::*;

    fn new(body: impl Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static) -> RequestBody {
        RequestBody::new(body)
    }
    implements!(RequestBody: Send + Unpin + Default + Debug + Body<Data = Bytes, Error = BoxError>);
}

mod rejection {
    use crate::*;

    const _: fn(StoreErrorKind) -> Rejection = |kind| Rejection::Interrupted { kind };
    const _: Rejection = Rejection::TooManyKeys;
    const _: Rejection = Rejection::BodyTooLarge;
    const _: Rejection = Rejection::BodyTimeout;
}
