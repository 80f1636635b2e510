//! Follows this node's allocations: as whom they call, how the kernel knows their tasks, and where their resource usage
//! is read. A task is examined once, when it has started, so that a short-lived one is known too.

use agent_allocs::Allocs;
use bpf_loader::KernelCaller;
use drivers::{Phase, State};
use model::{AllocId, AllocUpdate, Allocation, Node, TaskPhase, Timestamp};
use ordered::CollectMap;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use traffic::Caller;

/// How long a task is known as a caller after its end. Its last traffic is collected within this time.
const RETENTION: Duration = Duration::from_secs(30);
/// Timeout for asking a task's supervisor.
const EXAMINE_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval for examining again what could not be examined.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Interval for reading the allocations' services again: an in-place update changes them without a report.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// Minimum time between two updates, each of which takes time for every task.
const UPDATE_INTERVAL_MIN: Duration = Duration::from_millis(50);

pub type Callers = BTreeMap<KernelCaller, Caller>;

#[derive(Clone, Debug, Default)]
pub struct Workloads {
    pub callers: Callers,
    pub tasks: Vec<Arc<RunningTask>>,
    /// The allocations for whose groups the autoscaler decides.
    pub autoscaled: Vec<Arc<Allocation>>,
}

/// One run of a task.
#[derive(Debug)]
pub struct RunningTask {
    pub id: RunId,
    pub state: State,
    known_as: Vec<KernelCaller>,
}

/// The allocation, the task and its start.
pub type RunId = (AllocId, String, Timestamp);

/// Keeps `published` up to date until the allocation manager ends.
pub async fn follow(allocs: Allocs, node: watch::Receiver<Arc<Node>>, published: watch::Sender<Arc<Workloads>>) {
    let mut reports = allocs.reports();
    let mut tracker = Tracker::default();
    loop {
        let current = Arc::clone(&reports.borrow_and_update());
        let node = Arc::clone(&node.borrow());
        let is_complete = tracker.update(&allocs, &node, current.values().map(Arc::as_ref).collect()).await;
        published.send_replace(Arc::new(tracker.workloads()));
        sleep(UPDATE_INTERVAL_MIN).await;
        tokio::select! {
            changed = reports.changed() => if changed.is_err() { return },
            () = sleep(if is_complete { REFRESH_INTERVAL } else { RETRY_INTERVAL }) => {}
        }
    }
}

#[derive(Default)]
struct Tracker {
    /// The allocations on the node.
    by_alloc: BTreeMap<AllocId, Caller>,
    listed_at: Option<Instant>,
    autoscaled: Vec<Arc<Allocation>>,
    running: BTreeMap<RunId, Arc<RunningTask>>,
    /// With the time at which each was last seen to run.
    callers: BTreeMap<KernelCaller, (Caller, Instant)>,
    /// What ran at the last update.
    live: Callers,
}

impl Tracker {
    /// Returns whether all running tasks are known.
    async fn update(&mut self, allocs: &Allocs, node: &Node, reports: Vec<&AllocUpdate>) -> bool {
        let runs: Vec<RunId> = reports.iter().copied().flat_map(runs_of).collect();
        self.running.retain(|id, _| runs.binary_search(id).is_ok());
        let is_stale = self.listed_at.is_none_or(|at| at.elapsed() >= REFRESH_INTERVAL);
        if is_stale || !reports.iter().map(|report| &report.alloc_id).eq(self.by_alloc.keys()) {
            self.listed_at = Some(Instant::now());
            let listed = allocs.list().await;
            self.by_alloc = listed.iter().map(|one| (one.alloc.id, caller_of(&one.alloc, node))).collect_map();
            let is_autoscaled =
                |alloc: &Allocation| alloc.task_group().is_some_and(|group| group.autoscaling().is_some());
            self.autoscaled =
                listed.iter().filter(|one| is_autoscaled(&one.alloc)).map(|one| Arc::new(one.alloc.clone())).collect();
        }
        for id in &runs {
            if !self.running.contains_key(id)
                && let Ok(Some(task)) = timeout(EXAMINE_TIMEOUT, examine(allocs, id)).await
            {
                self.running.insert(id.clone(), Arc::new(task));
            }
        }
        let live = reports.iter().filter(|report| !report.client.is_terminal());
        let by_address = live.filter_map(|report| Some((KernelCaller::Address(report.address?), report.alloc_id)));
        let by_task = self.running.values().flat_map(|task| task.known_as.iter().map(|seen| (*seen, task.id.0)));
        let named = by_address.chain(by_task).filter_map(|(seen, id)| Some((seen, self.by_alloc.get(&id)?.clone())));
        self.set_live(named.collect_map(), Instant::now());
        self.running.len() == runs.len()
    }

