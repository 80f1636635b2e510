//! The node's WireGuard device `mc<node>wg`, and the veth pair `mc<node>wg0` and `mc<node>wg1` that connects it with XDP.
//! None of them has addresses or routes: only the eBPF programs send packets there.

use crate::error::{Error, is_errno};
use crate::message::{self, ACK, DUMP, REQUEST};
use crate::node::{disable_ipv6, forward_from};
use crate::{Network, unless_exists};
use netlink_packet_core::{Emitable, NetlinkMessage, ParseableParametrized};
use netlink_packet_generic::ctrl::{GenlCtrl, GenlCtrlCmd, nlas::GenlCtrlAttrs};
use netlink_packet_generic::{GenlFamily, GenlHeader, GenlMessage};
use netlink_packet_wireguard::{
    self as wg, WireguardAllowedIpAttr as AllowedIp, WireguardAttribute as DeviceAttribute, WireguardCmd,
    WireguardMessage, WireguardPeerAttribute as PeerAttribute, WireguardPeerFlags,
};
use nix::errno::Errno;
use nix::libc::NETLINK_GENERIC;
use nix::net::if_::if_nametoindex;
use rtnetlink::{LinkUnspec, LinkVeth, LinkWireguard};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// `GENL_ID_CTRL`: the generic netlink family that knows the numbers of the others.
const CONTROLLER: u16 = 0x10;
/// Peers in one request. Their list is one attribute, which holds at most 64 KiB.
const PEERS_PER_REQUEST: usize = 128;
/// Keeps sessions up without traffic, so that a missing handshake always means a fault.
const KEEPALIVE_SECONDS: u16 = 25;

/// A private or public Curve25519 key.
pub type WireguardKey = [u8; 32];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WireguardLinks {
    pub device_ifindex: u32,
    /// The end of the veth pair that gets only a TC program.
    pub tc_end: String,
    pub tc_end_ifindex: u32,
    pub xdp_end_ifindex: u32,
}

/// The device as the kernel reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WireguardState {
    pub public_key: Option<WireguardKey>,
    pub peers: BTreeMap<WireguardKey, WireguardPeer>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WireguardPeer {
    /// The addresses that its packets may come from, and whose packets are sent to it.
    pub allowed: Vec<IpAddr>,
    pub last_handshake: Option<SystemTime>,
}

impl Network {
    /// Creates the device or updates an existing one, whose peers and sessions stay. Returns its public key.
    pub async fn create_wireguard(&self, private_key: WireguardKey, port: u16) -> Result<WireguardKey, Error> {
        let [device, ..] = self.wireguard_names();
        match unless_exists(self.handle.link().add(LinkWireguard::new(&device).build()).execute().await) {
            Err(error) if is_errno(&error, Errno::EOPNOTSUPP) => return Err(Error::NoWireguard),
            created => created.map_err(Error::netlink(format!("create the WireGuard device {device}")))?,
        }
        disable_ipv6(&device);
        let settings = vec![DeviceAttribute::PrivateKey(private_key), DeviceAttribute::ListenPort(port)];
        self.request("set the key of", WireguardCmd::SetDevice, settings)?;
        match self.handle.link().set(LinkUnspec::new_with_name(&device).up().build()).execute().await {
            Err(error) if is_errno(&error, Errno::EADDRINUSE) => return Err(Error::WireguardPortInUse(port)),
            set => set.map_err(Error::netlink(format!("set {device} up")))?,
        }
        let missing = || Error::Wireguard { action: "read the key of", device, source: io::ErrorKind::NotFound.into() };
        self.wireguard_state()?.public_key.ok_or_else(missing)
    }

