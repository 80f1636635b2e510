//! Attaches the programs to interfaces and to the root cgroup, replacing those of an earlier agent.

use std::{
    fs::File,
    os::fd::AsFd,
    path::{Path, PathBuf},
};

use abi::{programs as name, traffic::Counting};
use aya::programs::{
    CgroupAttachMode, CgroupSkb, CgroupSkbAttachType, CgroupSockAddr, ProgramError, SchedClassifier, SkLookup, SockOps,
    TcAttachType, Xdp, XdpMode, links::FdLink, tc::TcAttach,
};
use nix::{
    errno::Errno,
    net::if_::{if_indextoname, if_nametoindex},
};

use super::{Datapath, interfaces, program};
use crate::{
    KernelError, PreflightError, UplinkMode,
    datapath::{
        clsact::{self, Hook},
        pins, tc_link,
    },
    error, loading,
    netdev::nic::{self, LinkType},
    sys,
};

/// In this mode, links of several agents can coexist at a cgroup; the kernel rejects the other modes for links.
const CGROUP_ATTACH_MODE: CgroupAttachMode = CgroupAttachMode::Single;

impl Datapath {
    /// Attaches the programs, replacing older ones.
    pub(super) fn attach_all(&mut self) -> Result<(), KernelError> {
        self.pins.commit()?;
        // Before the hooks that translate connections, so that these see all of them.
        self.attach_socket_stats()?;
        self.attach_traffic_hook(name::TRAFFIC_INGRESS, CgroupSkbAttachType::Ingress)?;
        self.attach_traffic_hook(name::TRAFFIC_EGRESS, CgroupSkbAttachType::Egress)?;
        for hook in name::SOCKET_HOOKS {
            self.attach_hook(hook)?;
        }
        self.reattach_intentions_hooks()?;
        self.sync_wireguard()?;
        self.reattach_veths()?;
        match self.config.uplink.clone() {
            Some(uplink) => self.reattach_uplink(&uplink)?,
            None => self.mode = self.detach_uplink()?,
        }
        self.refresh_vlans()?;
        self.pins.remove_stale()
    }

    /// Attaches the programs whose links or filters are gone, except those at veths and in namespaces.
    pub fn reattach(&mut self) -> Result<(), KernelError> {
        self.attach_all()
    }

    /// Whether the removal of an interface's filters with this priority concerns ours. 0 stands for all priorities.
    pub fn may_have_filter(&self, ifindex: u32, priority: u16) -> bool {
        let own = [0, clsact::PRIORITY, tc_link::FIRST_AT_INGRESS.priority, crate::masquerade::PRIORITY];
        !self.config.features.tcx && (own.contains(&priority) || interfaces::has_filter(&self.pins, ifindex, priority))
    }

    fn attach_hook(&mut self, hook: &'static str) -> Result<(), KernelError> {
        let path = self.pins.link(hook);
        let program: &mut CgroupSockAddr = program(&mut self.object, hook)?;
        if let Some(link) = pins::existing(&path)? {
            let fd = program.fd().map_err(|e| error::load(hook, e))?;
            return pins::replace(&path, link, fd);
        }
        let (cgroup, to) = open_cgroup(&self.config.cgroup_root, hook)?;
        let failed = |e| error::attach(hook, &to, e);
        let link = program.attach(cgroup, CGROUP_ATTACH_MODE).map_err(failed)?;
        let link = program.take_link(link).map_err(failed)?;
        pins::pin(link.try_into().map_err(|_| KernelError::NoLink(hook))?, &path)
    }

    fn attach_socket_stats(&mut self) -> Result<(), KernelError> {
        let path = self.pins.link(pins::SOCKET_STATS);
        let program: &mut SockOps = program(&mut self.object, name::SOCKET_STATS)?;
        if let Some(link) = pins::existing(&path)? {
            let fd = program.fd().map_err(|e| error::load(name::SOCKET_STATS, e))?;
            return pins::replace(&path, link, fd);
        }
        let (cgroup, to) = open_cgroup(&self.config.cgroup_root, name::SOCKET_STATS)?;
        let failed = |e| error::attach(name::SOCKET_STATS, &to, e);
        let link = program.attach(cgroup, CGROUP_ATTACH_MODE).map_err(failed)?;
        let link = program.take_link(link).map_err(failed)?;
        pins::pin(link.try_into().map_err(|_| KernelError::NoLink(name::SOCKET_STATS))?, &path)
    }

    /// Detaches it instead if the configuration does not count packets.
    fn attach_traffic_hook(&mut self, hook: &'static str, direction: CgroupSkbAttachType) -> Result<(), KernelError> {
        let path = self.pins.link(hook);
        if self.config.counting != Counting::Packets {
            return pins::remove(&path);
        }
        let program: &mut CgroupSkb = program(&mut self.object, hook)?;
        if let Some(link) = pins::existing(&path)? {
            let fd = program.fd().map_err(|e| error::load(hook, e))?;
            return pins::replace(&path, link, fd);
        }
        let (cgroup, to) = open_cgroup(&self.config.cgroup_root, hook)?;
        let failed = |e| error::attach(hook, &to, e);
        let link = program.attach(cgroup, direction, CGROUP_ATTACH_MODE).map_err(failed)?;
        let link = program.take_link(link).map_err(failed)?;
        pins::pin(link.try_into().map_err(|_| KernelError::NoLink(hook))?, &path)
    }

    /// For packets from the node's own stack. An existing link may belong to an earlier uplink.
    pub(super) fn attach_egress(&mut self, interface: &str) -> Result<(), KernelError> {
        let ifindex = if_nametoindex(interface).map_err(|_| PreflightError::NoInterface(interface.to_owned()))?;
        let name = if nic::link_type(interface)? == LinkType::Layer3 { name::TC_L3_EGRESS } else { name::TC_UPLINK };
        self.attach_tcx(name, ifindex, TcAttachType::Egress, &self.pins.link(pins::EGRESS))
    }

