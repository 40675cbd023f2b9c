//! Repeats a scenario that a busy machine can disturb.

/// Runs `round` until it succeeds. Use it only for a defect that fails every round.
///
/// # Panics
///
/// If all four rounds fail. The message contains their errors.
pub async fn check_in_one_of_four_rounds(mut round: impl AsyncFnMut() -> Result<(), String>) {
    let mut errors = Vec::new();
    while errors.len() < 4 {
        match round().await {
            Ok(()) => return,
            Err(error) => errors.push(error),
        }
    }
    panic!("each round has failed: {errors:#?}");
}
