//! The connections of one instance.

use super::stats::InstanceStats;
use bpf_loader::{AcceptedSocket, HttpHooks, HttpListener, HttpPhase, InterfaceError, KernelError};
use dataplane::BackendState;
use dataplane::connections::ManagedInstance;
use ordered::CollectMap;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::Instant;

/// Interval for counting requests and comparing them with those of other instances.
pub const ROUND: Duration = Duration::from_secs(2);
/// How long a count of open connections is reused, so that peers' requests cannot keep the node listing sockets.
const OPEN_COUNT_TTL: Duration = Duration::from_millis(500);
/// A connection to a hung instance is reset after this idle time. A younger one is about to get its first request.
const HUNG_IDLE_MIN: Duration = Duration::from_millis(100);
/// The time that a client has to read its last response, before a connection with withheld requests is reset.
const LINGER: Duration = Duration::from_secs(2);

pub struct Instance {
    pub service: String,
    pub spec: ManagedInstance,
    netns: PathBuf,
    /// When `spec.state` last changed.
    state_since: Instant,
    /// What was last written for the programs, without a surplus.
    written: Option<HttpListener>,
    /// The total of requests at the end of the last round, and when that was.
    counted: Option<(u64, Instant)>,
    requests: Option<u64>,
    open: Option<(u64, Instant)>,
    resets: u64,
    is_reset_due: bool,
    /// The total of withheld segments when no connection was left that has any.
    withheld_handled: u64,
    /// When each socket was first listed, by its cookie, for a maximum age on a port without HTTP.
    first_seen: BTreeMap<u64, Instant>,
}

impl Instance {
    pub fn new(service: String, spec: ManagedInstance, netns: PathBuf) -> Self {
        Self {
            service,
            spec,
            netns,
            state_since: Instant::now(),
            written: None,
            counted: None,
            requests: None,
            open: None,
            resets: 0,
            is_reset_due: false,
            withheld_handled: 0,
            first_seen: BTreeMap::new(),
        }
    }

    pub fn update(&mut self, service: String, spec: ManagedInstance) {
        if spec.state != self.spec.state {
            self.is_reset_due = spec.policy.resets_when_critical && spec.state == BackendState::Critical;
            (self.state_since, self.requests) = (Instant::now(), None);
        }
        (self.service, self.spec) = (service, spec);
    }

    /// Tells the programs which connections to close, if that has changed.
    pub fn write(&mut self, hooks: &mut HttpHooks) -> Result<(), KernelError> {
        let desired = self.spec.policy.is_http.then(|| self.listener(0));
        if self.written != desired {
            match desired {
                Some(listener) => hooks.set(self.spec.address, listener)?,
                None => hooks.remove(self.spec.address),
            }
            self.written = desired;
        }
        Ok(())
    }

    fn listener(&self, surplus: u32) -> HttpListener {
        let age_s_max = self.spec.policy.age_max.map_or(0, |age| u32::try_from(age.as_secs()).unwrap_or(u32::MAX));
        let close_all = (self.spec.state != BackendState::Active).into();
        HttpListener { close_all, surplus, age_s_max, ..HttpListener::default() }
    }

    /// Ends a round, and returns its requests if the instance was to get its full share throughout.
    pub fn count_requests(&mut self, hooks: &HttpHooks) -> Option<u64> {
        let total = hooks.counters(self.spec.address)?.requests;
        let now = Instant::now();
        let (before, round_start) = self.counted.replace((total, now))?;
        let is_settled =
            self.spec.state == BackendState::Active && self.state_since + self.spec.slow_start <= round_start;
        let rounds = (now - round_start).div_duration_f64(ROUND).max(f64::EPSILON);
        self.requests = is_settled.then(|| (total.saturating_sub(before) as f64 / rounds) as u64);
        self.requests
    }

    /// Requests in the last round, as [`Self::count_requests`] returned them.
    pub fn requests(&self) -> Option<u64> {
        self.requests
    }

    /// Makes this fraction of the connections that were busy in the last round close after their next response.
    pub fn shed(&self, hooks: &mut HttpHooks, fraction: f64) -> Result<(), bpf_loader::HookError> {
        let busy = self.sockets()?.iter().filter(|socket| socket.idle() <= ROUND).count();
        Ok(hooks.set(self.spec.address, self.listener((busy as f64 * fraction).ceil() as u32))?)
    }

    pub fn stats(&mut self, hooks: Option<&HttpHooks>, count_open: bool) -> InstanceStats {
        if count_open && self.open.is_none_or(|(_, at)| at.elapsed() > OPEN_COUNT_TTL) {
            self.open = self.sockets().ok().map(|sockets| (sockets.len() as u64, Instant::now()));
        }
        let rewritten = hooks.and_then(|hooks| hooks.counters(self.spec.address)).unwrap_or_default().moved;
        let open = self.open.map(|(open, _)| open).filter(|_| count_open);
        InstanceStats { requests: self.requests, open, moved: rewritten + self.resets }
    }

    /// Resets all connections, once, if the instance has turned critical and its service asks for that.
    pub fn reset_if_critical(&mut self) -> Result<(), InterfaceError> {
        if std::mem::take(&mut self.is_reset_due) { self.reset(&self.sockets()?) } else { Ok(()) }
    }

