//! `run.sh upgrade` builds this with the last release, which must lock the same keys.

mod steps;

#[tokio::main]
async fn main() -> Result<(), axum::BoxError> {
    steps::check_keys().await
}
