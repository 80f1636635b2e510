//! Attaches the programs for arriving packets to the uplink, in native XDP or at TC ingress, and to the machine's other
//! interfaces.
//!
//! A change of mode attaches the new program before it detaches the old one, so that the network stack never sees a
//! service's packet and resets its connection. In between, TC gets only what XDP has left to the stack.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::IpAddr,
    os::{fd::AsFd, unix::fs::symlink},
    path::Path,
};

use abi::{Ip6, maps, programs as name};
use aya::{
    maps::HashMap,
    programs::{ProgramError, SchedClassifier, TcAttachType, Xdp, XdpMode, tc::SchedClassifierLink},
};
use nix::net::if_::if_nametoindex;

use super::{
    Datapath,
    attach::attach_xdp,
    clsact::{self, Hook},
    pins::{self, Pins},
    program,
    tc_link::{self, Position},
};
use crate::{
    KernelError, PreflightError,
    error::{self, on_map},
    loading,
    netdev::{
        nic::{self, LinkType},
        rtnetlink,
    },
};

/// Older releases would take a filter among the links for that of an allocation's veth.
pub(crate) const DIRECTORY: &str = "interfaces";
/// At ingress ahead of all other programs, where XDP would be. At egress behind those that follow HTTP.
const PRIORITIES: [u16; 2] = [clsact::PRIORITY - 4, clsact::PRIORITY + 2];
/// An MTU that every driver accepts for XDP.
const MTU_USUAL: u32 = 1_500;

/// Where the packets that arrive at the uplink are handled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum UplinkMode {
    /// By XDP in the driver, before the kernel allocates a packet buffer.
    #[default]
    Native,
    /// At TC ingress, after GRO.
    Tc,
    /// There is no uplink, or an earlier agent's programs still serve it.
    Absent,
}

/// How to attach to the machine's interfaces. Those that do not exist are skipped.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Interfaces {
    /// If the driver refuses native XDP, TC is used.
    pub mode: UplinkMode,
    /// Further interfaces with kernel ports, and their addresses. They need TC mode. Whether there are any must not change
    /// after [`Datapath::attach`].
    pub with_ports: BTreeMap<String, BTreeSet<IpAddr>>,
    /// Other interfaces to which the routes may lead the replies of the node's own backends.
    pub with_replies: BTreeSet<String>,
    /// The addresses of all interfaces, by which the programs recognise the machine as a client of its own backends.
    pub own_addresses: BTreeSet<IpAddr>,
}

impl Datapath {
    pub fn uplink_mode(&self) -> UplinkMode {
        self.mode
    }

    /// Why the driver has refused native XDP, if it has since the last call.
    pub fn take_refusal(&mut self) -> Option<String> {
        self.refusal.take()
    }

    /// Changes the mode and the other interfaces. Connections go on.
    pub fn set_interfaces(&mut self, interfaces: Interfaces) -> Result<(), KernelError> {
        self.config.interfaces = interfaces;
        match self.config.uplink.clone() {
            Some(uplink) if !self.is_migrating => self.attach_interfaces(&uplink),
            _ => Ok(()),
        }
    }

    /// Changes only [`Interfaces::own_addresses`].
    pub fn set_own_addresses(&mut self, addresses: BTreeSet<IpAddr>) -> Result<(), KernelError> {
        self.config.interfaces.own_addresses = addresses;
        self.write_own_addresses()
    }

    /// Keeps the result of a test of native XDP for the next agent: see [`crate::recorded_verdict`].
    pub fn record_verdict(&self, settings: &str, verdict: Option<&str>) -> Result<(), KernelError> {
        self.pins.record_verdict(settings, verdict)
    }

    pub(super) fn attach_interfaces(&mut self, uplink: &str) -> Result<(), KernelError> {
        let ifindex = if_nametoindex(uplink).map_err(|_| PreflightError::NoInterface(uplink.to_owned()))?;
        self.write_own_addresses()?;

        let mut hooks = Vec::new();
        if self.config.interfaces.mode == UplinkMode::Native && self.attach_native(uplink, ifindex)? {
            self.mode = UplinkMode::Native;
        } else {
            hooks.extend(self.attach_at(uplink, TcAttachType::Ingress)?);
            self.detach_native(uplink)?;
            self.config.interfaces.mode = UplinkMode::Tc;
            self.mode = UplinkMode::Tc;
        }

        // Replies must be translated before the first request is.
        let Interfaces { with_ports, with_replies, .. } = self.config.interfaces.clone();
        for interface in with_ports.keys().chain(&with_replies) {
            hooks.extend(self.attach_at(interface, TcAttachType::Egress)?);
        }
        for interface in with_ports.keys() {
            hooks.extend(self.attach_at(interface, TcAttachType::Ingress)?);
        }
        detach_others(&self.pins, &self.config.node_id, &hooks)
    }

