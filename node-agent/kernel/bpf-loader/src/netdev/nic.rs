//! Reads and changes the NIC settings that decide whether its driver accepts native XDP.

use std::{io, os::fd::AsFd};

use nix::{
    net::if_::if_nametoindex,
    sys::utsname::uname,
    unistd::{SysconfVar, sysconf},
};

use crate::{
    InterfaceError,
    datapath::features::has_multi_buffer,
    enabled_features,
    netdev::{rtnetlink, setting_error, socket},
    sys::{
        self,
        nic::{Channels, DriverInfo},
    },
};

/// A network interface, with what its driver's limits depend on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Nic {
    pub ifindex: u32,
    pub driver: String,
    /// Drivers that come with the kernel report the kernel's release.
    pub driver_version: String,
    pub kernel_release: String,
    /// As in [`crate::Features`].
    pub multi_buffer: bool,
    pub page_size: u32,
    pub mtu: u32,
    /// All zero if the driver does not report them.
    pub queues: Queues,
    pub queues_max: Queues,
    /// The enabled offloads, by the kernel's names.
    pub features: Vec<String>,
}

/// Numbers of channels, as in `ethtool -l`. A driver has either combined ones or separate ones for each direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Queues {
    pub rx: u32,
    pub tx: u32,
    pub combined: u32,
}

/// What an interface's packets begin with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkType {
    Ethernet,
    /// The IP header, as with tun and WireGuard devices.
    Layer3,
    Unsupported,
}

/// The mode of the XDP program on an interface, whoever attached it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum XdpMode {
    Native,
    Generic,
}

/// The outcome of [`try_native_xdp`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NativeXdpTrial {
    Accepted,
    /// With the driver's message, or else the error number's.
    Refused(String),
    /// Nothing was tried, because the interface has a program.
    Occupied(XdpMode),
}

pub fn read(interface: &str) -> Result<Nic, InterfaceError> {
    let read = |features| -> io::Result<Nic> {
        let socket = socket()?;
        let info = DriverInfo::read(&socket, interface)?;
        let channels = Channels::read(&socket, interface).unwrap_or_default();
        let queues = |[rx, tx, _, combined]: [u32; 4]| Queues { rx, tx, combined };
        Ok(Nic {
            ifindex: if_nametoindex(interface)?,
            driver: info.driver(),
            driver_version: info.version(),
            kernel_release: uname()?.release().to_string_lossy().into_owned(),
            multi_buffer: has_multi_buffer(),
            page_size: sysconf(SysconfVar::PAGE_SIZE)?.and_then(|size| size.try_into().ok()).unwrap_or(4096),
            mtu: sys::interface_mtu(&socket, interface)?.cast_unsigned(),
            queues: queues(channels.used),
            queues_max: queues(channels.max),
            features,
        })
    };
    read(enabled_features(interface)?).map_err(setting_error("the driver's settings", interface))
}

pub fn link_type(interface: &str) -> Result<LinkType, InterfaceError> {
    ifindex(interface).and_then(rtnetlink::link_type).map_err(setting_error("the type", interface))
}

pub fn is_bridge(name: &str) -> bool {
    read(name).is_ok_and(|card| card.driver == "bridge")
}

/// Whether GRO may make packets whose length no IP header can hold (BIG TCP).
pub fn merges_beyond_64_kib(interface: &str) -> bool {
    ifindex(interface).and_then(rtnetlink::gro_size_max).is_ok_and(|size| size > 1 << 16)
}

pub fn set_mtu(interface: &str, mtu: u32) -> Result<(), InterfaceError> {
    ifindex(interface).and_then(|ifindex| rtnetlink::set_mtu(ifindex, mtu)).map_err(setting_error("the MTU", interface))
}

/// Most drivers take the link down for a moment to do this.
pub fn set_queues(interface: &str, Queues { rx, tx, combined }: Queues) -> Result<(), InterfaceError> {
    let write = || {
        let socket = socket()?;
        let mut channels = Channels::read(&socket, interface)?;
        let [_, _, other, _] = channels.used;
        channels.used = [rx, tx, other, combined];
        channels.write(&socket, interface)
    };
    write().map_err(setting_error("the number of queues", interface))
}

/// The driver's counters by name, as `ethtool -S` lists them.
pub fn statistics(interface: &str) -> Result<Vec<(String, u64)>, InterfaceError> {
    let read = socket().and_then(|socket| sys::nic::statistics(&socket, interface));
    read.map_err(setting_error("the driver's statistics", interface))
}

/// `None` if the interface has no XDP program.
pub fn xdp_mode(interface: &str) -> Result<Option<XdpMode>, InterfaceError> {
    ifindex(interface).and_then(rtnetlink::xdp_mode).map_err(setting_error("the XDP mode", interface))
}

/// Attaches a program that passes every frame in native mode, and detaches it again, even if this process is killed. A
/// program that is attached already is left alone. A driver that accepts may take the link down for a moment.
pub fn try_native_xdp(interface: &str) -> Result<NativeXdpTrial, InterfaceError> {
    if let Some(mode) = xdp_mode(interface)? {
        return Ok(NativeXdpTrial::Occupied(mode));
    }
    let attach = || {
        let ifindex = ifindex(interface)?;
        let program = sys::nic::load_xdp_pass(has_multi_buffer())?;
        Ok(match sys::nic::link_native_xdp(ifindex, &program) {
            Ok(_link) => NativeXdpTrial::Accepted,
            Err(error) => NativeXdpTrial::Refused(
                rtnetlink::native_xdp_error(ifindex, program.as_fd()).unwrap_or_else(|| error.to_string()),
            ),
        })
    };
    attach().map_err(setting_error("the XDP program", interface))
}

fn ifindex(interface: &str) -> io::Result<u32> {
    Ok(if_nametoindex(interface)?)
}
