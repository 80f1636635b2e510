//! The thread that owns the traffic store. It has a low priority, so that Raft and requests go first on a busy machine.

use parking_lot::Mutex;
use std::io;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;
use tokio::sync::oneshot;
use traffic::Store;

/// The nice(2) value of the threads.
const NICENESS: i32 = 10;
/// How long jobs gather after the first. Waking the thread for each of a thousand reports a second delays Raft's threads.
const BATCH_DELAY: Duration = Duration::from_millis(20);

/// `None` ends the thread.
type Job = Option<Box<dyn FnOnce(&mut Store) + Send>>;

pub(super) struct StoreThread {
    /// Senders limit what they queue.
    jobs: Sender<Job>,
    unstarted: Mutex<Option<(Store, Receiver<Job>)>>,
}

struct StopOnDrop<'a>(&'a Sender<Job>);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        let _ = self.0.send(None);
    }
}

impl StoreThread {
    pub fn new(store: Store) -> Self {
        let (jobs, received) = channel();
        Self { jobs, unstarted: Mutex::new(Some((store, received))) }
    }

    /// Runs the thread until this future is dropped.
    pub async fn run(&self) -> io::Result<()> {
        let Some((mut store, jobs)) = self.unstarted.lock().take() else { return Ok(()) };
        let _stop = StopOnDrop(&self.jobs);
        run_in_background("traffic", move || {
            for job in in_batches(&jobs) {
                let Some(job) = job else { break };
                job(&mut store);
            }
        })
        .await
    }

    pub fn send(&self, job: impl FnOnce(&mut Store) + Send + 'static) {
        let _ = self.jobs.send(Some(Box::new(job)));
    }

    /// Never resolves once the thread has ended; [`StoreThread::run`] reports that.
    pub async fn call<T: Send + 'static>(&self, job: impl FnOnce(&mut Store) -> T + Send + 'static) -> T {
        let (reply, replied) = oneshot::channel();
        self.send(|store| {
            let result = job(store);
            let _ = reply.send(result);
        });
        match replied.await {
            Ok(result) => result,
            Err(_) => std::future::pending().await,
        }
    }
}

/// Senders need not wake the thread while it sleeps or works.
fn in_batches(jobs: &Receiver<Job>) -> impl Iterator<Item = Job> {
    jobs.iter().flat_map(|first| {
        std::thread::sleep(BATCH_DELAY);
        std::iter::once(first).chain(jobs.try_iter())
    })
}

/// Runs `work` on a new thread of low priority.
pub(super) async fn run_in_background<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let (reply, replied) = oneshot::channel();
    std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        // On Linux this changes only the calling thread. It fails if the server's priority is lower already.
        let _ = rustix::process::setpriority_process(None, NICENESS);
        let _ = reply.send(work());
    })?;
    replied.await.map_err(|_| io::Error::other(format!("thread `{name}` has panicked")))
}