    /// Returns `false` if the driver refuses.
    fn attach_native(&mut self, uplink: &str, ifindex: u32) -> Result<bool, KernelError> {
        self.load_mode(UplinkMode::Native)?;
        let pin = self.pins.link(pins::XDP_NATIVE);
        let program: &mut Xdp = program(&mut self.object, name::XDP_UPLINK)?;
        let fd = program.fd().and_then(|fd| Ok(fd.try_clone()?)).map_err(|e| error::load(name::XDP_UPLINK, e))?;
        let refusal = match pins::replace_at(&pin, ifindex, &fd) {
            Ok(true) => return Ok(true),
            Ok(false) => match attach_xdp(program, ifindex, uplink, XdpMode::Driver) {
                Ok(link) => return pins::pin(link, &pin).map(|()| true),
                // The program that is there may be another node's, or may take our packets.
                Err(occupied) if nic::xdp_mode(uplink)?.is_some() => return Err(occupied),
                Err(error) => {
                    rtnetlink::native_xdp_error(ifindex, fd.as_fd()).unwrap_or_else(|| usertext::one_line(&error))
                }
            },
            Err(KernelError::Replace { source, .. }) => source.to_string(),
            Err(error) => return Err(error),
        };
        self.refusal = Some(refusal);
        Ok(false)
    }

    fn detach_native(&self, uplink: &str) -> Result<(), KernelError> {
        let pin = self.pins.link(pins::XDP_NATIVE);
        if !pin.exists() {
            return Ok(());
        }
        // Before Linux 6.3, virtio_net lets the MTU be raised beyond its limit for XDP, and then refuses to let go of the
        // program (`virtnet_xdp_set`).
        let may_refuse = |card: &nic::Nic| card.driver == "virtio_net" && !card.multi_buffer && card.mtu > MTU_USUAL;
        let Some(card) = nic::read(uplink).ok().filter(may_refuse) else { return pins::detach(&pin) };
        nic::set_mtu(uplink, MTU_USUAL)?;
        let detached = pins::detach(&pin);
        nic::set_mtu(uplink, card.mtu)?;
        detached
    }

    /// Attaches or replaces the TC program for this kind of interface. Returns `None` if there is no such interface.
    fn attach_at(&mut self, interface: &str, direction: TcAttachType) -> Result<Option<Hook>, KernelError> {
        let Ok(ifindex) = if_nametoindex(interface) else { return Ok(None) };
        let name = match (nic::link_type(interface)?, direction) {
            (LinkType::Unsupported, _) => return Ok(None),
            (LinkType::Ethernet, TcAttachType::Ingress) => name::TC_INGRESS,
            (LinkType::Layer3, TcAttachType::Ingress) => name::TC_L3_INGRESS,
            (LinkType::Ethernet, _) => name::TC_EGRESS,
            (LinkType::Layer3, _) => name::TC_L3_EGRESS,
        };
        let hook = Hook { ifindex, direction };
        let directory = self.pins.directory(DIRECTORY);
        let pin = directory.join(hook.pin());
        if direction == TcAttachType::Ingress {
            self.load_mode(UplinkMode::Tc)?;
            if !pin.exists() && ingress_program(ifindex).is_some() {
                let source = io::Error::other("another node's program is attached there");
                return Err(error::attach(name, interface, ProgramError::IOError(source)));
            }
        }

        // A filter has no link to pin, so a symbolic link records it.
        let filter_handle = tc_link::filter_handle(&self.config);
        fs::create_dir_all(&directory).map_err(|source| KernelError::Path { path: directory, source })?;
        if filter_handle.is_some() && !pin.is_symlink() {
            symlink(name, &pin).map_err(|source| KernelError::Path { path: pin.clone(), source })?;
        }
        let program = loading::program(&mut self.object, name)?;
        tc_link::attach(program, name, ifindex, position(direction), &pin, filter_handle)?;
        Ok(Some(hook))
    }

