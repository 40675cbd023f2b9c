//! Background tasks of tests.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use http::{Method, StatusCode};
use tokio::task::JoinHandle;

use super::http::{Answer, HttpClient};

/// A background task. Dropping it aborts the task, so a request closes its connection.
#[derive(Debug)]
pub struct Running<T>(JoinHandle<T>);

impl<T: Send + 'static> Running<T> {
    pub fn start(work: impl Future<Output = T> + Send + 'static) -> Self {
        Self(tokio::spawn(work))
    }
}

impl<T> Running<T> {
    /// Waits for the task, and returns its output.
    pub async fn end(mut self) -> T {
        match (&mut self.0).await {
            Ok(value) => value,
            Err(error) => std::panic::resume_unwind(error.into_panic()),
        }
    }

    pub fn has_ended(&self) -> bool {
        self.0.is_finished()
    }
}

impl<T> Drop for Running<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Waits for all tasks, and returns their outputs in order.
pub async fn ends<T>(all: Vec<Running<T>>) -> Vec<T> {
    let mut results = Vec::with_capacity(all.len());
    for running in all {
        results.push(running.end().await);
    }
    results
}

/// Several clients that send requests one after the other until they are stopped.
#[derive(Debug)]
pub struct Load {
    stop: Arc<AtomicBool>,
    clients: Vec<Running<Vec<Result<Answer, String>>>>,
}

impl Load {
    /// Starts `clients` clients. `path` returns the path of a request for a client and the number of its earlier
    /// requests.
    pub fn start(
        http: &HttpClient,
        clients: usize,
        path: impl Fn(usize, usize) -> String + Clone + Send + 'static,
    ) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let client = |number: usize| {
            let (http, stop, path) = (http.clone(), Arc::clone(&stop), path.clone());
            Running::start(async move {
                let mut answers = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    answers.push(http.send(Method::POST, &path(number, answers.len())).await);
                }
                answers
            })
        };
        let clients = (0..clients).map(client).collect();
        Self { stop, clients }
    }

    /// Lets each client finish its request, and returns all responses.
    pub async fn stop(self) -> Vec<Result<Answer, String>> {
        self.stop.store(true, Ordering::Relaxed);
        ends(self.clients).await.into_iter().flatten().collect()
    }
}

/// Number of responses with this status.
pub fn count(answers: &[Answer], status: StatusCode) -> usize {
    answers.iter().filter(|answer| answer.status == status).count()
}
