//! Has rustls with its default provider.

mod own_rustls;

#[tokio::main]
async fn main() {
    let provider = rustls::crypto::aws_lc_rs::default_provider();
    let [port, authority] = ["REDIS_PORT", "CERTIFICATE"].map(|name| std::env::var(name).unwrap());
    own_rustls::run(provider, port.parse().unwrap(), authority).await;
}