    /// Must be called before any program of this load handles a reply.
    pub(super) fn write_own_addresses(&mut self) -> Result<(), KernelError> {
        const MAP: &str = maps::OWN_ADDRESSES;
        let mut wanted = Vec::new();
        for (interface, addresses) in &self.config.interfaces.with_ports {
            let Ok(ifindex) = if_nametoindex(interface.as_str()) else { continue };
            wanted.extend(addresses.iter().map(|address| (map_key(*address), ifindex)));
        }
        let Interfaces { with_ports, own_addresses, .. } = &self.config.interfaces;
        let others = own_addresses.iter().filter(|address| !with_ports.values().any(|open| open.contains(address)));
        wanted.extend(others.map(|address| (map_key(*address), 0)));
        wanted.truncate(maps::OWN_ADDRESSES_MAX as usize);

        let map = self.object.map_mut(MAP).ok_or(KernelError::Missing { what: "map", name: MAP })?;
        let mut map: HashMap<_, Ip6, u32> = map.try_into().map_err(on_map(MAP))?;
        let present: Vec<Ip6> = map.keys().collect::<Result<_, _>>().map_err(on_map(MAP))?;
        for gone in present.iter().filter(|key| wanted.iter().all(|(address, _)| address != *key)) {
            map.remove(gone).map_err(on_map(MAP))?;
        }
        for (address, ifindex) in wanted {
            map.insert(&address, &ifindex, 0).map_err(on_map(MAP))?;
        }
        Ok(())
    }
}

/// The mode that an earlier agent has left.
pub fn pinned_mode(pin_root: &Path, node_id: &str) -> UplinkMode {
    let pins = Pins::of(pin_root, node_id);
    if pins.link(pins::XDP_NATIVE).exists() {
        UplinkMode::Native
    } else if pins.directory(DIRECTORY).exists() {
        UplinkMode::Tc
    } else {
        UplinkMode::Absent
    }
}

/// Detaches the programs of this module, except those at the hooks to keep.
pub(super) fn detach_others(pins: &Pins, node_id: &str, keep: &[Hook]) -> Result<(), KernelError> {
    let directory = pins.directory(DIRECTORY);
    for pin in clsact::pinned(&directory) {
        let Some(Hook { ifindex, direction }) = Hook::of_pin(&pin).filter(|hook| !keep.contains(hook)) else {
            continue;
        };
        if !pin.is_symlink() {
            pins::detach(&pin)?;
        } else {
            // Dropping the link removes the filter, if there is one.
            let priority = position(direction).priority;
            drop(SchedClassifierLink::attached(ifindex, direction.into(), priority, clsact::handle(node_id), None));
        }
        pins::remove(&pin)?;
    }
    // Fails while it has pins.
    let _ = fs::remove_dir(directory);
    Ok(())
}

/// Whether this module wants a filter there. It removes its own when the mode changes.
pub(super) fn has_filter(pins: &Pins, ifindex: u32, priority: u16) -> bool {
    let mut hooks = clsact::pinned(&pins.directory(DIRECTORY)).into_iter().filter_map(|pin| Hook::of_pin(&pin));
    hooks.any(|hook| hook.ifindex == ifindex && position(hook.direction).priority == priority)
}

/// The program that a node in TC mode has at the ingress of this interface. Always `None` without tcx.
pub(super) fn ingress_program(ifindex: u32) -> Option<SchedClassifier> {
    let (_, attached) = SchedClassifier::query_tcx(ifindex, TcAttachType::Ingress).ok()?;
    let mut attached = attached.into_iter();
    let found = attached.find(|info| matches!(info.name_as_str(), Some(name::TC_INGRESS | name::TC_L3_INGRESS)))?;
    SchedClassifier::from_program_info(found, name::TC_INGRESS.into()).ok()
}

fn position(direction: TcAttachType) -> Position {
    let [at_ingress, at_egress] = PRIORITIES;
    Position { direction, priority: if direction == TcAttachType::Ingress { at_ingress } else { at_egress } }
}

fn map_key(address: IpAddr) -> Ip6 {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().into(),
        IpAddr::V6(address) => address.into(),
    }
}