    /// Creates the veth pair for an existing device, or completes it, and sets the MTUs of both.
    pub async fn create_wireguard_links(&self, veth_mtu: u32, device_mtu: u32) -> Result<WireguardLinks, Error> {
        let [device, tc_end, xdp_end] = self.wireguard_names();
        let created = self.handle.link().add(LinkVeth::new(&tc_end, &xdp_end).build()).execute().await;
        unless_exists(created).map_err(Error::netlink(format!("create veth {tc_end}")))?;
        disable_ipv6(&tc_end);
        disable_ipv6(&xdp_end);
        let xdp_end_ifindex = self.set_up_end(&xdp_end, veth_mtu).await?;
        let tc_end_ifindex = self.set_up_end(&tc_end, veth_mtu).await?;
        let resized = self.handle.link().set(LinkUnspec::new_with_name(&device).mtu(device_mtu).build());
        resized.execute().await.map_err(Error::netlink(format!("set the MTU of {device}")))?;
        forward_from(&device)?; // as on all our interfaces, or it would count as drift
        let device_ifindex = if_nametoindex(device.as_str()).map_err(|_| Error::NoInterface(device))?;
        Ok(WireguardLinks { device_ifindex, tc_end, tc_end_ifindex, xdp_end_ifindex })
    }

    /// Whether the interfaces are still those that were created.
    pub fn has_wireguard_links(&self, links: &WireguardLinks) -> bool {
        let expected = [links.device_ifindex, links.tc_end_ifindex, links.xdp_end_ifindex];
        let is_same = |(name, expected): (String, u32)| match if_nametoindex(name.as_str()) {
            Ok(found) => found == expected,
            Err(error) => error != Errno::ENODEV,
        };
        self.wireguard_names().into_iter().zip(expected).all(is_same)
    }

    /// Removes the device, the veth pair and the unreachable routes, as far as they exist.
    pub async fn remove_wireguard(&self) -> Result<(), Error> {
        self.set_unreachable_routes(&BTreeSet::new()).await?;
        self.remove_wireguard_links().await
    }

    /// Leaves the unreachable routes, which also serve other purposes.
    pub async fn remove_wireguard_links(&self) -> Result<(), Error> {
        let [device, tc_end, _] = self.wireguard_names();
        self.remove_link(&tc_end).await?;
        self.remove_link(&device).await
    }

    pub fn wireguard_state(&self) -> Result<WireguardState, Error> {
        Ok(WireguardState::of(self.request("read", WireguardCmd::GetDevice, Vec::new())?))
    }

    /// Adds or updates the peers that have an endpoint, and removes the others. A peer may use only its endpoint's
    /// address.
    pub fn change_wireguard_peers(&self, changes: &[(WireguardKey, Option<SocketAddrV4>)]) -> Result<(), Error> {
        for chunk in changes.chunks(PEERS_PER_REQUEST) {
            let peers = chunk.iter().map(|(key, endpoint)| peer_change(*key, *endpoint)).collect();
            self.request("change the peers of", WireguardCmd::SetDevice, vec![DeviceAttribute::Peers(peers)])?;
        }
        Ok(())
    }

    /// The device, and the TC end and the XDP end of the veth pair.
    pub(crate) fn wireguard_names(&self) -> [String; 3] {
        ["wg", "wg0", "wg1"].map(|suffix| format!("{}{suffix}", self.link_prefix()))
    }

    fn request(
        &self,
        action: &'static str,
        cmd: WireguardCmd,
        mut attributes: Vec<DeviceAttribute>,
    ) -> Result<Vec<WireguardMessage>, Error> {
        let [device, ..] = self.wireguard_names();
        attributes.insert(0, DeviceAttribute::IfName(device.clone()));
        let flags = if cmd == WireguardCmd::GetDevice { DUMP } else { ACK };
        family_id(WireguardMessage::family_name())
            .and_then(|family| exchange(family, flags, WireguardMessage { cmd, attributes }))
            .map_err(|source| Error::Wireguard { action, device, source })
    }
}

impl WireguardState {
    /// The kernel splits a long list of peers over several messages, also within a peer.
    fn of(messages: Vec<WireguardMessage>) -> Self {
        let mut state = Self::default();
        for attribute in messages.into_iter().flat_map(|message| message.attributes) {
            match attribute {
                DeviceAttribute::PublicKey(key) => state.public_key = Some(key),
                DeviceAttribute::Peers(peers) => {
                    for peer in peers {
                        state.add(peer.0);
                    }
                }
                _ => {}
            }
        }
        state
    }