    /// Attaches a program to an interface, unless it is attached already.
    pub(super) fn attach_tcx(
        &mut self,
        name: &'static str,
        ifindex: u32,
        direction: TcAttachType,
        path: &Path,
    ) -> Result<(), KernelError> {
        let program: &mut SchedClassifier = loading::program(&mut self.object, name)?;
        if !self.config.features.tcx {
            let place = Hook { ifindex, direction };
            return clsact::attach(program, name, place, &self.config.node_id, &self.pins.link(&place.pin()));
        }
        let fd = program.fd().map_err(|e| error::load(name, e))?;
        if pins::replace_at(path, ifindex, fd)? {
            return Ok(());
        }
        let interface = if_indextoname(ifindex).map_err(|_| KernelError::NoInterface(ifindex))?;
        let interface = interface.to_string_lossy().into_owned();
        let failed = |e| error::attach(name, &interface, e);
        let last = TcAttach::Tcx { attach_type: direction, order: aya::programs::LinkOrder::last() };
        let link = program.attach(ifindex, last).map_err(failed)?;
        let link = program.take_link(link).map_err(failed)?;
        pins::pin(link.try_into().map_err(|_| KernelError::NoLink(name))?, path)
    }

    pub(super) fn attach_veth_egress(&mut self, ifindex: u32) -> Result<(), KernelError> {
        self.attach_tcx(name::TC_UPLINK, ifindex, TcAttachType::Egress, &self.pins.veth_out(ifindex))
    }

    pub(super) fn attach_intentions_hook(&mut self, ifindex: u32, netns: &Path) -> Result<(), KernelError> {
        let program: &mut SkLookup = program(&mut self.object, name::INTENTIONS_HOOK)?;
        let fd = program.fd().map_err(|e| error::load(name::INTENTIONS_HOOK, e))?;
        let attached =
            File::open(netns).and_then(|to| sys::attach_to_netns(to, fd.as_fd(), &self.pins.intentions_link(ifindex)));
        attached.map_err(|source| {
            error::attach(name::INTENTIONS_HOOK, &netns.display().to_string(), ProgramError::IOError(source))
        })
    }

    /// Also removes links whose network namespace is gone.
    fn reattach_intentions_hooks(&mut self) -> Result<(), KernelError> {
        let program: &mut SkLookup = program(&mut self.object, name::INTENTIONS_HOOK)?;
        let fd = program.fd().map_err(|e| error::load(name::INTENTIONS_HOOK, e))?;
        for path in self.pins.intentions_links()?.into_iter().map(|ifindex| self.pins.intentions_link(ifindex)) {
            let Some(link) = pins::existing(&path)? else { continue };
            match pins::replace(&path, link, fd) {
                Err(KernelError::Replace { source, .. }) if source.raw_os_error() == Some(Errno::ENOLINK as i32) => {
                    pins::remove(&path)?;
                }
                replaced => replaced?,
            }
        }
        Ok(())
    }

    /// Also removes links of interfaces that vanished while no agent was running.
    fn reattach_veths(&mut self) -> Result<(), KernelError> {
        let program: &mut SchedClassifier = program(&mut self.object, name::TC_VETH)?;
        let fd = program.fd().and_then(|fd| Ok(fd.try_clone()?)).map_err(|e| error::load(name::TC_VETH, e))?;
        for ifindex in self.pins.veths()? {
            if pins::replace_at(&self.pins.veth(ifindex), ifindex, &fd)? {
                self.attach_veth_egress(ifindex)?;
            } else {
                pins::remove(&self.pins.veth_out(ifindex))?;
            }
        }
        let places = self.pins.filters().into_iter().filter_map(|pin| Hook::of_pin(&pin));
        for Hook { ifindex, .. } in places.filter(|place| place.direction == TcAttachType::Ingress) {
            match self.attach_veth(ifindex) {
                Err(KernelError::NoInterface(_)) => self.detach_veth(ifindex)?,
                attached => attached?,
            }
        }
        Ok(())
    }

    /// An earlier agent may have had an uplink.
    fn detach_uplink(&mut self) -> Result<UplinkMode, KernelError> {
        for link in [pins::XDP_NATIVE, pins::EGRESS] {
            pins::remove(&self.pins.link(link))?;
        }
        interfaces::detach_others(&self.pins, &self.config.node_id, &[])?;
        let outgoing = |pin: &PathBuf| Hook::of_pin(pin).is_some_and(|place| place.direction == TcAttachType::Egress);
        self.pins
            .filters()
            .iter()
            .filter(|pin| outgoing(pin))
            .try_for_each(|pin| clsact::detach(pin, &self.config.node_id))?;
        Ok(UplinkMode::Absent)
    }
}

/// Also returns the path as text, for errors.
fn open_cgroup(root: &Path, hook: &'static str) -> Result<(File, String), KernelError> {
    let to = root.display().to_string();
    let cgroup = File::open(root).map_err(|e| error::attach(hook, &to, ProgramError::IOError(e)))?;
    Ok((cgroup, to))
}

pub(super) fn attach_xdp(
    program: &mut Xdp,
    ifindex: u32,
    interface: &str,
    mode: XdpMode,
) -> Result<FdLink, KernelError> {
    let failed = |e| error::attach(name::XDP_UPLINK, interface, e);
    let link = program.attach(ifindex, mode).map_err(failed)?;
    let link = program.take_link(link).map_err(failed)?;
    link.try_into().map_err(|_| KernelError::NoLink(name::XDP_UPLINK))
}
