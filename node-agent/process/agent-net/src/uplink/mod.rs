//! The interface that carries the node's address: tracks its MAC address, MTU and index, and keeps the
//! programs attached to it.

pub mod addresses;
pub mod limits;
pub mod mode;
pub mod offloads;
pub mod others;
pub(super) mod tuning;
mod tx_errors;

use super::problem::Problem;
use agent_core::datapath::{NetError, TUNNEL_OVERHEAD, node_mtu};
use bpf_loader::{Datapath, ReasonKind};
use netlink::{Network, Uplink};
use nomad_api::routes::RouteReport;
use offloads::{AttachedUplink, Offloads};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;
use tokio::time::Instant;
use tuning::Tuner;
use usertext::one_line;

/// The MTU to assume without an uplink: Ethernet's.
const MTU_DEFAULT: u32 = 1_500;
/// The length of the longest IPv4 packet.
const MTU_MAX: u32 = 65_535;
/// How long the uplink must have had another address in place of the node's own. A DHCP client may remove an address
/// for a moment, and set others before it is done.
const MOVE_SETTLE_TIME: Duration = Duration::from_secs(5);
/// From when on an address beside the node's own is an additional one. A replacement may come before the old one goes,
/// but not that long.
const SECONDARY_AFTER: Duration = Duration::from_secs(60);
/// Among the reasons for drops: frames that the driver failed to send for the XDP program.
const TX_ERRORS: &str = "xdp_tx_errors";

#[derive(Debug)]
pub struct UplinkConfig {
    /// `None` if the node has no uplink.
    pub name: Option<String>,
    /// The node's address, which the uplink must have.
    pub address: IpAddr,
    /// Whether `address` was taken from the uplink, so that a replacement of it is an error.
    pub follows_address: bool,
    /// Whether to change the uplink's settings to what its driver needs for native XDP.
    pub tune: bool,
    /// How much longer encryption makes a tunnelled packet.
    pub encryption_overhead: u16,
}

#[derive(Debug)]
pub struct WatchedUplink {
    config: UplinkConfig,
    /// As last seen; `None` if none is configured.
    current: Option<Uplink>,
    /// Why it cannot be used, if so: it is missing or lacks the node's address.
    unusable: Problem,
    address_change: AddressChange,
    /// The programs could not be attached to it, which has been reported.
    is_unattached: bool,
    offloads: Offloads,
    tuner: Tuner,
    /// The longest packet that a program may get, if that exceeds the uplink's MTU.
    other_mtu: u32,
    /// The smallest of those that have kernel ports.
    port_mtu: Option<u32>,
}

/// What has changed about an uplink besides its addresses.
#[derive(Clone, Copy, Debug)]
pub struct Change {
    pub mtu_changed: bool,
    /// Another interface has its name now.
    pub replaced: bool,
}

impl WatchedUplink {
    pub fn new(config: UplinkConfig, found: Option<Uplink>, network: &Network) -> Self {
        let address_change = AddressChange::new(found.as_ref().map_or(&[][..], |found| &found.addresses[..]));
        let offloads = Offloads::adopt(network);
        let tuner = Tuner::default();
        Self {
            config,
            current: found,
            unusable: Problem::default(),
            address_change,
            is_unattached: false,
            offloads,
            tuner,
            other_mtu: 0,
            port_mtu: None,
        }
    }

    /// Changes the settings to what the driver needs for native XDP, if the configuration asks for it. The next
    /// [`Self::refresh`] reports a new MTU.
    pub fn tune(&mut self) {
        if let Some(name) = self.config.name.as_deref().filter(|_| self.config.tune) {
            self.tuner.tune(name);
        }
    }

    pub fn get(&self) -> Option<&Uplink> {
        self.current.as_ref()
    }

    /// Also true if the node has no uplink.
    pub fn is_usable(&self) -> bool {
        self.unusable.is_clear() && !self.is_unattached
    }

    /// Why the interface is unusable.
    pub fn problem(&self) -> Option<String> {
        self.unusable.notice()
    }

    /// See [`node_mtu`].
    pub fn mtu(&self) -> u32 {
        node_mtu(self.interface_mtu(), self.port_mtu.into_iter())
    }

    fn interface_mtu(&self) -> u32 {
        self.current.as_ref().map_or(MTU_DEFAULT, |uplink| uplink.mtu)
    }

    /// The MTU of the overlay link, which takes the packets of any interface that have to be fragmented.
    pub fn link_mtu(&self) -> u32 {
        self.interface_mtu().max(self.other_mtu)
    }

