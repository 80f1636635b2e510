//! A group of interchangeable gateways, and which of them are alive.
//!
//! Silence is counted in ticks and not by the clock, so a process that was not scheduled for a while suspects nobody.

use crate::gateway::idle_tunnels::IdleTunnels;
use crate::gateway::protocol::PeerGatewayStatus;
use parking_lot::Mutex;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::watch;

/// The interval of heartbeats, and the unit of the limits below.
pub const TICK: Duration = Duration::from_millis(250);
/// After this much silence, another gateway is preferred. Each heartbeat makes TCP retransmit a lost one, so reaching
/// this limit takes four losses in a row.
pub const SILENT: u32 = 5;
/// After this much silence, no call waits for the gateway any more.
pub const LOST: u32 = 12;
/// After this much silence, a program's open connections are ended, if another gateway has been up for as long.
/// One that has only just come back shows no more than that the link has healed.
const REPLACED: u32 = 40;
/// After this much silence, all open connections are ended.
const GONE: u32 = 240;
/// A node stops the heartbeats to its gateways when it has not used them for this long.
const UNUSED: u32 = 1200;
/// The most paths of each kind. It bounds the connections that another site can make this node open and hold.
const PATHS_MAX: usize = 16;

/// The gateways of one other site, or those of this node's.
pub struct Group {
    paths: Mutex<Vec<Arc<Path>>>,
    /// The ticks since any of the gateways was heard.
    silence: AtomicU32,
    /// The ticks since a call last used the group.
    unused: AtomicU32,
    /// Signals whatever may change a decision, and not each heartbeat.
    changed: watch::Sender<()>,
}

/// One way to reach one gateway. A gateway that both accepts and makes connections has a direct and a reverse path.
pub struct Path {
    pub kind: Kind,
    pub idle_tunnels: IdleTunnels,
    state: Mutex<State>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// To the tunnel listener of a gateway in this node's network.
    Local,
    /// To the address that another site's gateway advertises.
    Direct,
    /// Through the tunnels that another site's gateway makes to this one.
    Reverse,
}

struct State {
    address: SocketAddr,
    /// On a direct path, this is empty until the gateway has answered.
    identity: Arc<str>,
    silence: u32,
    /// The ticks for which the path has been up without a break.
    uptime: u32,
    /// Whether there is a heartbeat connection. A local gateway is assumed to have one until one has failed.
    is_connected: bool,
    /// Whether this is a reverse path to a gateway whose direct path is up, so that no reverse tunnels are needed.
    is_redundant: bool,
    is_closed: bool,
    /// Whether a task maintains the heartbeat connection.
    has_monitor: bool,
    /// Counts a reverse path's heartbeat connections. Only the last one is used.
    session: u64,
    /// Whether the path was up at the previous tick.
    was_up: bool,
    round_trip_us: u32,
    problem: String,
}

impl Default for Group {
    fn default() -> Self {
        Self { paths: Mutex::default(), silence: 0.into(), unused: UNUSED.into(), changed: watch::Sender::new(()) }
    }
}

impl Group {
    pub fn paths(&self) -> Vec<Arc<Path>> {
        self.paths.lock().clone()
    }

    /// Keeps exactly these paths of the given kind. An empty identity matches any gateway at its address.
    pub fn set_paths(&self, kind: Kind, wanted: &[(SocketAddr, Arc<str>)]) {
        let wanted = &wanted[..wanted.len().min(PATHS_MAX)];
        self.close_if(|path| {
            path.kind == kind && !wanted.iter().any(|(address, identity)| path.leads_to(*address, identity))
        });
        let mut paths = self.paths.lock();
        for (address, identity) in wanted {
            if !paths.iter().any(|path| path.kind == kind && path.leads_to(*address, identity)) {
                paths.push(Path::new(kind, *address, Arc::clone(identity)));
                self.changed.send_replace(());
            }
        }
    }

    /// Finds or adds the path of a gateway that has connected to this one. Returns `None` if too many others are alive.
    pub fn reverse_path(&self, identity: &Arc<str>, address: SocketAddr) -> Option<Arc<Path>> {
        let mut reverse_paths = self.paths();
        reverse_paths.retain(|path| path.kind == Kind::Reverse);
        if let Some(known) = reverse_paths.iter().find(|path| path.identity() == *identity) {
            return Some(Arc::clone(known));
        }
        // At the limit, a new gateway can only take the place of a lost one.
        if reverse_paths.len() >= PATHS_MAX {
            let lost = reverse_paths.iter().find(|path| path.state.lock().silence >= LOST)?;
            self.close_if(|path| std::ptr::eq(path, &**lost));
        }
        let path = Path::new(Kind::Reverse, address, Arc::clone(identity));
        self.paths.lock().push(Arc::clone(&path));
        Some(path)
    }

