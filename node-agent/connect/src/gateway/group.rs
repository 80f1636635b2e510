//! Gateways that can stand in for each other, and which of them are alive.
//!
//! Silence is counted in ticks and not by the clock, so a process that was not scheduled for a while suspects nobody.

use crate::gateway::protocol::PeerGatewayStatus;
use crate::gateway::spares::Spares;
use parking_lot::Mutex;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::watch;

/// The interval of heartbeats, and the unit of the limits below.
pub const TICK: Duration = Duration::from_millis(250);
/// After this, another gateway is preferred. Each heartbeat makes TCP repeat a lost one, so that takes four losses in a row.
pub const SILENT: u32 = 5;
/// After this, nothing waits for the gateway any more.
pub const LOST: u32 = 12;
/// Ends a program's open connections, if another gateway is alive.
const REPLACED: u32 = 40;
/// Ends all open connections.
const GONE: u32 = 240;
/// A node stops the heartbeats to its gateways when it has not used them for this long.
const UNUSED: u32 = 1200;
/// Of each kind. It bounds what a peer can make this node dial and keep.
const PATHS_MAX: usize = 16;

/// The gateways of one other site, or those of this node's.
pub struct Group {
    paths: Mutex<Vec<Arc<Path>>>,
    /// Since any of them was heard.
    silence: AtomicU32,
    /// Since it was last used.
    unused: AtomicU32,
    /// Signals whatever may change a decision, and not each heartbeat.
    changed: watch::Sender<()>,
}

/// One way to one gateway.
pub struct Path {
    pub kind: Kind,
    pub spares: Spares,
    state: Mutex<State>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// To the tunnel listener of a gateway in this node's network.
    Local,
    /// To the address that another site's gateway advertises.
    Dialled,
    /// Through the tunnels that another site's gateway makes to this one.
    Reverse,
}

struct State {
    address: SocketAddr,
    /// Empty until a dialled gateway has answered.
    identity: Arc<str>,
    silence: u32,
    /// Whether it has a heartbeat connection. A local gateway is taken to, until one has failed.
    is_connected: bool,
    /// Whether the same gateway can be dialled, so that it need not keep reverse tunnels.
    is_redundant: bool,
    is_closed: bool,
    has_monitor: bool,
    /// Counts a reverse path's heartbeat connections. Only the last one is used.
    session: u64,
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

    /// Keeps exactly these paths of the kind. An empty identity is any.
    pub fn set_paths(&self, kind: Kind, wanted: &[(SocketAddr, Arc<str>)]) {
        let wanted = &wanted[..wanted.len().min(PATHS_MAX)];
        let is_same = |path: &Path, (address, identity): &(SocketAddr, Arc<str>)| {
            path.kind == kind && path.address() == *address && (identity.is_empty() || path.identity() == *identity)
        };
        self.close_if(|path| path.kind == kind && !wanted.iter().any(|one| is_same(path, one)));
        let mut paths = self.paths.lock();
        for one in wanted {
            if !paths.iter().any(|path| is_same(path, one)) {
                paths.push(Path::new(kind, one.0, Arc::clone(&one.1)));
                self.changed.send_replace(());
            }
        }
    }

