//! Checks that this node reaches the tunnel listeners of the other nodes. A firewall may let the overlay pass and still
//! drop tunnels, so the servers wait for this proof before any caller uses one.
//!
//! All nodes are probed at each step of a rollout. Afterwards a few at a time are, to notice a later rule.

use bpf_loader::MeshSockets;
use dataplane::sites::View;
use futures::stream::{self, StreamExt};
use model::mesh::mtls::TUNNEL_LISTENER_PORT;
use model::{Index, Node, NodeId, overlay_address};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpSocket;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// It allows for one lost SYN.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1500);
const PROBES_AT_ONCE: usize = 128;
/// The first pause before a failed probe is repeated. Later ones are half as long as it has been failing.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(100);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(3);
/// At this interval, the nodes whose proof is oldest are probed again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
const RECHECKS_AT_ONCE: usize = 8;
/// A node is named only after this time, within which a new one opens its listener and a dead one is marked as down.
const GRACE: Duration = Duration::from_secs(10);
/// Further nodes are only counted.
const NAMED_MAX: usize = 3;

/// What the probes have found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Paths {
    /// The step of the rollout at which all nodes were reached; `None` while any is not.
    pub proven: Option<Index>,
    /// Which nodes are not reached, and the likely reason.
    pub problem: Option<String>,
}

#[derive(Default)]
struct Prober {
    step: Index,
    peers: BTreeMap<NodeId, Peer>,
}

struct Peer {
    name: String,
    listener: SocketAddr,
    state: State,
}

enum State {
    Unprobed,
    Reached { at: Instant },
    Failing { since: Instant, retry_at: Instant, error: io::Error },
}

/// Probes for as long as the agent runs.
pub(super) async fn run(
    node: watch::Receiver<Arc<Node>>,
    mut view: watch::Receiver<Option<View>>,
    pin_dir: PathBuf,
    paths: watch::Sender<Paths>,
) {
    let mut prober = Prober::default();
    let mut next_recheck = Instant::now();
    loop {
        let own = Arc::clone(&node.borrow());
        let current = view.borrow_and_update().clone().filter(|view| view.regional.mesh.policy.is_active());
        let Some(current) = current else {
            prober = Prober::default();
            paths.send_if_modified(|paths| std::mem::take(paths) != Paths::default());
            if view.changed().await.is_err() {
                return;
            }
            continue;
        };

        prober.follow(own.id, &current);
        let is_recheck_due = next_recheck <= Instant::now();
        if is_recheck_due {
            next_recheck = Instant::now() + RECHECK_INTERVAL;
        }
        prober.probe(&pin_dir, if is_recheck_due { RECHECKS_AT_ONCE } else { 0 }).await;
        let found = prober.paths(&own.name);
        if let Some(problem) = found.problem.as_ref().filter(|_| paths.borrow().problem.is_none()) {
            tracing::warn!("{problem}");
        }
        paths.send_if_modified(|paths| std::mem::replace(paths, found.clone()) != found);

        // The routing may change all the time, and each round looks at every node.
        sleep(RETRY_PAUSE_MIN).await;
        let due = prober.next_retry().map_or(next_recheck, |retry| retry.min(next_recheck));
        if let Ok(Err(_)) = tokio::time::timeout_at(due, view.changed()).await {
            return;
        }
    }
}

impl Prober {
    /// Keeps the nodes to which this one would open tunnels. Those of other networks are reached through gateways.
    fn follow(&mut self, own: NodeId, view: &View) {
        let policy = &view.regional.mesh.policy;
        let nodes = &view.regional.nodes;
        let is_new_step = std::mem::replace(&mut self.step, policy.index) != policy.index;
        let network = nodes.iter().find(|node| node.id == own).map(|node| node.network());
        let mut before = std::mem::take(&mut self.peers);
        for node in nodes.iter().filter(|node| node.id != own && Some(node.network()) == network) {
            let takes_tunnels = node.status.is_reachable() && policy.takes_tunnels(node.id);
            let Some(address) = overlay_address(&node.blocks).filter(|_| takes_tunnels) else { continue };
            let listener = SocketAddr::new(address, TUNNEL_LISTENER_PORT);
            let is_outdated = |peer: &Peer| is_new_step && matches!(peer.state, State::Reached { .. });
            let known = before.remove(&node.id).filter(|peer| peer.listener == listener && !is_outdated(peer));
            let peer = known.unwrap_or_else(|| Peer { name: node.name.clone(), listener, state: State::Unprobed });
            self.peers.insert(node.id, peer);
        }
    }