    /// Removes paths, and ends their connections.
    pub fn close_if(&self, is_removed: impl Fn(&Path) -> bool) {
        let removed: Vec<_> = self.paths.lock().extract_if(.., |path| is_removed(path)).collect();
        for path in removed {
            path.state.lock().is_closed = true;
            path.idle_tunnels.discard();
            self.changed.send_replace(());
        }
    }

    /// Whether a gateway that is up has this address.
    pub fn has_address(&self, address: IpAddr) -> bool {
        self.paths
            .lock()
            .iter()
            .any(|path| path.is_up() && path.address().ip().to_canonical() == address.to_canonical())
    }

    /// Chooses at random among the gateways that are up and were not `tried`. If there is none, a call's first attempt
    /// waits for one, until the whole group has been silent for `silence_ticks_max`.
    pub async fn choose(&self, tried: &[Arc<Path>], silence_ticks_max: u32, seed: u64) -> Option<Arc<Path>> {
        self.unused.store(0, Relaxed);
        let mut changed = self.changed.subscribe();
        loop {
            let mut usable = self.paths();
            usable.retain(|path| path.is_usable() && !tried.iter().any(|one| Arc::ptr_eq(one, path)));
            if !usable.is_empty() {
                let chosen = (seed >> 32) as usize % usable.len();
                return Some(usable.swap_remove(chosen));
            }
            if !tried.is_empty() || self.silence.load(Relaxed) >= silence_ticks_max {
                return None;
            }
            changed.changed().await.ok()?;
        }
    }

    /// Completes when a connection that is still being opened on this path should try another path.
    pub async fn abandoned(&self, path: &Path, silence_ticks_max: u32) {
        self.wait_until(|| path.is_silent_for(silence_ticks_max) || (!path.is_up() && self.has_other(path, 0))).await;
    }

    /// Completes when an open connection on this path has to be ended, because a dead gateway sends no reset.
    pub async fn lost(self: Arc<Self>, path: Arc<Path>, is_pooled: bool) {
        // A proxy's keep-alive connection is cheap to replace, and holds up many clients while it hangs. A program's
        // own connection may be precious, so it gets time to survive an outage.
        let limit_with_alternative = if is_pooled { SILENT } else { REPLACED };
        let uptime_min = if is_pooled { 0 } else { REPLACED };
        let limit = if is_pooled { LOST } else { GONE };
        self.wait_until(|| {
            path.is_silent_for(limit)
                || (path.is_silent_for(limit_with_alternative) && self.has_other(&path, uptime_min))
        })
        .await;
    }

    /// Records that a heartbeat has arrived.
    pub fn on_heard(&self, path: &Path, round_trip_us: u32) {
        self.silence.store(0, Relaxed);
        self.update(path, |state| {
            state.silence = 0;
            state.is_connected = true;
            state.round_trip_us = smoothed(state.round_trip_us, round_trip_us);
            state.problem.clear();
        });
    }

    pub fn on_disconnected(&self, path: &Path, problem: String) {
        self.update(path, |state| {
            state.is_connected = false;
            state.problem = problem;
        });
    }

    /// Adds a tick of silence to the group and to each path. Returns the paths that have come up or gone down.
    pub fn on_tick(&self) -> Vec<Arc<Path>> {
        let silence = self.silence.load(Relaxed).saturating_add(1);
        self.silence.store(silence, Relaxed);
        let mut must_wake_waiters = is_silence_limit(silence);

        let paths = self.paths();
        let reached_directly: Vec<_> =
            paths.iter().filter(|path| path.kind == Kind::Direct && path.is_up()).map(|path| path.identity()).collect();
        let mut changed_paths = Vec::new();
        for path in &paths {
            let mut state = path.state.lock();
            state.silence = state.silence.saturating_add(1);
            must_wake_waiters |= is_silence_limit(state.silence);
            state.uptime = if state.is_up() { state.uptime.saturating_add(1) } else { 0 };
            must_wake_waiters |= state.uptime == REPLACED;

            let is_redundant = path.kind == Kind::Reverse && reached_directly.contains(&state.identity);
            must_wake_waiters |= state.is_redundant != is_redundant;
            state.is_redundant = is_redundant;

            // The tunnels to a silent gateway are probably dead, and each would cost a call a timeout.
            if state.silence == SILENT {
                path.idle_tunnels.discard();
            }
            if state.was_up != state.is_up() {
                state.was_up = state.is_up();
                changed_paths.push(Arc::clone(path));
            }
        }
        if must_wake_waiters {
            self.changed.send_replace(());
        }

        // No configuration lists reverse paths, so only silence removes them.
        self.close_if(|path| path.kind == Kind::Reverse && path.is_silent_for(GONE));
        changed_paths
    }

