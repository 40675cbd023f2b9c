//! One task on each runtime of the application runs the releases that no request waits for.
//!
//! A task for each release costs a busy server 5 to 7 % of its requests.

use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use parking_lot::RwLock;
use tokio::runtime::{Handle, Id};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::unconstrained;

type Release = BoxFuture<'static, ()>;

/// When this is dropped, each task ends after its last release.
#[derive(Default)]
pub(super) struct ReleaseTasks(RwLock<Vec<(Id, UnboundedSender<Release>)>>);

impl ReleaseTasks {
    /// Runs `release` beside the others. It is dropped if there is no runtime, or if that ends.
    pub(super) fn run(&self, release: Release) {
        let Ok(runtime) = Handle::try_current() else { return };
        let is_current = |(id, task): &&(Id, UnboundedSender<_>)| *id == runtime.id() && !task.is_closed();
        if let Some((_, task)) = self.0.read().iter().find(is_current) {
            return drop(task.send(release));
        }
        let (task, mut releases) = unbounded_channel();
        drop(task.send(release));
        let releases = stream::poll_fn(move |cx| releases.poll_recv(cx));
        // With tokio's budget, each turn would poll all releases and advance only 128 of them.
        runtime.spawn(unconstrained(releases.for_each_concurrent(None, |release| release)));
        let mut tasks = self.0.write();
        tasks.retain(|(id, task)| *id != runtime.id() && !task.is_closed());
        tasks.push((runtime.id(), task));
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::runtime::Builder;
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn each_runtime_has_one_task_whose_releases_do_not_wait_for_each_other() {
        let tasks = ReleaseTasks::default();
        for _ in 0..3 {
            let runtime = Builder::new_current_thread().build().expect("a runtime");
            let (end, ended) = oneshot::channel();
            runtime.block_on(async {
                tasks.run(Box::pin(pending()));
                tasks.run(Box::pin(async { end.send(()).expect("awaited") }));
                ended.await.expect("the second release runs");
            });
            assert_eq!((runtime.metrics().num_alive_tasks(), tasks.0.read().len()), (1, 1));
        }
    }
}
