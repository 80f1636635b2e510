//! Ships the output of tasks to sinks: OTLP collectors, syslog and journald.
//!
//! ```text
//! supervisor ─► alloc/logs/TASK.STREAM.N ─inotify─► files ─lines─► worker ─batch─► sink
//!                                                     ▲              │ once delivered
//!                                                     └─ checkpoint ◄┘
//! ```
//!
//! The log files are the queue, so a task never waits for a sink, and a sink loses only what rotation or garbage
//! collection deletes before it is read. Each sink has its own thread and checkpoints. Delivery is at least once: the
//! batch that is under way when the agent ends is sent again.

mod files;
mod record;
mod sinks;
mod stats;
#[cfg(test)]
mod tests;
mod worker;

pub use record::{AllocLogs, NodeLabels, TaskLogs};
pub use sinks::SinkConfig;
pub use stats::{SinkStats, metric_families};

use ordered::CollectMap;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use tokio::sync::mpsc;
use worker::Command;

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("invalid log_sink \"{name}\"")]
    Invalid { name: String, source: otlp::Error },
    #[error("failed to start the thread of log_sink \"{name}\"")]
    Thread { name: String, source: io::Error },
}

/// Tells all sinks about the node's allocations. No call waits. The default has no sinks, and does nothing.
#[derive(Clone, Default)]
pub struct LogShipper {
    sinks: Arc<[SinkHandle]>,
}

struct SinkHandle {
    name: String,
    commands: mpsc::UnboundedSender<Command>,
    stats: Arc<Mutex<SinkStats>>,
}

impl LogShipper {
    /// `allocs_dir` has a directory for each allocation, named by its ID. The threads end with the last clone.
    pub fn start(
        sinks: &BTreeMap<String, SinkConfig>,
        node: &NodeLabels,
        allocs_dir: &Path,
    ) -> Result<Self, StartError> {
        let start = |(name, config): (&String, &SinkConfig)| {
            let sink = sinks::Sink::new(config.clone(), node.clone());
            let sink = sink.map_err(|source| StartError::Invalid { name: name.clone(), source })?;
            let stats = Arc::<Mutex<SinkStats>>::default();
            let commands = worker::spawn(name, sink, allocs_dir, Arc::clone(&stats));
            let commands = commands.map_err(|source| StartError::Thread { name: name.clone(), source })?;
            Ok(SinkHandle { name: name.clone(), commands, stats })
        };
        Ok(Self { sinks: sinks.iter().map(start).collect::<Result<_, _>>()? })
    }

    /// Ships an allocation's output, from where an earlier agent stopped. Its directory need not exist yet.
    pub fn follow(&self, alloc: impl Fn() -> AllocLogs) {
        self.send(|| Command::Follow(alloc()));
    }

    /// Tells that an allocation's tasks have ended. The rest of their output is still shipped.
    pub fn finish(&self, alloc_id: impl ToString) {
        self.send(|| Command::Finish(alloc_id.to_string()));
    }

    /// Finishes the allocations that an earlier agent followed and this one does not know. Call it after following all
    /// that it knows.
    pub fn finish_forgotten(&self) {
        self.send(|| Command::FinishForgotten);
    }

    /// By the sinks' names.
    pub fn stats(&self) -> BTreeMap<String, SinkStats> {
        self.sinks.iter().map(|sink| (sink.name.clone(), *sink.stats.lock())).collect_map()
    }

    fn send(&self, command: impl Fn() -> Command) {
        // A thread ends only after the last handle.
        self.sinks.iter().for_each(|sink| drop(sink.commands.send(command())));
    }
}