    /// Returns whether the local gateways are in use, and so need heartbeats. Called before each tick.
    pub fn check_use(&self) -> bool {
        // Each open connection through the group watches `changed`.
        if self.changed.receiver_count() > 0 {
            self.unused.store(0, Relaxed);
        }
        if self.is_in_use() {
            self.unused.fetch_add(1, Relaxed);
            return true;
        }

        // Without heartbeats, silence means nothing. Assume that all gateways are up, so that the next call need not
        // wait.
        self.silence.store(0, Relaxed);
        for path in self.paths() {
            self.update(&path, |state| {
                state.silence = 0;
                state.is_connected = true;
            });
        }
        false
    }

    pub fn is_in_use(&self) -> bool {
        self.unused.load(Relaxed) < UNUSED
    }

    /// From now on, nothing waits for a gateway to come up. Open connections go on.
    pub fn stop_waiting(&self) {
        self.silence.store(GONE, Relaxed);
        self.changed.send_replace(());
    }

    /// Whether a path other than this one is usable, and has been up for this many ticks.
    fn has_other(&self, path: &Path, uptime_min: u32) -> bool {
        let is_proven = |other: &Path| other.is_usable() && other.state.lock().uptime >= uptime_min;
        self.paths.lock().iter().any(|other| !std::ptr::eq(&**other, path) && is_proven(other))
    }

    async fn wait_until(&self, is_over: impl Fn() -> bool) {
        let mut changed = self.changed.subscribe();
        while !is_over() && changed.changed().await.is_ok() {}
    }

    /// Changes a path's state, and wakes those who wait on it if the path has come up or gone down.
    fn update(&self, path: &Path, change: impl FnOnce(&mut State)) {
        let mut state = path.state.lock();
        let was_up = state.is_up();
        change(&mut state);
        if state.is_up() != was_up {
            self.changed.send_replace(());
            path.idle_tunnels.wake_supplier();
        }
    }
}

impl Path {
    fn new(kind: Kind, address: SocketAddr, identity: Arc<str>) -> Arc<Self> {
        let state = State {
            address,
            identity,
            silence: 0,
            uptime: 0,
            is_connected: kind == Kind::Local,
            is_redundant: false,
            is_closed: false,
            has_monitor: false,
            session: 0,
            was_up: kind == Kind::Local,
            round_trip_us: 0,
            problem: String::new(),
        };
        Arc::new(Self { kind, idle_tunnels: IdleTunnels::default(), state: Mutex::new(state) })
    }

    pub fn address(&self) -> SocketAddr {
        self.state.lock().address
    }

    pub fn identity(&self) -> Arc<str> {
        Arc::clone(&self.state.lock().identity)
    }

    pub fn set_identity(&self, identity: &Arc<str>) {
        self.state.lock().identity = Arc::clone(identity);
    }

    pub fn is_up(&self) -> bool {
        self.state.lock().is_up()
    }

    pub fn is_usable(&self) -> bool {
        let state = self.state.lock();
        state.is_up() && !state.is_redundant
    }

    pub fn is_closed(&self) -> bool {
        self.state.lock().is_closed
    }

    /// Claims the job of maintaining the heartbeat connection. Returns false if another task has it.
    pub fn claim_monitor(&self) -> bool {
        let was_claimed = std::mem::replace(&mut self.state.lock().has_monitor, true);
        !was_claimed
    }

    pub fn release_monitor(&self) {
        self.state.lock().has_monitor = false;
    }

    /// A new heartbeat connection has arrived from this address. Returns its number.
    pub fn begin_session(&self, address: SocketAddr) -> u64 {
        let mut state = self.state.lock();
        state.address = address;
        state.session += 1;
        state.session
    }

    pub fn is_current_session(&self, session: u64) -> bool {
        self.state.lock().session == session
    }

    /// Returns `None` for a redundant path, so that each gateway is listed once.
    pub fn status(&self) -> Option<PeerGatewayStatus> {
        let state = self.state.lock();
        let problem = match (state.is_up(), state.problem.is_empty()) {
            (true, _) => String::new(),
            (false, true) if state.silence < SILENT => "connecting".to_owned(),
            (false, true) => "it answers no heartbeats".to_owned(),
            (false, false) => state.problem.clone(),
        };
        (!state.is_redundant).then(|| PeerGatewayStatus {
            address: state.address.to_string(),
            is_reverse: self.kind == Kind::Reverse,
            is_up: state.is_up(),
            round_trip_us: state.round_trip_us,
            problem,
        })
    }

