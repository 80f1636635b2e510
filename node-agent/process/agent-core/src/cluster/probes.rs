//! Probes other nodes to find out which ones are reachable.
//!
//! In each round a probe is sent to the tunnel port of every target. The target's kernel program
//! answers it, whether or not an agent is running there.
//!
//! A node whose program has never answered (none is attached, or it is an older one) is probed by TCP
//! as well: the connection being refused proves that the machine is reachable, but nothing about the
//! program. Once the program has answered, only its answers count.

use super::LinkGaps;
use crate::datapath::TUNNEL_PORT;
use liveness::{Prober, Report, Ring};
use model::{NodeId, RoutedNodes, RoutingSnapshot};
use ordered::CollectMap;
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

/// Time between probes. Three missed answers plus spreading the news must fit into two seconds.
const INTERVAL: Duration = Duration::from_millis(350);
pub const PROBE_BYTES: usize = 20;
/// A Geneve header with one option of twelve bytes in our tunnel's option class. The option's type
/// distinguishes probes from answers.
const PROBE: [u8; 12] = [3, 0, 0x65, 0x58, 0, 0, 0, 0, 0xff, 0x4d, 4, 2];
const ANSWER_TYPE: u8 = 5;

/// Starts probing the nodes that the routing assigns to this one. The report is updated only when its
/// content changes.
pub fn start(
    own: NodeId,
    address: IpAddr,
    routing: watch::Receiver<Option<RoutingSnapshot>>,
    link_gaps: LinkGaps,
    seed: u64,
) -> watch::Receiver<Report> {
    let (publish, report) = watch::channel(Report::default());
    tokio::spawn(async move {
        match UdpSocket::bind(SocketAddr::new(address, 0)).await {
            Ok(socket) => ProbeLoop::new(own, socket, routing, publish, link_gaps, seed).run().await,
            Err(error) => {
                tracing::error!(%address, %error, "failed to bind the probe socket; this node will not probe its peers")
            }
        }
    });
    report
}

struct ProbeLoop {
    own: NodeId,
    socket: UdpSocket,
    routing: watch::Receiver<Option<RoutingSnapshot>>,
    publish: watch::Sender<Report>,
    link_gaps: LinkGaps,
    prober: Prober,
    started: Instant,
    /// The node list from which the targets were chosen.
    nodes: RoutedNodes,
    targets: BTreeMap<NodeId, IpAddr>,
    /// Nodes whose kernel program has answered a probe.
    xdp_responders: BTreeSet<IpAddr>,
    /// Nonces of this round's probes, with the probed address.
    expected: BTreeMap<u64, IpAddr>,
    tcp_answers: (mpsc::Sender<u64>, mpsc::Receiver<u64>),
}

impl ProbeLoop {
    fn new(
        own: NodeId,
        socket: UdpSocket,
        routing: watch::Receiver<Option<RoutingSnapshot>>,
        publish: watch::Sender<Report>,
        link_gaps: LinkGaps,
        seed: u64,
    ) -> Self {
        let prober = Prober::new(INTERVAL, seed);
        let (nodes, targets, programs, expected) = Default::default();
        let tcp_answers = mpsc::channel(2 * liveness::PROBERS);
        Self {
            own,
            socket,
            routing,
            publish,
            link_gaps,
            prober,
            started: Instant::now(),
            nodes,
            targets,
            xdp_responders: programs,
            expected,
            tcp_answers,
        }
    }

    async fn run(mut self) {
        let mut rounds = interval(INTERVAL);
        rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut datagram = [0; PROBE_BYTES + 1];
        let mut link_gaps = self.link_gaps.subscribe();
        loop {
            tokio::select! {
                _ = rounds.tick() => self.next_round().await,
                Ok(()) = link_gaps.changed() => self.publish_report(),
                changed = self.routing.changed() => match changed {
                    Ok(()) => self.choose_targets(),
                    Err(_) => return,
                },
                received = self.socket.recv_from(&mut datagram) => {
                    if let Ok((length, from)) = received {
                        self.on_datagram(&datagram[..length], from);
                    }
                }
                Some(nonce) = self.tcp_answers.1.recv() => self.prober.on_answer(nonce),
            }
        }
    }

