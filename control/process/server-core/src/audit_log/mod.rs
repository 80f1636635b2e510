//! This server's audit log. Requests queue their entries; a task writes them in batches, and checkpoints the log in Raft.
//! The `audit` crate has the format.
//!
//! ```text
//! record ─► rate limit ─► queue ─► flush ─► files ─► export (syslog, OTLP)
//!                                             ├────► checkpoint ─► Raft
//!                                             └────► read (search, verify)
//! ```

mod checkpoint;
mod export;
mod files;
mod read;

use crate::data_dir::AUDIT_DIR;
use crate::raft::Replica;
use audit::{AuditOutcome, Entry, Filter, Key, RateLimit, Time};
use export::Exports;
use files::LogFiles;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use pki::SealKey;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, oneshot};
use tokio::time::{sleep, timeout};

/// How long entries wait for others to share a write, unless a request waits for them.
const LINGER: Duration = Duration::from_millis(50);
const BATCH_BYTES: usize = 1 << 20;
/// Beyond this, the disk does not keep up, and entries are counted instead.
const QUEUE_BYTES_MAX: usize = 16 << 20;
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);
const SUMMARY_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
pub enum AuditError {
    #[error("the audit log is disabled; remove `enabled = false` from the server's `audit` block")]
    Disabled,
    #[error("failed to write the audit log; see the server's own log for the cause")]
    Write,
    #[error("failed to read the audit log: {0}")]
    Read(#[from] io::Error),
    #[error("the audit log was rotated while it was read; try again")]
    Rotated,
    #[error("timed out verifying the audit log; keep fewer or smaller files")]
    Timeout,
    #[error("too many searches of the audit log are in progress; try again")]
    Busy,
}

pub struct AuditLog {
    settings: config::Audit,
    filters: Vec<Filter>,
    server: String,
    key: Key,
    path: PathBuf,
    started: Instant,
    /// For refusals, for other requests without effect, and for what nodes report. None can use up another's allowance.
    limits: Mutex<[RateLimit; 3]>,
    queue: Mutex<Queue>,
    /// Held while the files are written, so only outside of the runtime's threads.
    writer: Mutex<Writer>,
    exports: Exports,
    readers: Arc<tokio::sync::Semaphore>,
    on_queued: Notify,
    on_urgent: Notify,
    on_limited: Notify,
    on_written: Notify,
}

#[derive(Default)]
struct Queue {
    batch: Batch,
    /// Requests that wait until the batch is on disk.
    waiters: Vec<oneshot::Sender<()>>,
    /// How many entries were dropped, and are not yet reported in the log.
    lost: u64,
    newest: Time,
    is_failing: bool,
}

/// Encoded entries.
#[derive(Default)]
struct Batch {
    bytes: Vec<u8>,
    /// The time of each, and where it ends.
    entries: Vec<(Time, usize)>,
}

#[derive(Default)]
struct Writer {
    /// `None` until they could be opened.
    files: Option<LogFiles>,
}

impl AuditLog {
    /// The log of the server with this name. Its files are in `data_dir`, unless the settings name another path.
    pub fn new(settings: config::Audit, server: &str, data_dir: &Path, seal: &SealKey) -> Self {
        let filter = |config::AuditFilter { endpoints, stages, operations }| Filter { endpoints, stages, operations };
        Self {
            filters: settings.filters.iter().cloned().map(filter).collect(),
            server: server.to_owned(),
            key: Key::derive(seal.as_bytes(), server),
            path: settings.file.path.clone().unwrap_or_else(|| data_dir.join(AUDIT_DIR).join("audit.log")),
            started: Instant::now(),
            limits: Mutex::default(),
            queue: Mutex::default(),
            writer: Mutex::default(),
            exports: Exports::new(&settings, server),
            readers: Arc::new(tokio::sync::Semaphore::new(read::READERS_MAX)),
            on_queued: Notify::new(),
            on_urgent: Notify::new(),
            on_limited: Notify::new(),
            on_written: Notify::new(),
            settings,
        }
    }

    pub fn settings(&self) -> &config::Audit {
        &self.settings
    }

    pub fn is_filtered(&self, method: &str, path: &str, result: AuditOutcome) -> bool {
        self.filters.iter().any(|filter| filter.excludes(method, path, result))
    }

    /// Queues the entry. It is in the file a moment later, unless the disk fails.
    pub fn record(&self, entry: Entry) {
        self.enqueue(entry, None);
    }

    /// Returns once the entry is on disk. Concurrent calls share one flush.
    pub async fn record_durably(&self, entry: Entry) -> Result<(), AuditError> {
        let (done, written) = oneshot::channel();
        self.enqueue(entry, Some(done));
        timeout(DELIVERY_TIMEOUT, written).await.ok().and_then(Result::ok).ok_or(AuditError::Write)
    }

    /// For the entry of a request without effect: whether it is to be recorded. If not, it is counted in a summary.
    pub fn admit(&self, entry: &Entry) -> bool {
        self.on_limited.notify_one();
        self.limits.lock()[usize::from(entry.result != AuditOutcome::Refused)].admit(self.started.elapsed(), entry)
    }

    /// The same for any entry that a node has reported.
    pub fn admit_report(&self, entry: &mut Entry) -> bool {
        self.on_limited.notify_one();
        let [.., nodes] = &mut *self.limits.lock();
        nodes.admit_report(self.started.elapsed(), entry)
    }

    /// Whether the entry's client floods a log that is in working order.
    pub fn is_flooded_by(&self, entry: &Entry) -> bool {
        let is_suppressed = self.limits.lock().iter().any(|limit| limit.is_suppressing(entry));
        is_suppressed && !self.queue.lock().is_failing
    }