    /// Probes the nodes that are due, and this many of those that were reached longest ago.
    async fn probe(&mut self, pin_dir: &Path, rechecks: usize) {
        let now = Instant::now();
        let mut due = Vec::new();
        let mut reached = BTreeMap::new();
        for (id, peer) in &self.peers {
            match peer.state {
                State::Reached { at } if rechecks > 0 => drop(reached.insert((at, *id), peer.listener)),
                State::Reached { .. } => {}
                State::Failing { retry_at, .. } if retry_at > now => {}
                State::Unprobed | State::Failing { .. } => due.push((*id, peer.listener)),
            }
        }
        due.extend(reached.into_iter().take(rechecks).map(|((_, id), listener)| (id, listener)));
        if due.is_empty() {
            return;
        }

        // Without the socket hooks, nothing would redirect a probe either.
        let hooks = MeshSockets::open(pin_dir).ok();
        let hooks = hooks.as_ref();
        let probes = stream::iter(due).map(|(id, listener)| async move { (id, connect(listener, hooks).await) });
        let mut outcomes = probes.buffer_unordered(PROBES_AT_ONCE);
        while let Some((id, outcome)) = outcomes.next().await {
            if let Some(peer) = self.peers.get_mut(&id) {
                peer.record(outcome, Instant::now());
            }
        }
    }

    fn next_retry(&self) -> Option<Instant> {
        let retries = self.peers.values().filter_map(|peer| match peer.state {
            State::Failing { retry_at, .. } => Some(retry_at),
            State::Unprobed | State::Reached { .. } => None,
        });
        retries.min()
    }

    fn paths(&self, own_name: &str) -> Paths {
        let is_proven = self.peers.values().all(|peer| matches!(peer.state, State::Reached { .. }));
        let unreached = self.peers.values().filter_map(|peer| match &peer.state {
            State::Failing { since, error, .. } if since.elapsed() >= GRACE => Some((peer, error)),
            _ => None,
        });
        Paths { proven: is_proven.then_some(self.step), problem: explain(own_name, &unreached.collect::<Vec<_>>()) }
    }
}

impl Peer {
    fn record(&mut self, outcome: io::Result<()>, now: Instant) {
        let since = match self.state {
            State::Failing { since, .. } => since,
            State::Unprobed | State::Reached { .. } => now,
        };
        let retry_at = now + ((now - since) / 2).clamp(RETRY_PAUSE_MIN, RETRY_PAUSE_MAX);
        self.state = match outcome {
            Ok(()) => State::Reached { at: now },
            Err(error) => State::Failing { since, retry_at, error },
        };
    }
}

/// Connects as the mesh proxy does, and closes the connection.
async fn connect(listener: SocketAddr, hooks: Option<&MeshSockets>) -> io::Result<()> {
    let socket = TcpSocket::new_v4()?;
    if let Some(hooks) = hooks {
        hooks.exempt(&socket, None)?;
    }
    let connected = timeout(PROBE_TIMEOUT, socket.connect(listener)).await;
    connected.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?.map(drop)
}

fn explain(own_name: &str, unreached: &[(&Peer, &io::Error)]) -> Option<String> {
    let (Peer { name, listener, .. }, error) = unreached.first()?;
    let others: Vec<&str> = unreached[1..].iter().take(NAMED_MAX).map(|(peer, _)| peer.name.as_str()).collect();
    let others = match unreached.len() - 1 - others.len() {
        _ if others.is_empty() => String::new(),
        0 => format!(", nor to {}", others.join(", ")),
        more => format!(", nor to {} and {more} more", others.join(", ")),
    };
    let ip = listener.ip();
    let port = listener.port();
    let cause = match error.kind() {
        io::ErrorKind::ConnectionRefused => {
            format!("the mesh proxy of {name} does not run, or its firewall rejects TCP port {port} to {ip}")
        }
        _ => format!(
            "the firewall of {name} probably denies TCP port {port} to {ip}, or UDP port {} is closed between the nodes",
            agent_core::datapath::TUNNEL_PORT
        ),
    };
    Some(format!("{own_name} cannot open tunnels to {name} ({error}){others}: {cause}"))
}