    fn choose_targets(&mut self) {
        let nodes = self.routing.borrow_and_update().as_ref().map(|routing| routing.nodes.clone());
        let Some(nodes) = nodes.filter(|nodes| *nodes != self.nodes) else { return };
        let addresses: BTreeMap<NodeId, IpAddr> = nodes.iter().map(|node| (node.id, node.address)).collect_map();
        let network = nodes.iter().find(|node| node.id == self.own).map(|own| own.network());
        let members = nodes.iter().filter(|node| node.has_data_path() && Some(node.network()) == network);
        let targets = Ring::new(members.map(|node| (node.id, node.status))).targets(self.own);
        self.nodes = nodes;
        self.targets = targets.into_iter().filter_map(|id| Some((id, *addresses.get(&id)?))).collect_map();
        let ids: Vec<NodeId> = self.targets.keys().copied().collect();
        self.prober.set_targets(&ids);
    }

    async fn next_round(&mut self) {
        let probes = self.prober.round(self.started.elapsed());
        self.publish_report();
        self.expected.clear();
        for probe in probes {
            let Some(address) = self.targets.get(&probe.target).copied() else { continue };
            self.expected.insert(probe.nonce, address);
            // A failed send counts as an unanswered probe.
            let _ = self.socket.send_to(&datagram(probe.nonce), SocketAddr::new(address, TUNNEL_PORT)).await;
            if !self.xdp_responders.contains(&address) {
                probe_by_tcp(address, probe.nonce, self.tcp_answers.0.clone());
            }
        }
    }

    fn on_datagram(&mut self, bytes: &[u8], from: SocketAddr) {
        let Some(nonce) = parse_answer(bytes) else { return };
        if from.port() == TUNNEL_PORT && self.expected.get(&nonce) == Some(&from.ip()) {
            self.xdp_responders.insert(from.ip());
            self.prober.on_answer(nonce);
        }
    }

    fn publish_report(&self) {
        let report = Report { expects_link_gap: self.link_gaps.is_expected(), ..self.prober.report() };
        self.publish.send_if_modified(|published| {
            let changed = *published != report;
            *published = report;
            changed
        });
    }
}

pub fn datagram(nonce: u64) -> [u8; PROBE_BYTES] {
    let mut bytes = [0; PROBE_BYTES];
    bytes[..PROBE.len()].copy_from_slice(&PROBE);
    bytes[PROBE.len()..].copy_from_slice(&nonce.to_be_bytes());
    bytes
}

/// The nonce, if the datagram is an answer.
pub fn parse_answer(bytes: &[u8]) -> Option<u64> {
    let (header, nonce) = bytes.split_at_checked(PROBE.len())?;
    let mut expected = PROBE;
    expected[10] = ANSWER_TYPE;
    (header == expected).then_some(())?;
    nonce.try_into().ok().map(u64::from_be_bytes)
}

/// Probes by TCP. Nothing listens on the tunnel port, so the kernel refuses the connection, and that
/// counts as an answer.
fn probe_by_tcp(address: IpAddr, nonce: u64, answered: mpsc::Sender<u64>) {
    tokio::spawn(async move {
        let refused = match timeout(INTERVAL, TcpStream::connect(SocketAddr::new(address, TUNNEL_PORT))).await {
            Ok(Ok(_)) => true,
            Ok(Err(error)) => error.kind() == ErrorKind::ConnectionRefused,
            Err(_) => false,
        };
        if refused {
            let _ = answered.send(nonce).await;
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_is_the_probe_with_another_type() {
        let mut bytes = datagram(0x0102_0304_0506_0708);
        assert_eq!(parse_answer(&bytes), None, "a probe is no answer");
        bytes[10] = ANSWER_TYPE;
        assert_eq!(parse_answer(&bytes), Some(0x0102_0304_0506_0708));
        assert_eq!(parse_answer(&bytes[..19]), None);
        assert_eq!(parse_answer(&[&bytes[..], &[0]].concat()), None);
        assert_eq!(parse_answer(&[]), None);
    }
}