    /// Returns whether [`Self::mtu`] or [`Self::link_mtu`] has changed.
    pub fn set_other_mtus(&mut self, others: &others::OtherInterfaces) -> bool {
        let before = (self.mtu(), self.link_mtu());
        self.port_mtu = others.with_ports().map(|interface| interface.mtu).min();
        self.other_mtu = others.all().map(|interface| interface.mtu).max().unwrap_or(0);
        // With br_netfilter and connection tracking, a bridge joins fragments before the programs see them.
        if others.has_bridge {
            self.other_mtu = MTU_MAX;
        }
        (self.mtu(), self.link_mtu()) != before
    }

    /// Largest packet that fits into the tunnel.
    pub fn path_mtu(&self) -> u32 {
        self.mtu().saturating_sub(TUNNEL_OVERHEAD + u32::from(self.encryption_overhead()))
    }

    pub fn encryption_overhead(&self) -> u16 {
        self.config.encryption_overhead
    }

    /// Reads the interface again, and returns what has changed. Nothing does while it is unusable. Fails if the node
    /// has moved to another address.
    pub async fn refresh(&mut self, network: &Network) -> Result<Option<Change>, NetError> {
        // First, so that allocations never get the MTU that a DHCP client has just set.
        self.tune();
        let (Some(before), Some(name)) = (&self.current, &self.config.name) else { return Ok(None) };
        let found = network.uplink(name).await;
        let addresses = found.as_ref().map_or(&[][..], |found| &found.addresses[..]);
        let moved = self.address_change.observe(Instant::now(), self.config.address, addresses);
        if let Some(to) = moved.filter(|_| self.config.follows_address) {
            return Err(NetError::AddressChanged { uplink: name.clone(), from: self.config.address, to });
        }
        let found =
            match found.map_err(NetError::from).and_then(|found| check_address(found, name, self.config.address)) {
                Ok(found) => found,
                Err(error) => {
                    self.unusable.record(
                        Err(error),
                        "the uplink is unusable, so no traffic from clients or other nodes reaches this node",
                    );
                    return Ok(None);
                }
            };
        self.unusable.set(None);
        if found == *before {
            return Ok(None);
        }
        let addresses = found.addresses.iter().map(IpAddr::to_string).collect::<Vec<_>>().join(", ");
        tracing::info!(name, ifindex = found.ifindex, mtu = found.mtu, addresses, "the uplink has changed");
        let change = Change { mtu_changed: found.mtu != before.mtu, replaced: found.ifindex != before.ifindex };
        self.current = Some(found);
        Ok(Some(change))
    }

    /// Attaches the programs to a new interface, logging a failure once.
    pub fn attach(&mut self, datapath: &mut Datapath) {
        let Some(name) = &self.config.name else { return };
        let outcome = datapath.reattach_uplink(name);
        if let Err(error) = &outcome
            && !self.is_unattached
        {
            tracing::error!(error = one_line(error), "failed to attach the programs to the new uplink; will retry");
        }
        self.is_unattached = outcome.is_err();
    }

    /// Attaches the programs if that has failed before.
    pub fn retry_attach(&mut self, datapath: &mut Datapath) {
        if self.is_unattached && self.unusable.is_clear() {
            self.attach(datapath);
        }
    }

    /// Sets the offloads of the uplink and the cards beneath it as its program needs them. Returns whether the list
    /// in the firewall table has changed.
    pub async fn sync_offloads(&mut self, network: &Network, datapath: &Datapath) -> bool {
        let served = |name| AttachedUplink::of(datapath.uplink_mode(), name, datapath.has_vlans());
        match self.config.name.as_deref().map(served) {
            // An earlier agent's program still runs there, and needs the offloads as they are.
            Some(None) => false,
            uplink => self.offloads.sync(network, uplink.flatten()).await,
        }
    }

    /// Adds the frames that the driver has failed to send to the report's drops, if it counts them.
    pub fn add_tx_errors(&self, report: &mut RouteReport) {
        let statistics = self.current.as_ref().and_then(|uplink| {
            let read = bpf_loader::netdev::nic::statistics(&uplink.name);
            read.inspect_err(|error| {
                tracing::debug!(error = one_line(error), "failed to read the uplink's driver statistics")
            })
            .ok()
        });
        if let Some(count) = statistics.as_deref().and_then(tx_errors::count) {
            report.drops.insert(TX_ERRORS.to_owned(), count);
            report
                .drop_kinds
                .insert(TX_ERRORS.to_owned(), super::report::routes::kind_name(ReasonKind::Dropped).to_owned());
        }
    }

    /// Messages for the operator.
    pub fn notices(&self) -> impl Iterator<Item = String> {
        let own = self.config.address;
        let left_out = move |uplink: &Uplink| addresses::notices(own, &uplink.addresses);
        let own = self.unusable.notice().into_iter().chain(self.offloads.notice()).chain(self.tuner.notice());
        own.chain(self.current.iter().flat_map(left_out))
    }
}

