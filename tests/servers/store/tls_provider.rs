//! The crypto provider of rustls. The step `applications` runs the same program with each feature.

#[path = "../../applications/own_rustls.rs"]
mod own_rustls;

use test_support::process::output_of_this_test;
use test_support::redis_server::RedisServer;
use test_support::tls::Certificates;

#[tokio::test]
async fn store_negotiates_x25519_with_its_own_or_the_installed_provider_and_installs_none() {
    if let Some(output) = output_of_this_test() {
        return assert!(output.contains("ok. 1 passed"), "{output}");
    }
    let redis = RedisServer::start_over(true, &[]).await;
    #[allow(deprecated, reason = "aws-lc is slow to build")]
    let provider = rustls::crypto::ring::default_provider();
    own_rustls::run(provider, redis.announced().port(), Certificates::shared().path("ca.pem")).await;
}
