//! One line on a terminal that shows how far a search of Redis is.

use std::io::{IsTerminal, Write, stderr};
use std::pin::pin;
use std::time::Duration;

use tokio::time::timeout;

const EVERY: Duration = Duration::from_millis(200);

/// Runs `work`, which must print nothing. If stderr is a terminal, it shows `line` meanwhile.
pub(crate) async fn with_progress<T>(work: impl Future<Output = T>, line: impl Fn() -> String) -> T {
    if !stderr().is_terminal() {
        return work.await;
    }
    let mut work = pin!(work);
    loop {
        // The numbers in the line only grow, so it covers its predecessor.
        let text = line();
        draw(&text);
        if let Ok(result) = timeout(EVERY, &mut work).await {
            draw(&" ".repeat(text.len()));
            return result;
        }
    }
}

fn draw(text: &str) {
    let _only_decoration = write!(stderr(), "{text}\r");
}
