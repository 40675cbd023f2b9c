//! Environment variables that make tests run for longer.

pub fn number_from(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable} is not a number: {text:?}")))
}

/// `LOAD_FACTOR`: how many times as long as usual the load tests run. Default 1.
pub fn load_factor() -> u32 {
    number_from("LOAD_FACTOR").unwrap_or(1).try_into().expect("a small factor")
}
