//! `job logs -f`: keeps a reader on each log while its allocation runs.

use super::OutputError;
use super::lines::Style;
use super::reader::{Reader, Start, Until};
use super::selection::{Alloc, Filter, Log};
use anyhow::{Context, Result};
use cli_base::client::{Endpoint, is_forbidden};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use ordered::CollectMap;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

/// A node serves 64 readers and terminals. The rest is left to other users.
const LOGS_PER_NODE_MAX: usize = 48;
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The least time between two reads of the job's allocations.
const LIST_INTERVAL: Duration = Duration::from_millis(500);
/// Readers wait when this many chunks are still to be printed.
const EVENTS_MAX: usize = 64;
const STACK_BYTES: usize = 1 << 20;

enum Event {
    Allocs(Vec<Alloc>),
    Text(String),
    Done(Log),
    Failed(anyhow::Error),
    /// No further allocation will run.
    Ended,
}

/// Returns when the job has ended.
pub(super) type AwaitEnd = Box<dyn FnOnce() -> Result<()> + Send>;

/// Decides which logs to begin reading.
pub(super) struct Plan {
    filter: Filter,
    logs_max: usize,
    /// Where the allocations that were selected at the beginning start. Later ones are read from their first line.
    starts: BTreeMap<String, Start>,
    /// Logs that have a reader, have had one, or are not wanted.
    handled: BTreeSet<Log>,
    /// The logs that have a reader, each with whether its allocation has ended.
    reading: BTreeMap<Log, Arc<AtomicBool>>,
    /// How many logs wait for a reader.
    waiting: usize,
}

impl Plan {
    pub fn new(filter: Filter, allocs: &[Alloc], selected: &[&Alloc], start: Start, logs_max: usize) -> Self {
        let starts: BTreeMap<_, _> = selected.iter().map(|alloc| (alloc.id.clone(), start)).collect_map();
        let unwanted = allocs.iter().filter(|alloc| !starts.contains_key(&alloc.id));
        let handled = unwanted.flat_map(|alloc| filter.logs(alloc)).collect();
        Self { filter, logs_max, starts, handled, reading: BTreeMap::new(), waiting: 0 }
    }

    /// Returns the logs to begin now, and tells readers whose allocations have ended.
    fn update(&mut self, allocs: &[Alloc]) -> Vec<(Log, Start, Arc<AtomicBool>)> {
        let has_ended: BTreeMap<_, _> = allocs.iter().map(|alloc| (&alloc.id, alloc.has_ended())).collect_map();
        self.handled.retain(|log| has_ended.contains_key(&log.alloc_id));
        let mut by_node = BTreeMap::<String, usize>::new();
        for (log, flag) in &self.reading {
            flag.store(has_ended.get(&log.alloc_id).is_none_or(|has_ended| *has_ended), Ordering::Relaxed);
            *by_node.entry(log.node_id.clone()).or_default() += 1;
        }
        let mut begun = Vec::new();
        self.waiting = 0;
        for log in self.filter.select(allocs, true).into_iter().flat_map(|alloc| self.filter.logs(alloc)) {
            if self.handled.contains(&log) {
                continue;
            }
            let on_node = by_node.entry(log.node_id.clone()).or_default();
            if self.reading.len() >= self.logs_max || *on_node >= LOGS_PER_NODE_MAX {
                self.waiting += 1;
                continue;
            }
            *on_node += 1;
            let start = self.starts.get(&log.alloc_id).copied().unwrap_or(Start::Beginning);
            let flag = Arc::new(AtomicBool::new(has_ended[&log.alloc_id]));
            self.handled.insert(log.clone());
            self.reading.insert(log.clone(), Arc::clone(&flag));
            begun.push((log, start, flag));
        }
        begun
    }
}

/// Runs until the user interrupts it, the output is closed, or the token is refused; with `await_end`, until all is printed.
pub(super) fn run(
    endpoint: &Endpoint,
    list_path: &str,
    mut plan: Plan,
    mut allocs: Vec<Alloc>,
    style: Style,
    await_end: Option<AwaitEnd>,
) -> Result<()> {
    raise_file_limit();
    if plan.starts.is_empty() && await_end.is_none() {
        eprintln!("Waiting for allocations");
    }
    let (events_tx, events) = sync_channel(EVENTS_MAX);
    let watcher = (endpoint.clone(), list_path.to_owned(), events_tx.clone());
    spawn(move || watch_allocs(&watcher.0, &watcher.1, &watcher.2))?;
    if let Some(await_end) = await_end {
        let events = events_tx.clone();
        spawn(move || send(&events, await_end().map_or_else(Event::Failed, |()| Event::Ended)))?;
    }
    let mut is_over = false;
    loop {
        let was_waiting = plan.waiting > 0;
        for (log, start, has_ended) in plan.update(&allocs) {
            let endpoint = endpoint.clone();
            let reader = Reader::new(log, start, style);
            let events = events_tx.clone();
            spawn(move || follow_log(&endpoint, reader, &has_ended, &events))?;
        }
        if plan.waiting > 0 && !was_waiting {
            eprintln!(
                "{} logs are not followed until others end: the limits are {} (-max-logs) and {LOGS_PER_NODE_MAX} for each \
                 node; select fewer with -group, -task, -stdout or -stderr",
                plan.waiting, plan.logs_max
            );
        }
        if is_over && plan.reading.is_empty() {
            return Ok(());
        }
        loop {
            match events.recv()? {
                Event::Text(text) => io::stdout().write_all(text.as_bytes()).map_err(OutputError)?,
                Event::Failed(error) => return Err(error),
                // The watcher's lists may be older than the end.
                Event::Allocs(_) if is_over => break allocs = endpoint.get(list_path)?,
                Event::Allocs(latest) => break allocs = latest,
                Event::Ended => {
                    is_over = true;
                    break allocs = endpoint.get(list_path)?;
                }
                Event::Done(log) => break drop(plan.reading.remove(&log)),
            }
        }
    }
}

