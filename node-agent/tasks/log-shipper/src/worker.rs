//! The thread of one sink: reads a batch, delivers it however long that takes, and saves the checkpoints.

use crate::files::LogFiles;
use crate::record::{AllocLogs, Chunk, Line};
use crate::sinks::Sink;
use crate::stats::SinkStats;
use parking_lot::Mutex;
use std::future::pending;
use std::io;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio::time::{sleep, sleep_until};

/// The time between two looks at the files, unless there is a backlog. Output accumulates to a batch meanwhile.
const LINGER: Duration = Duration::from_millis(250);

pub(crate) enum Command {
    Follow(AllocLogs),
    Finish(String),
    FinishForgotten,
}

pub(crate) fn spawn(
    name: &str,
    sink: Sink,
    allocs_dir: &Path,
    stats: Arc<Mutex<SinkStats>>,
) -> io::Result<mpsc::UnboundedSender<Command>> {
    let (commands_tx, commands) = mpsc::unbounded_channel();
    let span = tracing::error_span!("log_sink", sink = name);
    let name = name.to_owned();
    let allocs_dir = allocs_dir.to_owned();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    std::thread::Builder::new().name("log-sink".to_owned()).spawn(move || {
        let _entered = span.enter();
        runtime.block_on(async {
            let source = Source { files: LogFiles::new(name, allocs_dir), commands, refreshed_at: Instant::now() };
            run(source, Delivery { sink, stats, is_failing: false }).await
        })
    })?;
    Ok(commands_tx)
}

/// Returns when the agent has dropped its handle.
async fn run(mut source: Source, mut delivery: Delivery) -> Option<()> {
    let stats = Arc::clone(&delivery.stats);
    loop {
        source.refresh();
        let chunks = source.files.read(Instant::now());
        stats.lock().backlog_bytes = source.files.backlog_bytes();
        if !chunks.is_empty() {
            let mut delivered = pin!(delivery.deliver(chunks));
            // Allocations come and go meanwhile.
            loop {
                tokio::select! {
                    () = &mut delivered => break,
                    is_open = source.wait(source.files.poll_at(Instant::now())) => is_open?,
                }
                source.refresh();
                stats.lock().backlog_bytes = source.files.backlog_bytes();
            }
        }
        let now = Instant::now();
        source.files.commit(now);
        match source.files.due_at(now) {
            Some(at) if at <= now => {}
            later => source.wait(later).await?,
        }
    }
}

struct Source {
    files: LogFiles,
    commands: mpsc::UnboundedReceiver<Command>,
    refreshed_at: Instant,
}

impl Source {
    fn refresh(&mut self) {
        while let Ok(command) = self.commands.try_recv() {
            self.apply(command);
        }
        self.files.refresh();
        self.refreshed_at = Instant::now();
    }

    /// Waits for a command, a change or the deadline. `None` if the agent has dropped its handle. Cancel safe.
    async fn wait(&mut self, deadline: Option<Instant>) -> Option<()> {
        let files = &self.files;
        let earliest = self.refreshed_at + LINGER;
        let changed = async {
            sleep_until(earliest.into()).await;
            files.changed().await;
        };
        let due = async {
            match deadline {
                Some(at) => sleep_until(at.into()).await,
                None => pending().await,
            }
        };
        tokio::select! {
            command = self.commands.recv() => self.apply(command?),
            () = changed => {}
            () = due => {}
        }
        Some(())
    }

    fn apply(&mut self, command: Command) {
        match command {
            Command::Follow(alloc) => self.files.follow(alloc),
            Command::Finish(alloc_id) => self.files.finish(&alloc_id),
            Command::FinishForgotten => self.files.finish_forgotten(),
        }
    }
}

struct Delivery {
    sink: Sink,
    stats: Arc<Mutex<SinkStats>>,
    /// Whether the last attempt failed. Only changes are logged.
    is_failing: bool,
}

impl Delivery {
    /// Returns when the sink has taken the lines, or refused them for good.
    async fn deliver(&mut self, chunks: Vec<Chunk>) {
        let lines = || chunks.iter().flat_map(|chunk| &chunk.lines);
        let count = lines().count() as u64;
        let lost = lines().filter_map(Line::lost_bytes).fold(0, u64::saturating_add);
        self.count(|stats| stats.lost_bytes = stats.lost_bytes.saturating_add(lost));
        self.sink.load(chunks);
        let mut backoff = otlp::BACKOFF;
        let rejected = loop {
            let Err(error) = self.sink.send().await else {
                if std::mem::take(&mut self.is_failing) {
                    tracing::info!("shipping task logs again");
                }
                break 0;
            };
            self.count(|stats| stats.errors += 1);
            let rejected = error.rejected(count);
            if !std::mem::replace(&mut self.is_failing, true) {
                let consequence = if rejected.is_some() { "dropping records" } else { "will retry" };
                tracing::warn!(%error, "failed to ship task logs; {consequence}");
            }
            match rejected {
                Some(rejected) => break rejected,
                None => sleep(backoff.next_jittered_delay(error.retry_after())).await,
            }
        };
        self.count(|stats| {
            (stats.shipped, stats.rejected) = (stats.shipped + count - rejected, stats.rejected + rejected)
        });
    }

    fn count(&self, change: impl FnOnce(&mut SinkStats)) {
        change(&mut self.stats.lock());
    }
}
