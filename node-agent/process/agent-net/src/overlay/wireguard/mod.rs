//! Encrypts the tunnels to other nodes, if the configuration asks for it: keeps the node's key, and gives its WireGuard
//! device a peer for each node that has announced one. Reports the nodes that no packet reaches.

mod key;
mod peers;

use crate::problem::Problem;
use crate::stack::OWN_NETNS;
use agent_core::datapath::{NetError, WIREGUARD_PORT};
use bpf_loader::WireguardInterfaces;
use model::{NodeId, RoutedNode};
use netlink::{Network, WireguardLinks};
use peers::Peers;
use std::path::Path;
use std::time::SystemTime;

/// What WireGuard adds to a packet: headers of IPv4 and UDP, its own, and the authentication tag.
pub const OVERHEAD: u16 = 20 + 8 + 16 + 16;

/// Creates the node's device or adopts it, with the key in `data_dir` or a new one. Returns the public key.
pub async fn create_device(node_id: NodeId, data_dir: &Path) -> Result<String, NetError> {
    let private_key = key::load_or_create(data_dir)?;
    Ok(key::encode(&Network::open(node_id)?.create_wireguard(private_key, WIREGUARD_PORT).await?))
}

/// The default is a node without WireGuard.
#[derive(Debug, Default)]
pub struct Wireguard {
    links: Option<WireguardLinks>,
    /// `None` before the first routing: until then the device keeps an earlier agent's peers.
    peers: Option<Peers>,
    mismatch: Problem,
    conflict: Problem,
    silence: Problem,
    failure: Problem,
}

impl Wireguard {
    /// Prepares the existing device for the programs.
    pub async fn connect(network: &Network, uplink_mtu: u32) -> Result<Self, NetError> {
        let links = create_links(network, uplink_mtu).await?;
        // Frames that XDP sends into a veth are received through its peer's NAPI, which needs GRO.
        bpf_loader::set_gro(Path::new(OWN_NETNS), &links.tc_end, true)?;
        Ok(Self { links: Some(links), ..Self::default() })
    }

    pub fn interfaces(&self) -> Option<WireguardInterfaces> {
        let links = self.links.as_ref()?;
        let device = links.device_ifindex;
        let tc_end = links.tc_end_ifindex;
        let xdp_end = links.xdp_end_ifindex;
        Some(WireguardInterfaces { device, tc_end, xdp_end })
    }

    pub fn expected(&self, network: &Network, uplink_mtu: u32) -> Vec<netlink::Expected> {
        let device_mtu = uplink_mtu.saturating_sub(OVERHEAD.into());
        self.links
            .as_ref()
            .map(|links| network.expected_wireguard_links(links, uplink_mtu, device_mtu))
            .unwrap_or_default()
    }

    pub async fn update_mtu(&self, network: &Network, uplink_mtu: u32) -> Result<(), netlink::Error> {
        if self.links.is_some() {
            create_links(network, uplink_mtu).await?;
        }
        Ok(())
    }

    /// Follows the list of the other nodes that are reachable.
    pub fn set_nodes<'a>(&mut self, network: &Network, nodes: impl Iterator<Item = &'a RoutedNode>) {
        let is_enabled = self.links.is_some();
        let (alike, others): (Vec<_>, Vec<_>) = nodes.partition(|node| peers::has_wireguard(node) == is_enabled);
        let (here, there) = if is_enabled { ("enabled", "disabled") } else { ("disabled", "enabled") };
        self.mismatch.set(list(others.iter().map(|node| node.name.as_str())).map(|nodes| {
            format!(
                "client.wireguard is {here} here but {there} on {nodes}, so overlay traffic to and from there is \
                 dropped; give all nodes the same setting"
            )
        }));
        if is_enabled {
            let (peers, left_out) = Peers::of(alike, self.peers.as_ref(), SystemTime::now());
            self.conflict.set(list(left_out.into_iter()).map(|nodes| {
                format!(
                    "WireGuard has no peer for {nodes}: the key is invalid, or another node has the same key or \
                     address; delete wireguard.key in the data directory there, and restart that agent"
                )
            }));
            self.peers = Some(peers);
            self.sync_peers(network);
        }
    }

    /// Whether [`Self::set_nodes`] is due when this node changes.
    pub fn depends_on(&self, node: &RoutedNode) -> bool {
        self.links.is_some() || peers::has_wireguard(node)
    }

    /// Repairs the peers and checks their sessions. Fails if an interface is gone, whose index the programs hold.
    pub fn check(&mut self, network: &Network) -> Result<(), NetError> {
        if self.links.as_ref().is_some_and(|links| !network.has_wireguard_links(links)) {
            return Err(NetError::WireguardRemoved);
        }
        self.sync_peers(network);
        Ok(())
    }

    /// Messages for the operator.
    pub fn notices(&self) -> impl Iterator<Item = String> {
        [&self.mismatch, &self.conflict, &self.silence, &self.failure].into_iter().filter_map(Problem::notice)
    }

    fn sync_peers(&mut self, network: &Network) {
        let Some(peers) = &self.peers else { return };
        let outcome = network.wireguard_state().and_then(|state| {
            self.silence.set(list(peers.without_session(&state, SystemTime::now())).map(|nodes| {
                format!(
                    "no WireGuard handshake with {nodes}, so overlay traffic to and from there is dropped; open UDP \
                     port {WIREGUARD_PORT} between the nodes, also in their own firewalls"
                )
            }));
            network.change_wireguard_peers(&peers.changes(&state))
        });
        self.failure.record(outcome, "new nodes cannot be reached through WireGuard; will retry");
    }
}

async fn create_links(network: &Network, uplink_mtu: u32) -> Result<WireguardLinks, netlink::Error> {
    network.create_wireguard_links(uplink_mtu, uplink_mtu.saturating_sub(OVERHEAD.into())).await
}

/// The first few names; `None` if there are none.
fn list<'a>(mut names: impl Iterator<Item = &'a str>) -> Option<String> {
    const NAMED_MAX: usize = 5;
    let named = names.by_ref().take(NAMED_MAX).collect::<Vec<_>>().join(", ");
    match names.count() {
        0 => (!named.is_empty()).then_some(named),
        more => Some(format!("{named} and {more} more")),
    }
}
