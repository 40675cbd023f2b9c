//! Has rustls with only the provider `ring`.

mod own_rustls;

#[tokio::main]
async fn main() {
    #[allow(deprecated)]
    let provider = rustls::crypto::ring::default_provider();
    let [port, authority] = ["REDIS_PORT", "CERTIFICATE"].map(|name| std::env::var(name).unwrap());
    own_rustls::run(provider, port.parse().unwrap(), authority).await;
}