    fn set_live(&mut self, live: Callers, now: Instant) {
        let ended = std::mem::replace(&mut self.live, live);
        self.callers.retain(|_, (_, seen_at)| now - *seen_at < RETENTION);
        self.callers.extend(ended.into_iter().chain(self.live.clone()).map(|(seen, caller)| (seen, (caller, now))));
    }

    fn workloads(&self) -> Workloads {
        let callers = self.callers.iter().map(|(seen, (caller, _))| (*seen, caller.clone())).collect_map();
        let runs = |alloc: &&Arc<Allocation>| self.running.keys().any(|(id, ..)| *id == alloc.id);
        let autoscaled = self.autoscaled.iter().filter(runs).cloned().collect();
        Workloads { callers, tasks: self.running.values().cloned().collect(), autoscaled }
    }
}

/// In ascending order.
fn runs_of(report: &AllocUpdate) -> impl Iterator<Item = RunId> {
    let running = report.task_states.iter().filter(|(_, state)| state.phase == TaskPhase::Running);
    running.map(|(name, state)| (report.alloc_id, name.to_string(), state.started_at))
}

/// An allocation calls under the name that it has in the service mesh: its first service's, or its job's.
fn caller_of(alloc: &Allocation, node: &Node) -> Caller {
    alloc.identities(node).first().map_or(Caller::Other, |identity| Caller::of_identity(identity))
}

async fn examine(allocs: &Allocs, id: &RunId) -> Option<RunningTask> {
    let state = allocs.task(id.0, Some(id.1.clone())).await.ok()?.status().await.ok()?;
    let Phase::Running { pid, .. } = state.phase else { return None };
    let id = id.clone();
    let task = move || {
        let mut known_as = known_as(pid, &state);
        known_as.push(KernelCaller::Address(drivers::query_source(&id.0.to_string()).into()));
        RunningTask { id, known_as, state }
    };
    tokio::task::spawn_blocking(task).await.ok()
}

/// The id of a version 2 cgroup is the inode number of its directory.
fn known_as(pid: i32, state: &State) -> Vec<KernelCaller> {
    let cgroup = state.cgroup.v2.as_ref().and_then(|dir| dir.metadata().ok()).map(|dir| dir.ino());
    let netns = format!("/proc/{pid}/ns/net");
    let cookie = state.container.as_ref().and_then(|_| bpf_loader::netns_cookie(Path::new(&netns)).ok());
    let mut known_as: Vec<_> =
        cgroup.map(KernelCaller::Cgroup).into_iter().chain(cookie.map(KernelCaller::Netns)).collect();

    // A container may have a network of its own although its allocation has none.
    let has_own_network =
        fs::read_link(&netns).is_ok_and(|its| fs::read_link("/proc/self/ns/net").is_ok_and(|ours| its != ours));
    if has_own_network && let Ok(routes) = fs::read_to_string(format!("/proc/{pid}/net/fib_trie")) {
        known_as.extend(local_addresses(&routes).into_iter().map(|address| KernelCaller::Address(address.into())));
    }
    known_as
}

/// The addresses of a network namespace, without loopback. In its `fib_trie`, a line with the route's type follows each.
fn local_addresses(fib_trie: &str) -> BTreeSet<Ipv4Addr> {
    let mut addresses = BTreeSet::new();
    for (line, next) in fib_trie.lines().zip(fib_trie.lines().skip(1)) {
        if next.trim() == "/32 host LOCAL"
            && let Some(Ok(address)) = line.trim().strip_prefix("|-- ").map(str::parse::<Ipv4Addr>)
            && !address.is_loopback()
        {
            addresses.insert(address);
        }
    }
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_is_known_by_its_own_addresses() {
        let fib_trie = "Main:\n  +-- 0.0.0.0/0 3 0 5\n     |-- 10.64.0.1\n        /32 link UNICAST\n     |-- 10.64.0.7\n        \
                        /32 host LOCAL\n     |-- 127.0.0.1\n        /32 host LOCAL\n";
        assert_eq!(local_addresses(fib_trie), [Ipv4Addr::new(10, 64, 0, 7)].into());
    }

    #[test]
    fn an_ended_task_stays_known_for_a_while_and_its_address_goes_to_the_next() {
        let mut tracker = Tracker::default();
        let start = Instant::now();
        let task = KernelCaller::Cgroup(7);
        let address = KernelCaller::Address([10, 64, 0, 2].into());
        let [web, db] = ["web", "db"].map(|name| Caller::Service(name.into()));
        tracker.set_live([(task, web.clone()), (address, web.clone())].into(), start);
        let next = Callers::from([(address, db.clone())]);
        tracker.set_live(next.clone(), start + 10 * RETENTION);
        assert_eq!(tracker.workloads().callers, [(task, web), (address, db)].into());
        tracker.set_live(next.clone(), start + 11 * RETENTION);
        assert_eq!(tracker.workloads().callers, next);
    }
}
