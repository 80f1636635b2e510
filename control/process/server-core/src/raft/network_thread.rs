//! The thread that carries heartbeats and votes to and from the other servers.
//!
//! On the runtime that serves everybody else, a heartbeat would queue behind whatever thousands of agents and clients
//! are sent at that moment, and the leader would lose its leadership when it is needed most. Log replication stays on
//! that runtime, with the clients that wait for it.

use std::io;
use tokio::runtime::{Builder, Handle, Runtime};

/// Dropping it ends what runs on the thread.
pub(crate) struct RaftThread {
    handle: Handle,
    runtime: Option<Runtime>,
}

impl RaftThread {
    pub fn start() -> io::Result<Self> {
        let runtime = Builder::new_multi_thread().worker_threads(1).thread_name("raft-network").enable_all().build()?;
        Ok(Self { handle: runtime.handle().clone(), runtime: Some(runtime) })
    }

    pub fn handle(&self) -> &Handle {
        &self.handle
    }
}

impl Drop for RaftThread {
    /// A runtime must not wait for its threads within an async context.
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