    fn add(&mut self, attributes: Vec<PeerAttribute>) {
        let Some(key) = public_key(&attributes) else { return };
        let peer = self.peers.entry(key).or_default();
        for attribute in attributes {
            match attribute {
                PeerAttribute::AllowedIps(ranges) => {
                    for part in ranges.into_iter().flat_map(|range| range.0) {
                        if let AllowedIp::IpAddr(address) = part {
                            peer.allowed.push(address);
                        }
                    }
                }
                PeerAttribute::LastHandshake(time) if time.seconds > 0 => {
                    peer.last_handshake = UNIX_EPOCH.checked_add(Duration::from_secs(time.seconds.unsigned_abs()));
                }
                _ => {}
            }
        }
    }
}

fn public_key(peer: &[PeerAttribute]) -> Option<WireguardKey> {
    peer.iter().find_map(|attribute| match attribute {
        PeerAttribute::PublicKey(key) => Some(*key),
        _ => None,
    })
}

fn peer_change(key: WireguardKey, endpoint: Option<SocketAddrV4>) -> wg::WireguardPeer {
    let key = PeerAttribute::PublicKey(key);
    wg::WireguardPeer(match endpoint {
        Some(endpoint) => vec![
            key,
            PeerAttribute::Flags(WireguardPeerFlags::ReplaceAllowedIps),
            PeerAttribute::Endpoint(endpoint.into()),
            PeerAttribute::PersistentKeepalive(KEEPALIVE_SECONDS),
            PeerAttribute::AllowedIps(vec![host(*endpoint.ip())]),
        ],
        None => vec![key, PeerAttribute::Flags(WireguardPeerFlags::RemoveMe)],
    })
}

fn host(address: Ipv4Addr) -> wg::WireguardAllowedIp {
    let family = AllowedIp::Family(wg::WireguardAddressFamily::Ipv4);
    wg::WireguardAllowedIp(vec![family, AllowedIp::IpAddr(address.into()), AllowedIp::Cidr(32)])
}

fn family_id(name: &str) -> io::Result<u16> {
    let query = GenlCtrl { cmd: GenlCtrlCmd::GetFamily, nlas: vec![GenlCtrlAttrs::FamilyName(name.to_owned())] };
    let mut attributes = exchange(CONTROLLER, ACK, query)?.into_iter().flat_map(|reply| reply.nlas);
    let id = attributes.find_map(|attribute| if let GenlCtrlAttrs::FamilyId(id) = attribute { Some(id) } else { None });
    id.ok_or_else(|| io::ErrorKind::NotFound.into())
}

/// Sends a generic netlink request, and returns the replies.
fn exchange<F>(family: u16, flags: u16, payload: F) -> io::Result<Vec<F>>
where
    F: GenlFamily + Emitable + ParseableParametrized<[u8], GenlHeader> + Debug,
{
    let mut request = GenlMessage::from_payload(payload);
    request.set_resolved_family_id(family);
    let mut request = NetlinkMessage::from(request);
    request.header.flags = REQUEST | flags;
    request.finalize();
    let mut bytes = vec![0; request.buffer_len()];
    request.serialize(&mut bytes);
    let parse = |payload: &[u8]| Some(GenlMessage::<F>::parse_with_param(payload, family));
    let replies = message::dump(NETLINK_GENERIC, &bytes, family, parse)?;
    replies.into_iter().map(|reply| reply.map(|reply| reply.payload).map_err(io::Error::other)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_reports_the_number_of_a_family() {
        assert_eq!(family_id("nlctrl").expect("every kernel has it"), CONTROLLER);
    }

    #[test]
    fn a_peer_that_spans_two_messages_is_joined() {
        let message = |more| WireguardMessage {
            cmd: WireguardCmd::GetDevice,
            attributes: vec![DeviceAttribute::Peers(vec![wg::WireguardPeer(vec![
                PeerAttribute::PublicKey([1; 32]),
                more,
            ])])],
        };
        let address = Ipv4Addr::new(10, 0, 0, 2);
        let handshake = PeerAttribute::LastHandshake(wg::WireguardTimeSpec { seconds: 7, nano_seconds: 0 });
        let state =
            WireguardState::of(vec![message(handshake), message(PeerAttribute::AllowedIps(vec![host(address)]))]);
        let last_handshake = Some(UNIX_EPOCH + Duration::from_secs(7));
        assert_eq!(state.peers, [([1; 32], WireguardPeer { allowed: vec![address.into()], last_handshake })].into());
    }
}