    fn leads_to(&self, address: SocketAddr, identity: &str) -> bool {
        self.address() == address && (identity.is_empty() || *self.identity() == *identity)
    }

    fn is_silent_for(&self, ticks: u32) -> bool {
        let state = self.state.lock();
        state.is_closed || state.silence >= ticks
    }
}

impl State {
    fn is_up(&self) -> bool {
        self.is_connected && self.silence < SILENT && !self.is_closed
    }
}

/// Whether some waiting connection may have to act at this much silence.
fn is_silence_limit(ticks: u32) -> bool {
    [SILENT, LOST, REPLACED, GONE].contains(&ticks)
}

/// Averages round-trip times as TCP does (RFC 6298 section 2). An average of 0 means that there is none yet.
fn smoothed(average_us: u32, sample_us: u32) -> u32 {
    if average_us == 0 {
        return sample_us;
    }
    ((7 * u64::from(average_us) + u64::from(sample_us)) / 8) as u32
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    fn now<T>(future: impl Future<Output = T>) -> Poll<T> {
        pin!(future).poll(&mut Context::from_waker(Waker::noop()))
    }

    /// Two gateways that are up.
    fn pair() -> (Arc<Group>, Vec<Arc<Path>>) {
        let group = Arc::<Group>::default();
        group.set_paths(Kind::Direct, &[1, 2].map(|host| (([10, 0, 0, host], 8443).into(), Arc::default())));
        let paths = group.paths();
        for path in &paths {
            group.on_heard(path, 80_000);
        }
        (group, paths)
    }

    #[test]
    fn a_silent_gateway_is_avoided_at_once_and_its_connections_end_later() {
        let (group, paths) = pair();
        let mut ended_at = [None; 3];
        for tick in 1..=GONE {
            group.on_tick();
            group.on_heard(&paths[1], 80_000);
            let lost = |is_pooled| now(Arc::clone(&group).lost(Arc::clone(&paths[0]), is_pooled));
            for (at, ended) in ended_at.iter_mut().zip([now(group.abandoned(&paths[0], LOST)), lost(true), lost(false)])
            {
                *at = at.or(ended.is_ready().then_some(tick));
            }
        }
        assert_eq!(ended_at, [SILENT, SILENT, REPLACED].map(Some));
        assert!(TICK * (SILENT + 1) < Duration::from_secs(2));
        for seed in [0, 1 << 32] {
            let chosen = now(group.choose(&[], LOST, seed));
            assert!(matches!(chosen, Poll::Ready(Some(path)) if Arc::ptr_eq(&path, &paths[1])));
        }
    }

    #[test]
    fn a_short_outage_of_the_link_ends_nothing_and_a_long_one_fails_calls_at_once() {
        let (group, paths) = pair();
        for _ in 1..LOST {
            group.on_tick();
        }
        assert!(now(Arc::clone(&group).lost(Arc::clone(&paths[0]), true)).is_pending());
        assert!(now(group.choose(&[], LOST, 0)).is_pending());
        assert!(matches!(now(group.choose(&[], SILENT, 0)), Poll::Ready(None)));
        group.on_tick();
        assert!(matches!(now(group.choose(&[], LOST, 0)), Poll::Ready(None)));
        assert!(now(Arc::clone(&group).lost(Arc::clone(&paths[0]), false)).is_pending());
    }

    #[test]
    fn a_gateway_that_answers_first_after_an_outage_does_not_end_the_connections_of_the_other() {
        let (group, paths) = pair();
        let is_lost = || now(Arc::clone(&group).lost(Arc::clone(&paths[0]), false)).is_ready();
        for _ in 0..2 * REPLACED {
            group.on_tick();
        }
        for _ in 0..REPLACED {
            group.on_heard(&paths[1], 80_000);
            assert!(!is_lost());
            group.on_tick();
        }
        assert!(is_lost(), "it has stayed silent while the other was up");
    }

    #[test]
    fn a_peer_has_a_bounded_number_of_gateways() {
        let group = Group::default();
        let join = |number: usize| group.reverse_path(&number.to_string().into(), ([10, 0, 0, 1], 1).into()).is_some();
        assert_eq!((0..100).filter(|number| join(*number)).count(), PATHS_MAX);
        for _ in 0..LOST {
            group.on_tick();
        }
        assert!(join(100) && group.paths().len() == PATHS_MAX);
    }
}
