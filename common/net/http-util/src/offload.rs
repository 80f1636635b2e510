//! Runs CPU-heavy parts of requests away from the runtime's worker threads, a few at a time. Other requests, and
//! the sessions of nodes, are served meanwhile.

use crate::HttpError;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::{block_in_place, spawn_blocking};

/// How many threads one kind of work may occupy.
const THREADS_MAX: usize = 2;

/// The queue for one kind of work, so that a flood of one kind does not delay the others.
pub struct Offload(Semaphore);

impl Default for Offload {
    fn default() -> Self {
        Self::new()
    }
}

impl Offload {
    pub const fn new() -> Self {
        Self(Semaphore::const_new(THREADS_MAX))
    }

    /// Runs `work` on a blocking thread. Once started, it counts against the limit even if the caller hangs up.
    pub async fn run<T: Send + 'static>(
        &'static self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, HttpError> {
        let permit = self.permit().await;
        let done = spawn_blocking(move || {
            let _permit = permit;
            work()
        });
        done.await.map_err(|_| HttpError::internal("failed to process the request; see the log"))
    }

    /// Drives a future that may compute for long whenever it is polled. It occupies no thread while it waits, as a
    /// blocking query does for minutes.
    pub async fn drive<F: Future>(&self, future: F) -> F::Output {
        if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
            return future.await;
        }
        let mut future = pin!(future);
        loop {
            let permit = self.permit().await;
            let polled = poll_fn(|context| Poll::Ready(block_in_place(|| future.as_mut().poll(context)))).await;
            drop(permit);
            match polled {
                Poll::Ready(output) => return output,
                Poll::Pending => next_wakeup().await,
            }
        }
    }

    async fn permit(&self) -> SemaphorePermit<'_> {
        self.0.acquire().await.expect("the semaphore is never closed")
    }
}

/// Suspends the task until something that already has its waker wakes it.
async fn next_wakeup() {
    let mut is_woken = false;
    poll_fn(|_| if std::mem::replace(&mut is_woken, true) { Poll::Ready(()) } else { Poll::Pending }).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;
    use tokio::sync::oneshot;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_while_a_driven_future_computes() {
        static QUEUE: Offload = Offload::new();
        let (started, has_started) = oneshot::channel();
        let (finish, may_finish) = mpsc::channel();
        let computing = tokio::spawn(QUEUE.drive(async move {
            started.send(()).unwrap();
            may_finish.recv().unwrap()
        }));
        has_started.await.unwrap();
        tokio::spawn(async move { finish.send(7).unwrap() });
        assert_eq!(computing.await.unwrap(), 7);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn waiting_futures_occupy_no_thread() {
        static QUEUE: Offload = Offload::new();
        let mut waiting = Vec::new();
        for _ in 0..3 * THREADS_MAX {
            let (started, has_started) = oneshot::channel();
            let (wake, woken) = oneshot::channel();
            let task = tokio::spawn(QUEUE.drive(async move {
                started.send(()).unwrap();
                woken.await.unwrap()
            }));
            has_started.await.unwrap();
            waiting.push((wake, task));
        }
        assert_eq!(QUEUE.run(|| 1).await, Ok(1));
        for (wake, task) in waiting {
            wake.send(2).unwrap();
            assert_eq!(task.await.unwrap(), 2);
        }
    }
}
