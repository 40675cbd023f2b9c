//! Repeats a scenario that missed a deadline.

/// Runs `round` until it succeeds. A round returns an error only if it missed a deadline.
///
/// A round must assert everything else, before it checks its deadline. If an overlap, a wrong answer
/// or a leftover lock started another round, a fault in half of the rounds would pass 94 % of the
/// time. The only exception is a fault that [`Stalls::excuse`](crate::stalls::Stalls::excuse) accepts.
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
