//! Network device and namespace settings that the data path needs, in any network namespace.

pub(crate) mod iptables_legacy;
pub(crate) mod mtu;
pub mod nic;
pub(crate) mod rtnetlink;

use std::{
    fs::File,
    io,
    net::UdpSocket,
    path::{Path, PathBuf},
    thread,
};

use nix::sched::{CloneFlags, setns};

use crate::sys;

#[derive(Debug, thiserror::Error)]
pub enum InterfaceError {
    #[error("failed to enter network namespace {path}")]
    Netns {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("failed to read the network namespace's cookie (SO_NETNS_COOKIE needs kernel 5.14)")]
    Cookie(#[source] io::Error),
    #[error("failed to list or close sockets with sock_diag (closing needs CONFIG_INET_DIAG_DESTROY)")]
    Sockets(#[source] io::Error),
    #[error("failed to read or set {setting} of {interface}")]
    Setting {
        setting: &'static str,
        interface: String,
        #[source]
        source: io::Error,
    },
    #[error("failed to change {feature} on {interface}: the driver does not allow it; see `ethtool -k {interface}`")]
    FixedFeature { interface: String, feature: String },
}

// linux/ethtool.h
const ETHTOOL_SET_TX_CHECKSUM: u32 = 0x17;
const ETHTOOL_SET_GRO: u32 = 0x2c;
/// Flags for source and destination port among the packet fields by which a card can distribute flows.
const PORTS: u64 = 1 << 6 | 1 << 7;

/// The cookie by which programs identify a network namespace.
pub fn netns_cookie(netns: &Path) -> Result<u64, InterfaceError> {
    in_netns(netns, || socket().and_then(sys::socket_netns_cookie).map_err(InterfaceError::Cookie))?
}

/// Enables or disables GRO. A veth receives frames redirected by XDP only if its peer polls for them,
/// which GRO causes.
pub fn set_gro(netns: &Path, interface: &str, on: bool) -> Result<(), InterfaceError> {
    set(netns, interface, "generic receive offload", ETHTOOL_SET_GRO, on)
}

/// Enables or disables checksum offload. Without it, packets are sent with complete checksums, which
/// rewriting by XDP requires.
pub fn set_tx_checksum_offload(netns: &Path, interface: &str, on: bool) -> Result<(), InterfaceError> {
    set(netns, interface, "transmit checksum offload", ETHTOOL_SET_TX_CHECKSUM, on)
}

/// Lets an allocation's interface send TCP and UDP with offloaded checksums, and TCP in packets of many segments. The TC
/// programs handle these. They cannot tunnel other offloaded packets, so the kernel must finish those first.
pub fn enable_tx_offloads(netns: &Path, interface: &str) -> Result<(), InterfaceError> {
    let change = |socket: &UdpSocket| {
        let names = sys::ethtool_feature_names(socket, interface)?;
        let changes = names.iter().enumerate().filter_map(|(bit, name)| Some((bit, wanted_tx_offload(name)?)));
        sys::ethtool_set_features(socket, interface, changes)
    };
    in_netns(netns, || socket().and_then(|socket| change(&socket)))?.map_err(setting_error("offloads", interface))
}

/// Whether a feature has to be on or off for [`enable_tx_offloads`]. `None`: it stays as it is.
fn wanted_tx_offload(feature: &str) -> Option<bool> {
    match feature {
        "tx-checksum-ip-generic" => Some(true),
        "tx-generic-segmentation" => None,
        "tx-checksum-sctp" | "tx-gso-list" => Some(false),
        _ if feature.ends_with("-segmentation") && !feature.starts_with("tx-tcp") => Some(false),
        _ => None,
    }
}

/// The enabled offload features of an interface, by the kernel's names.
pub fn enabled_features(interface: &str) -> Result<Vec<String>, InterfaceError> {
    let read = |socket: &UdpSocket| -> io::Result<Vec<String>> {
        let offloads = sys::ethtool_offloads(socket, interface)?;
        let names = sys::ethtool_feature_names(socket, interface)?;
        Ok(names.into_iter().enumerate().filter(|(bit, _)| offloads.has(*bit)).map(|(_, name)| name).collect())
    };
    socket().and_then(|socket| read(&socket)).map_err(setting_error("features", interface))
}

/// Enables or disables an offload feature. Fails if the driver keeps it as it was, which the kernel does not
/// count as an error.
pub fn set_feature(interface: &str, feature: &str, on: bool) -> Result<(), InterfaceError> {
    let write = |socket: &UdpSocket| -> io::Result<bool> {
        let names = sys::ethtool_feature_names(socket, interface)?;
        let bit = names.iter().position(|name| name == feature).ok_or(io::ErrorKind::Unsupported)?;
        sys::ethtool_set_features(socket, interface, [(bit, on)])?;
        Ok(sys::ethtool_offloads(socket, interface)?.has(bit) == on)
    };
    if socket().and_then(|socket| write(&socket)).map_err(setting_error("features", interface))? {
        Ok(())
    } else {
        Err(InterfaceError::FixedFeature { interface: interface.to_owned(), feature: feature.to_owned() })
    }
}

/// Whether the NIC's RSS hash includes the ports of UDP over IPv4, which tunnels need. `None` if the driver does not
/// report it.
pub fn rss_hashes_udp_ports(interface: &str) -> Option<bool> {
    let spread = socket().and_then(|socket| sys::ethtool_udp_rss_fields(socket, interface)).ok()?;
    Some(spread & PORTS == PORTS)
}

fn set(netns: &Path, interface: &str, setting: &'static str, command: u32, on: bool) -> Result<(), InterfaceError> {
    let change = || socket().and_then(|socket| sys::ethtool_set(socket, interface, command, on.into()));
    in_netns(netns, change)?.map_err(setting_error(setting, interface))
}

pub(crate) fn setting_error(setting: &'static str, interface: &str) -> impl FnOnce(io::Error) -> InterfaceError {
    let interface = interface.to_owned();
    move |source| InterfaceError::Setting { setting, interface, source }
}

// Any socket works: these calls only use its network namespace.
pub(crate) fn socket() -> io::Result<UdpSocket> {
    UdpSocket::bind("0.0.0.0:0")
}

/// Runs `work` in another network namespace, on a separate thread that is not reused.
pub fn in_netns<T: Send>(netns: &Path, work: impl FnOnce() -> T + Send) -> Result<T, InterfaceError> {
    let failed = |source: io::Error| InterfaceError::Netns { path: netns.to_path_buf(), source };
    let target = File::open(netns).map_err(failed)?;
    let entered = thread::scope(|scope| {
        let thread = scope.spawn(|| setns(target, CloneFlags::CLONE_NEWNET).map(|()| work()));
        thread.join().map_err(|_| io::Error::other("the thread in the namespace panicked"))
    });
    entered.and_then(|result| result.map_err(io::Error::from)).map_err(failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The kernel fixes this feature of `lo`, so the test changes nothing.
    #[test]
    #[ignore = "needs root"]
    fn fixed_offload_is_reported() {
        let is_on = || enabled_features("lo").unwrap().contains(&"loopback".to_owned());
        assert!(is_on());
        let kept = set_feature("lo", "loopback", false).unwrap_err();
        assert!(matches!(&kept, InterfaceError::FixedFeature { feature, .. } if feature == "loopback"), "{kept:?}");
        assert!(is_on());
        set_feature("lo", "loopback", true).unwrap();
    }
}