/// The configured interface, if there is one. It must carry the node's address.
pub async fn find(network: &Network, config: &UplinkConfig) -> Result<Option<Uplink>, NetError> {
    let Some(name) = &config.name else { return Ok(None) };
    check_address(network.uplink(name).await?, name, config.address).map(Some)
}

fn check_address(found: Uplink, name: &str, address: IpAddr) -> Result<Uplink, NetError> {
    if found.addresses.contains(&address) {
        Ok(found)
    } else {
        Err(NetError::AddressNotOnUplink { uplink: name.to_owned(), address })
    }
}

/// Recognizes that the uplink has another address in place of the node's own.
#[derive(Debug)]
struct AddressChange {
    /// Additional addresses: the uplink had them together with the node's own at the start, or for [`SECONDARY_AFTER`].
    /// They may move between nodes, and are no replacement.
    secondary: BTreeSet<IpAddr>,
    /// What it has together with the node's own now, and since when.
    coexisting: BTreeMap<IpAddr, Instant>,
    /// The replacement, and since when it has been there without the node's own.
    candidate: Option<(IpAddr, Instant)>,
}

impl AddressChange {
    /// `at_start`: the uplink's addresses when the agent starts.
    fn new(at_start: &[IpAddr]) -> Self {
        Self { secondary: at_start.iter().copied().collect(), coexisting: BTreeMap::new(), candidate: None }
    }

    /// Returns the new address once it is settled.
    fn observe(&mut self, now: Instant, own: IpAddr, addresses: &[IpAddr]) -> Option<IpAddr> {
        if addresses.contains(&own) {
            self.record_secondary(now, addresses);
            self.candidate = None;
            return None;
        }
        let is_new = |address: &&IpAddr| match address {
            // DHCP clients without an answer choose a link-local address.
            IpAddr::V4(ipv4) => !ipv4.is_link_local() && !self.secondary.contains(*address),
            IpAddr::V6(_) => false,
        };
        let new = addresses.iter().find(is_new);
        self.candidate = new.map(|new| self.candidate.filter(|(known, _)| known == new).unwrap_or((*new, now)));
        self.candidate.filter(|(_, since)| now.duration_since(*since) >= MOVE_SETTLE_TIME).map(|(address, _)| address)
    }

    fn record_secondary(&mut self, now: Instant, addresses: &[IpAddr]) {
        self.coexisting.retain(|address, _| addresses.contains(address));
        for address in addresses.iter().filter(|address| address.is_ipv4()) {
            let since = *self.coexisting.entry(*address).or_insert(now);
            if now.duration_since(since) >= SECONDARY_AFTER {
                self.secondary.insert(*address);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    const OWN: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 5));
    const FLOATING: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 100));
    const NEW: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 9));
    const OTHER: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 8));
    const LINK_LOCAL: IpAddr = IpAddr::V4(Ipv4Addr::new(169, 254, 0, 7));

    /// Where the node has moved to at the last of these samples, each with its second and the uplink's addresses then.
    fn moved(samples: &[(u64, &[IpAddr])]) -> Option<IpAddr> {
        let start = Instant::now();
        let mut moving = AddressChange::new(&[OWN, FLOATING]);
        samples
            .iter()
            .fold(None, |_, (second, addresses)| moving.observe(start + Duration::from_secs(*second), OWN, addresses))
    }

    #[test]
    fn a_node_has_moved_when_its_uplink_has_kept_a_new_address_in_place_of_its_own() {
        assert_eq!(moved(&[(0, &[]), (60, &[NEW]), (64, &[NEW])]), None);
        assert_eq!(moved(&[(0, &[]), (60, &[NEW]), (65, &[NEW])]), Some(NEW), "it came after the old one had gone");
        assert_eq!(moved(&[(0, &[OWN, NEW]), (59, &[OWN, NEW]), (60, &[NEW]), (65, &[NEW])]), Some(NEW), "or before");
        assert_eq!(moved(&[(0, &[OTHER]), (4, &[NEW]), (8, &[NEW])]), None, "another one again");
        assert_eq!(moved(&[(0, &[NEW]), (4, &[OWN]), (6, &[NEW]), (10, &[NEW])]), None, "its own was back");
    }

    #[test]
    fn additional_and_link_local_addresses_replace_none() {
        assert_eq!(moved(&[(0, &[FLOATING, LINK_LOCAL]), (90, &[FLOATING, LINK_LOCAL])]), None);
        let samples: [(u64, &[IpAddr]); 4] = [(0, &[OWN, NEW]), (60, &[OWN, NEW]), (61, &[NEW]), (90, &[NEW])];
        assert_eq!(moved(&samples), None, "it was there for a minute beside the node's own");
    }
}
