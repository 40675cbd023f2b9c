//! Runs the code before each upgrade step. `run.sh upgrade` builds this with the last release.
#![allow(unused_imports, dead_code, reason = "the code after the steps needs them")]

macro_rules! step {
    ($before:expr, $after:expr $(,)?) => {
        $before
    };
}

mod steps;

#[tokio::main]
async fn main() -> Result<(), axum::BoxError> {
    steps::check_keys().await
}
