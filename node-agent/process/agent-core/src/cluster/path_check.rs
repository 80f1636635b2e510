//! Sends the probes of [`PathSurvey`], and publishes the faults that they find as an attribute of the node. Lasting
//! damage on the node itself comes first, because it would also explain those.

use crate::cluster::{SessionStatus, probes};
use crate::datapath::{NAT_ADVICE, TUNNEL_PORT, WIREGUARD_META_KEY};
use crate::node::description::NodeDescription;
use crate::node::repairs::Repairs;
use liveness::{PACKET_BYTES_MIN, PathFault, PathSurvey};
use model::{Node, NodeId, NodeStatus, RoutedNode, RoutedNodes, RoutingSnapshot};
use ordered::CollectMap;
use rustix::net::sockopt::{Ipv4PathMtuDiscovery, set_ip_mtu_discover};
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

/// The pause between two rounds while no path is in doubt.
const PAUSE: Duration = Duration::from_secs(5);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// The length of the longest IPv4 packet.
const PACKET_BYTES_MAX: u32 = 65_535;

/// Runs for as long as the agent does.
pub async fn run(
    description: Arc<NodeDescription>,
    routing: watch::Receiver<Option<RoutingSnapshot>>,
    status: watch::Receiver<SessionStatus>,
    repairs: Repairs,
) {
    let own = description.node();
    let mut check = match open_socket(own.address).await {
        Ok(socket) => PathCheck { socket, survey: PathSurvey::default(), peers: BTreeMap::new(), last_nonce: 0 },
        Err(error) => return tracing::warn!(%error, "failed to open a socket; paths to other nodes are not checked"),
    };
    let mut nodes = RoutedNodes::default();
    let mut published = None;
    loop {
        if !check.survey.is_searching() {
            sleep(PAUSE).await;
        }
        // Without a session, the routing may call nodes ready that have long gone.
        let is_connected = status.borrow().connected_to.is_some();
        let current = routing.borrow().as_ref().filter(|_| is_connected).map(|routing| routing.nodes.clone());
        let current = current.unwrap_or_default();
        if current != nodes {
            nodes = current;
            check.set_nodes(own.id, &nodes);
        }
        check.round().await;
        repairs.set_blocked_peers(check.survey.blocked_peers());

        // A new attribute starts a new session, which must not count as a loss of the servers and clear it again.
        let damage = repairs.traffic_problem().map(|problem| format!("on {}, {problem}", own.name));
        let seen_from = status.borrow().seen_from;
        let problem = damage.or_else(|| check.problem(&own.name, seen_from));
        if is_connected && problem != published {
            match &problem {
                Some(problem) => tracing::warn!("{problem}"),
                None => tracing::info!("the node's network works again"),
            }
            description.set_attribute(Node::NETWORK_PROBLEM_ATTRIBUTE, problem.clone());
            published = problem;
        }
    }
}

fn is_local(address: IpAddr) -> bool {
    std::net::UdpSocket::bind((address, 0)).is_ok()
}

async fn open_socket(address: IpAddr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((address, 0)).await?;
    // Neither fragment a probe, nor believe an earlier ICMP error about the path.
    set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::PROBE)?;
    Ok(socket)
}

struct PathCheck {
    socket: UdpSocket,
    survey: PathSurvey,
    peers: BTreeMap<NodeId, Arc<RoutedNode>>,
    last_nonce: u64,
}

impl PathCheck {
    /// Chooses the nodes to which this one has a tunnel. WireGuard reports its own paths.
    fn set_nodes(&mut self, own_id: NodeId, nodes: &RoutedNodes) {
        let has_tunnel = |node: &&Arc<RoutedNode>| node.has_data_path() && !node.meta.contains_key(WIREGUARD_META_KEY);
        let mut sizes = BTreeMap::new();
        self.peers.clear();
        if let Some(own) = nodes.iter().filter(has_tunnel).find(|node| node.id == own_id)
            && let Some(own_mtu) = own.mtu
        {
            // A small MTU may also have broken the peer's session, so it need not be ready.
            let is_peer = |node: &&Arc<RoutedNode>| node.id != own_id && node.network() == own.network();
            for peer in nodes.iter().filter(has_tunnel).filter(is_peer) {
                let mtu = peer.mtu.unwrap_or(own_mtu).min(own_mtu).get();
                sizes.insert(peer.id, mtu.clamp(PACKET_BYTES_MIN, PACKET_BYTES_MAX));
                self.peers.insert(peer.id, Arc::clone(peer));
            }
        }
        self.survey.set_peers(sizes);
    }

    /// Sends one round of probes, and records the answers.
    async fn round(&mut self) {
        let round = self.survey.next_round();
        let mut largest: BTreeMap<NodeId, Option<u32>> = round.keys().map(|peer| (*peer, None)).collect_map();
        let mut pending = BTreeMap::new();
        for (peer, sizes) in round {
            let address = self.peers[&peer].address;
            for size in sizes {
                self.last_nonce += 1;
                pending.insert(self.last_nonce, (peer, size));
                let mut datagram = probes::datagram(self.last_nonce).to_vec();
                datagram.resize(datagram.len() + (size - PACKET_BYTES_MIN) as usize, 0);
                // A failed send counts as an unanswered probe.
                let _ = self.socket.send_to(&datagram, (address, TUNNEL_PORT)).await;
            }
        }

        // The buffer cuts off the padding.
        let mut answer = [0; probes::PROBE_BYTES];
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        while !pending.is_empty()
            && let Ok(received) = timeout_at(deadline, self.socket.recv(&mut answer)).await
        {
            let nonce = received.ok().and_then(|length| probes::parse_answer(&answer[..length]));
            if let Some((peer, size)) = nonce.and_then(|nonce| pending.remove(&nonce)) {
                largest.entry(peer).and_modify(|largest| *largest = (*largest).max(Some(size)));
            }
        }
        for (peer, size) in largest {
            // The silence of a node that is not ready says nothing about the path.
            if size.is_none() && self.peers[&peer].status != NodeStatus::Ready {
                self.survey.clear(peer);
            } else {
                self.survey.record(peer, size);
            }
        }
    }

    /// One line for the operator, or `None` if all paths work.
    fn problem(&self, own_name: &str, seen_from: Option<IpAddr>) -> Option<String> {
        let describe = |(peer, fault): (NodeId, PathFault)| {
            let between = format!("between `{own_name}` and `{}`", self.peers[&peer].name);
            match fault {
                PathFault::Blocked => match seen_from.filter(|address| !is_local(*address)) {
                    Some(translated) => format!(
                        "nothing passes at UDP port {TUNNEL_PORT} {between}, and `{own_name}` is behind NAT: the servers \
                         see it at {translated}; {NAT_ADVICE}"
                    ),
                    None => format!(
                        "nothing passes at UDP port {TUNNEL_PORT} {between}; allow that port in both directions, or use \
                         gateways if NAT lies between them"
                    ),
                },
                PathFault::SmallerMtu { passes, expected } => format!(
                    "only packets of up to {passes} bytes pass {between}, whose MTU is {expected}; raise the MTU of \
                     the network between them, or lower that of their uplinks"
                ),
            }
        };
        let faults: Vec<String> = self.survey.faults().map(describe).collect();
        (!faults.is_empty()).then(|| faults.join(". "))
    }
}
