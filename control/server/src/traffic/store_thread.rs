//! The thread that owns the traffic store. It has a low priority, so that Raft and requests go first on a busy machine.

use parking_lot::Mutex;
use std::io;
use std::sync::mpsc::{Receiver, Sender, channel};
use tokio::sync::oneshot;
use traffic::Store;

/// The nice(2) value of the threads.
const NICENESS: i32 = 10;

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
        run_in_background("traffic", move || jobs.iter().map_while(|job| job).for_each(|job| job(&mut store))).await
    }

    pub fn send(&self, job: impl FnOnce(&mut Store) + Send + 'static) {
        let _ = self.jobs.send(Some(Box::new(job)));
    }

    /// Never resolves once the thread has ended; [`StoreThread::run`] reports that.
    pub async fn call<T: Send + 'static>(&self, job: impl FnOnce(&mut Store) -> T + Send + 'static) -> T {
        let (reply, replied) = oneshot::channel();
        self.send(|store| drop(reply.send(job(store))));
        match replied.await {
            Ok(result) => result,
            Err(_) => std::future::pending().await,
        }
    }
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
        drop(reply.send(work()));
    })?;
    replied.await.map_err(|_| io::Error::other(format!("thread `{name}` has panicked")))
}