fn watch_allocs(endpoint: &Endpoint, path: &str, events: &SyncSender<Event>) -> Result<()> {
    let mut index = 0;
    let mut is_failing = false;
    loop {
        let listed = endpoint.blocking_query(path, index);
        match listed.and_then(|(index, list)| Ok((index, serde_json::from_value::<Option<_>>(list)?))) {
            Ok((latest, allocs)) => {
                (index, is_failing) = (latest, false);
                send(events, Event::Allocs(allocs.unwrap_or_default()))?;
            }
            Err(error) if is_forbidden(&error) => return send(events, Event::Failed(error)),
            Err(error) if !is_failing => {
                eprintln!("failed to list the job's allocations: {error:#}; will retry");
                (index, is_failing) = (0, true);
            }
            Err(_) => {}
        }
        thread::sleep(if is_failing { RETRY_INTERVAL } else { LIST_INTERVAL });
    }
}

fn follow_log(
    endpoint: &Endpoint,
    mut reader: Reader,
    has_ended: &AtomicBool,
    events: &SyncSender<Event>,
) -> Result<()> {
    let mut print = |text: String| if text.is_empty() { Ok(()) } else { send(events, Event::Text(text)) };
    // Where the last failure left the reader. It is reported once until the reader gets further.
    let mut failed_at = None;
    loop {
        let until = if has_ended.load(Ordering::Relaxed) { Until::Now } else { Until::AllocEnds };
        match reader.read(endpoint, until, &mut print) {
            Err(error) if is_forbidden(&error) => return send(events, Event::Failed(error)),
            Err(error) if until == Until::Now => break eprintln!("failed to read {}: {error:#}", reader.log),
            Ok(()) if until == Until::Now => break,
            Err(error) if failed_at != Some(reader.start) => {
                eprintln!("failed to follow {}: {error:#}; will retry", reader.log);
                failed_at = Some(reader.start);
            }
            // A stream also ends when the agent stops, so only the list of allocations is believed.
            Ok(()) | Err(_) => {}
        }
        pause_while_running(has_ended);
    }
    send(events, Event::Done(reader.log))
}

/// Waits before the next attempt, unless the allocation ends meanwhile.
fn pause_while_running(has_ended: &AtomicBool) {
    let until = Instant::now() + RETRY_INTERVAL;
    while Instant::now() < until && !has_ended.load(Ordering::Relaxed) {
        thread::sleep(RETRY_INTERVAL / 40);
    }
}

fn send(events: &SyncSender<Event>, event: Event) -> Result<()> {
    events.send(event).ok().context("the command has ended")
}

/// `work` fails only when the command has ended.
fn spawn(work: impl FnOnce() -> Result<()> + Send + 'static) -> Result<()> {
    let spawned = thread::Builder::new().stack_size(STACK_BYTES).spawn(work);
    spawned.map(drop).context("failed to start a thread; lower -max-logs")
}

/// Each reader needs several descriptors. If the limit stays too low, readers report that.
fn raise_file_limit() {
    if let Ok((_, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
        let _ = setrlimit(Resource::RLIMIT_NOFILE, hard, hard);
    }
}

#[cfg(test)]
mod tests {
    use super::super::selection::tests::{ALL, alloc, on_node};
    use super::*;

    const STDOUT: Filter = Filter { group: None, task: None, streams: &["stdout"] };

    fn plan(filter: Filter, allocs: &[Alloc], logs_max: usize) -> Plan {
        Plan::new(filter.clone(), allocs, &filter.select(allocs, false), Start::Lines(10), logs_max)
    }

    fn begin(plan: &mut Plan, allocs: &[Alloc]) -> Vec<String> {
        plan.update(allocs).into_iter().map(|(log, start, _)| format!("{} {start:?}", log.alloc_id)).collect()
    }

    #[test]
    fn new_allocations_are_read_from_their_first_line_even_if_they_have_ended() {
        let first = [alloc("a", "failed"), alloc("b", "running")];
        let mut plan = plan(STDOUT, &first, 10);
        assert_eq!(begin(&mut plan, &first), ["b Lines(10)"]);
        let later = [alloc("a", "failed"), alloc("b", "complete"), alloc("c", "complete"), alloc("d", "running")];
        assert_eq!(begin(&mut plan, &later), ["c Beginning", "d Beginning"]);
        let ended: Vec<_> = plan.reading.values().map(|flag| flag.load(Ordering::Relaxed)).collect();
        assert_eq!(ended, [true, true, false]);
        plan.reading.clear();
        assert!(begin(&mut plan, &later).is_empty());
    }

    #[test]
    fn logs_beyond_the_limits_wait_for_others_to_end() {
        let allocs = [alloc("a", "running"), alloc("b", "running")];
        let mut one = plan(STDOUT, &allocs, 1);
        assert_eq!((begin(&mut one, &allocs), one.waiting), (vec!["a Lines(10)".to_owned()], 1));
        one.reading.clear();
        assert_eq!((begin(&mut one, &allocs), one.waiting), (vec!["b Lines(10)".to_owned()], 0));

        let crowd = (0..30).map(|number| alloc(&format!("a{number}"), "running"));
        let allocs: Vec<_> = crowd.chain([on_node("n2", alloc("b", "running"))]).collect();
        let mut many = plan(ALL, &allocs, 200);
        assert_eq!((begin(&mut many, &allocs).len(), many.waiting), (LOGS_PER_NODE_MAX + 2, 60 - LOGS_PER_NODE_MAX));
    }
}