    /// The path of a gateway that has connected to this one. `None` if too many others are up.
    pub fn reverse_path(&self, identity: &Arc<str>, address: SocketAddr) -> Option<Arc<Path>> {
        let reverse = || self.paths().into_iter().filter(|path| path.kind == Kind::Reverse);
        if let Some(known) = reverse().find(|path| path.identity() == *identity) {
            return Some(known);
        }
        if reverse().count() >= PATHS_MAX {
            let silent = reverse().find(|path| path.state.lock().silence >= LOST)?;
            self.close_if(|path| std::ptr::eq(path, &*silent));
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
            path.spares.discard();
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

    /// A gateway that is up. The first attempt waits for one until all have been silent for `patience`.
    pub async fn choose(&self, tried: &[Arc<Path>], patience: u32, seed: u64) -> Option<Arc<Path>> {
        self.unused.store(0, Relaxed);
        let mut changed = self.changed.subscribe();
        loop {
            let mut usable = self.paths();
            usable.retain(|path| path.is_usable() && !tried.iter().any(|one| Arc::ptr_eq(one, path)));
            if !usable.is_empty() {
                let chosen = (seed >> 32) as usize % usable.len();
                return Some(usable.swap_remove(chosen));
            }
            if !tried.is_empty() || self.silence.load(Relaxed) >= patience {
                return None;
            }
            changed.changed().await.ok()?;
        }
    }

    /// Completes when a connection that is still being opened should take another way.
    pub async fn abandoned(&self, path: &Path, patience: u32) {
        let is_over = || path.is_silent_for(patience) || (!path.is_up() && self.has_other(path));
        self.wait_until(is_over).await;
    }

    /// Completes when an open connection is to end. The gateway may never say so itself.
    pub async fn lost(self: Arc<Self>, path: Arc<Path>, is_pooled: bool) {
        let (with_other, alone) = if is_pooled { (SILENT, LOST) } else { (REPLACED, GONE) };
        self.wait_until(|| path.is_silent_for(alone) || (path.is_silent_for(with_other) && self.has_other(&path)))
            .await;
    }

    /// A heartbeat has arrived.
    pub fn on_heard(&self, path: &Path, round_trip_us: u32) {
        self.silence.store(0, Relaxed);
        self.update(path, |state| {
            let known = u64::from(state.round_trip_us);
            let smoothed = if known == 0 { round_trip_us.into() } else { (7 * known + u64::from(round_trip_us)) / 8 };
            (state.silence, state.is_connected, state.round_trip_us) = (0, true, smoothed as u32);
            state.problem.clear();
        });
    }

    pub fn on_disconnected(&self, path: &Path, problem: String) {
        self.update(path, |state| (state.is_connected, state.problem) = (false, problem));
    }

    /// Returns the paths that have come up or gone down since the last tick.
    pub fn on_tick(&self) -> Vec<Arc<Path>> {
        let is_limit = |silence| [SILENT, LOST, REPLACED, GONE].contains(&silence);
        let silence = self.silence.load(Relaxed).saturating_add(1);
        self.silence.store(silence, Relaxed);
        let (mut paths, mut has_changed) = (self.paths(), is_limit(silence));
        let dialled: Vec<_> = paths
            .iter()
            .filter(|path| path.kind == Kind::Dialled && path.is_up())
            .map(|path| path.identity())
            .collect();
        paths.retain(|path| {
            let mut state = path.state.lock();
            state.silence = state.silence.saturating_add(1);
            let is_redundant = path.kind == Kind::Reverse && dialled.contains(&state.identity);
            has_changed |= std::mem::replace(&mut state.is_redundant, is_redundant) != is_redundant;
            has_changed |= is_limit(state.silence);
            if state.silence == SILENT {
                path.spares.discard();
            }
            let is_up = state.is_up();
            std::mem::replace(&mut state.was_up, is_up) != is_up
        });
        if has_changed {
            self.changed.send_replace(());
        }
        self.close_if(|path| path.kind == Kind::Reverse && path.is_silent_for(GONE));
        paths
    }

    /// For the local gateways, before each tick. While they are not in use, nothing is known against any of them.
    pub fn check_use(&self) -> bool {
        if self.changed.receiver_count() > 0 {
            self.unused.store(0, Relaxed);
        }
        if self.is_in_use() {
            self.unused.fetch_add(1, Relaxed);
            return true;
        }
        self.silence.store(0, Relaxed);
        for path in self.paths() {
            self.update(&path, |state| (state.silence, state.is_connected) = (0, true));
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

    fn has_other(&self, path: &Path) -> bool {
        self.paths.lock().iter().any(|other| !std::ptr::eq(&**other, path) && other.is_usable())
    }

    async fn wait_until(&self, is_over: impl Fn() -> bool) {
        let mut changed = self.changed.subscribe();
        while !is_over() && changed.changed().await.is_ok() {}
    }

    fn update(&self, path: &Path, change: impl FnOnce(&mut State)) {
        let mut state = path.state.lock();
        let was_up = state.is_up();
        change(&mut state);
        if state.is_up() != was_up {
            self.changed.send_replace(());
            path.spares.wake_supplier();
        }
    }
}

impl Path {
    fn new(kind: Kind, address: SocketAddr, identity: Arc<str>) -> Arc<Self> {
        let state = State {
            address,
            identity,
            silence: 0,
            is_connected: kind == Kind::Local,
            is_redundant: false,
            is_closed: false,
            has_monitor: false,
            session: 0,
            was_up: kind == Kind::Local,
            round_trip_us: 0,
            problem: String::new(),
        };
        Arc::new(Self { kind, spares: Spares::default(), state: Mutex::new(state) })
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

    /// Records whether a task keeps its heartbeat connection. Returns whether one did.
    pub fn replace_monitored(&self, has_monitor: bool) -> bool {
        std::mem::replace(&mut self.state.lock().has_monitor, has_monitor)
    }

    /// A new heartbeat connection has arrived from this address. Returns its number.
    pub fn begin_session(&self, address: SocketAddr) -> u64 {
        let mut state = self.state.lock();
        (state.address, state.session) = (address, state.session + 1);
        state.session
    }

    pub fn is_current_session(&self, session: u64) -> bool {
        self.state.lock().session == session
    }

    /// `None` for the second path to a gateway.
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
        group.set_paths(Kind::Dialled, &[1, 2].map(|host| (([10, 0, 0, host], 8443).into(), Arc::default())));
        let paths = group.paths();
        paths.iter().for_each(|path| group.on_heard(path, 80_000));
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
        (1..LOST).for_each(|_| drop(group.on_tick()));
        assert!(now(Arc::clone(&group).lost(Arc::clone(&paths[0]), true)).is_pending());
        assert!(now(group.choose(&[], LOST, 0)).is_pending());
        assert!(matches!(now(group.choose(&[], SILENT, 0)), Poll::Ready(None)));
        group.on_tick();
        assert!(matches!(now(group.choose(&[], LOST, 0)), Poll::Ready(None)));
        assert!(now(Arc::clone(&group).lost(Arc::clone(&paths[0]), false)).is_pending());
    }

    #[test]
    fn a_peer_has_a_bounded_number_of_gateways() {
        let group = Group::default();
        let join = |number: usize| group.reverse_path(&number.to_string().into(), ([10, 0, 0, 1], 1).into()).is_some();
        assert_eq!((0..100).filter(|number| join(*number)).count(), PATHS_MAX);
        (0..LOST).for_each(|_| drop(group.on_tick()));
        assert!(join(100) && group.paths().len() == PATHS_MAX);
    }
}