    pub fn run(self: Arc<Self>, replica: Arc<Replica>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            if self.settings.enabled {
                let exports = self.exports.run();
                let checkpoints = checkpoint::run(&self, &replica);
                tokio::join!(self.write_batches(), self.write_summaries(), exports, checkpoints);
            }
        })
    }

    /// Writes what is left when the server stops.
    pub async fn close(self: &Arc<Self>) {
        if self.settings.enabled {
            self.record_summaries();
            let _ = self.with_files(LogFiles::sync).await;
        }
    }

    fn enqueue(&self, mut entry: Entry, waiter: Option<oneshot::Sender<()>>) {
        let mut queue = self.queue.lock();
        if queue.batch.bytes.len() >= QUEUE_BYTES_MAX {
            queue.lost += 1;
            return;
        }
        let is_first = queue.batch.entries.is_empty();
        queue.push(&mut entry);
        queue.waiters.extend(waiter);
        let is_urgent = !queue.waiters.is_empty() || queue.batch.bytes.len() >= BATCH_BYTES;
        drop(queue);
        if is_first {
            self.on_queued.notify_one();
        }
        if is_urgent {
            self.on_urgent.notify_one();
        }
    }

    async fn write_batches(self: &Arc<Self>) {
        loop {
            // The first round reports a path that cannot be used, before any request needs it.
            let _ = self.with_files(|_| Ok(())).await;
            self.on_queued.notified().await;
            let _ = timeout(LINGER, self.on_urgent.notified()).await;
        }
    }

    async fn write_summaries(&self) {
        loop {
            if self.limits.lock().iter().all(RateLimit::is_empty) {
                self.on_limited.notified().await;
            }
            sleep(SUMMARY_INTERVAL).await;
            self.record_summaries();
        }
    }

    fn record_summaries(&self) {
        let mut limits = self.limits.lock();
        let now = self.started.elapsed();
        for (limit, result) in
            limits.iter_mut().zip([AuditOutcome::Refused, AuditOutcome::Failed, AuditOutcome::Unknown])
        {
            for entry in limit.take_summaries(now, result) {
                self.record(entry);
            }
        }
    }

    /// Writes the queue, and then calls `then`.
    async fn with_files<T: Send + 'static>(
        self: &Arc<Self>,
        then: impl FnOnce(&mut LogFiles) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let log = Arc::clone(self);
        let flush = move || {
            let mut writer = log.writer.lock();
            log.flush(&mut writer);
            then(writer.open(&log)?)
        };
        tokio::task::spawn_blocking(flush).await.map_err(io::Error::other)?
    }

    fn flush(&self, writer: &mut Writer) {
        // Write without the queue's lock, and sync only if somebody waits for that.
        let (batch, waiters, lost) = self.queue.lock().take();
        let mut written = 0;
        let result = writer.open(self).and_then(|files| {
            files.append(batch.iter(), &mut |count, lines| {
                written += count;
                self.exports.send(lines);
            })?;
            if waiters.is_empty() { Ok(()) } else { files.sync().map(drop) }
        });
        if written > 0 {
            self.on_written.notify_one();
        }

        // Log only the beginning and the end of an outage.
        let mut queue = self.queue.lock();
        match result {
            Ok(()) if written == 0 => {}
            Ok(()) => {
                for waiter in waiters {
                    let _ = waiter.send(());
                }
                if std::mem::take(&mut queue.is_failing) {
                    tracing::info!(lost, "the audit log is written again");
                }
            }
            Err(error) => {
                // The report of earlier losses is the last entry, and stands for all of them.
                let unwritten = (batch.entries.len() - written) as u64;
                queue.lost += if lost > 0 && unwritten > 0 { unwritten - 1 + lost } else { unwritten };
                if !std::mem::replace(&mut queue.is_failing, true) {
                    let path = self.path.display();
                    tracing::error!(%path, %error, "failed to write the audit log; check the directory and its free space");
                }
            }
        }
    }
}

impl Queue {
    /// Times are unique, so that a search can continue at one, unless the clock was set back.
    fn push(&mut self, entry: &mut Entry) {
        let now = now();
        let is_tie = now <= self.newest && self.newest.since(now) < Duration::from_secs(1);
        self.newest = if is_tie { Time(self.newest.0 + 1) } else { now };
        entry.encode(&mut self.batch.bytes);
        self.batch.entries.push((self.newest, self.batch.bytes.len()));
    }

    /// Takes the entries, the waiters, and the number of lost entries that the last entry reports.
    fn take(&mut self) -> (Batch, Vec<oneshot::Sender<()>>, u64) {
        let lost = std::mem::take(&mut self.lost);
        if lost > 0 {
            self.push(&mut Entry::lost(lost, "the disk failed or did not keep up"));
        }
        (std::mem::take(&mut self.batch), std::mem::take(&mut self.waiters), lost)
    }
}

impl Batch {
    fn iter(&self) -> impl Iterator<Item = (Time, &[u8])> {
        let starts = std::iter::once(0).chain(self.entries.iter().map(|(_, end)| *end));
        self.entries.iter().zip(starts).map(|((time, end), start)| (*time, &self.bytes[start..*end]))
    }
}

impl Writer {
    fn open(&mut self, log: &AuditLog) -> io::Result<&mut LogFiles> {
        let files = match self.files.take() {
            Some(files) => files,
            None => LogFiles::open(&log.path, &log.settings.file, &log.key, &log.server)?,
        };
        Ok(self.files.insert(files))
    }
}

pub fn now() -> Time {
    Time(crate::clock::now().0 / 1000)
}
