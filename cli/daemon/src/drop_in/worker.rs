//! A thread with an async runtime of its own. Ending it ends every task that was spawned there, which frees their ports
//! and files, so that the process can start the same part again.

use anyhow::{Context, Result, anyhow};
use cli_base::host::runtime;
use futures::FutureExt;
use std::panic::AssertUnwindSafe;
use std::time::Duration;
use tokio::sync::watch;

/// How long work that cannot be interrupted, such as loading the kernel programs, may go on after the future has ended.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);

pub struct Worker {
    /// Closes when the runtime is gone.
    running: watch::Receiver<()>,
}

impl Worker {
    /// Runs the future that `work` returns, and passes its result to `on_end` when the runtime is gone.
    pub fn spawn<T, F: Future<Output = Result<T>>>(
        name: &'static str,
        work: impl FnOnce() -> F + Send + 'static,
        on_end: impl FnOnce(Result<T>) + Send + 'static,
    ) -> Result<Self> {
        let runtime = runtime()?;
        let (is_running, running) = watch::channel(());
        let thread = std::thread::Builder::new().name(name.to_owned()).stack_size(8 << 20).spawn(move || {
            let result = runtime.block_on(AssertUnwindSafe(work()).catch_unwind());
            runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
            on_end(result.unwrap_or_else(|_| Err(anyhow!("the {name} panicked"))));
            drop(is_running);
        });
        thread.with_context(|| format!("failed to start the {name}'s thread"))?;
        Ok(Self { running })
    }

    pub async fn ended(&mut self) {
        while self.running.changed().await.is_ok() {}
    }
}