    /// Resets connections that have exceeded the maximum age. Each gets up to a tenth more, so that those of one pool
    /// do not all end at once.
    pub fn reset_old(&mut self) -> Result<(), InterfaceError> {
        let Some(age_max) = self.spec.policy.age_max.filter(|_| !self.spec.policy.is_http) else { return Ok(()) };
        let mut sockets = self.sockets()?;
        let now = Instant::now();
        let first_seen = |socket: &AcceptedSocket| *self.first_seen.get(&socket.cookie).unwrap_or(&now);
        self.first_seen = sockets.iter().map(|socket| (socket.cookie, first_seen(socket))).collect_map();
        let limit = |cookie: u64| age_max + age_max / 100 * (cookie % 11) as u32;
        sockets.retain(|socket| now - self.first_seen[&socket.cookie] >= limit(socket.cookie));
        self.reset(&sockets)
    }

    /// Resets the idle HTTP connections of a critical instance that hangs. It sends no response that could close them.
    pub fn reset_idle(&mut self, hooks: &HttpHooks) -> Result<(), InterfaceError> {
        if !self.spec.policy.is_http || self.spec.state != BackendState::Critical {
            return Ok(());
        }
        let mut sockets = self.sockets()?;
        sockets.retain(|socket| {
            let phase = hooks.connection(self.spec.address, socket.client).phase;
            phase == HttpPhase::Idle && socket.undelivered == 0 && socket.idle() >= HUNG_IDLE_MIN
        });
        self.reset(&sockets)
    }

    /// Resets connections that have had their last response, if requests were withheld. The client's FIN comes after
    /// those, so it never reaches the instance.
    pub fn reset_finished(&mut self, hooks: &HttpHooks) -> Result<(), InterfaceError> {
        let withheld = hooks.counters(self.spec.address).unwrap_or_default().withheld;
        if withheld == self.withheld_handled {
            return Ok(());
        }
        let mut finished = Vec::new();
        let mut are_some_left = false;
        for socket in self.sockets()? {
            let connection = hooks.connection(self.spec.address, socket.client);
            if !connection.is_closing || connection.phase == HttpPhase::InDoubt {
                continue;
            }
            if connection.phase == HttpPhase::Idle && socket.undelivered == 0 && socket.idle() >= LINGER {
                finished.push(socket);
            } else {
                are_some_left = true;
            }
        }
        // These already count as moved.
        bpf_loader::reset_sockets(&self.netns, &finished)?;
        if !are_some_left {
            self.withheld_handled = withheld;
        }
        Ok(())
    }

    /// Resets the idle HTTP connections of a draining instance. Returns whether the stop has to wait for others.
    pub fn drain(&mut self, hooks: &HttpHooks, grace: Duration) -> Result<bool, InterfaceError> {
        let timeout = self.spec.policy.drain_timeout;
        let is_draining = self.spec.policy.is_http && self.spec.state == BackendState::Draining;
        if !is_draining || self.state_since.elapsed() > timeout + timeout.max(grace) {
            return Ok(false);
        }
        let mut idle = Vec::new();
        let mut has_to_wait = false;
        for socket in bpf_loader::accepted_sockets(&self.netns, self.spec.address)? {
            let phase = hooks.connection(self.spec.address, socket.client).phase;
            let Some(is_answered) = is_answered(phase, &socket) else { continue };
            // The kernel still sends what the application has written, also after it has closed the connection.
            if !is_answered || socket.undelivered > 0 {
                has_to_wait = true;
            } else if socket.is_established && socket.idle() >= timeout {
                idle.push(socket);
            } else {
                has_to_wait |= socket.is_established;
            }
        }
        self.reset(&idle)?;
        Ok(has_to_wait)
    }

    /// Resets the load balancer's connections that may be waiting for a request, because their shortcut has closed.
    pub fn reset_idle_shortcuts(
        &mut self,
        hooks: &HttpHooks,
        balancers: &[ipnet::IpNet],
        idle_max: Duration,
    ) -> Result<(), InterfaceError> {
        let mut sockets = self.sockets()?;
        sockets.retain(|socket| {
            let connection = hooks.connection(self.spec.address, socket.client);
            let may_get_request = !connection.is_closing && is_answered(connection.phase, socket) == Some(true);
            super::shortcuts::is_of_balancer(socket, balancers)
                && may_get_request
                && socket.undelivered == 0
                && socket.idle() >= idle_max
        });
        self.reset(&sockets)
    }

    /// The established connections.
    fn sockets(&self) -> Result<Vec<AcceptedSocket>, InterfaceError> {
        let mut sockets = bpf_loader::accepted_sockets(&self.netns, self.spec.address)?;
        sockets.retain(|socket| socket.is_established);
        Ok(sockets)
    }

    fn reset(&mut self, sockets: &[AcceptedSocket]) -> Result<(), InterfaceError> {
        self.resets += bpf_loader::reset_sockets(&self.netns, sockets)?;
        Ok(())
    }
}

/// Whether the response to the last request has begun. `None` for a connection that no longer carries HTTP.
fn is_answered(phase: HttpPhase, socket: &AcceptedSocket) -> Option<bool> {
    match phase {
        HttpPhase::Upgraded => None,
        HttpPhase::Idle => Some(true),
        HttpPhase::Busy => Some(false),
        HttpPhase::InDoubt => Some(socket.last_sent <= socket.last_received),
    }
}
