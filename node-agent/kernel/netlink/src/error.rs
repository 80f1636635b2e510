//! Errors, each with the operation that failed.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use thiserror::Error;

#[derive(Debug, Error)]
pub enum Error {
    #[error("failed to open an rtnetlink socket; the agent needs CAP_NET_ADMIN")]
    Open(#[source] io::Error),
    #[error("failed to {action}")]
    Netlink {
        action: String,
        #[source]
        source: rtnetlink::Error,
    },
    #[error("failed to create the network namespace {path}; the agent needs CAP_SYS_ADMIN")]
    CreateNamespace {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("failed to enter the network namespace {path}")]
    EnterNamespace {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("failed to remove the network namespace {path}")]
    RemoveNamespace {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("failed to {action}; the kernel needs nf_tables with `nft_ct`, `nft_masq` and `nft_nat`")]
    Firewall {
        action: &'static str,
        #[source]
        source: io::Error,
    },
    #[error("failed to set the kernel parameter {path}")]
    Sysctl {
        path: String,
        #[source]
        source: io::Error,
    },
    #[error("interface {0} not found; choose the uplink with --uplink")]
    NoInterface(String),
    #[error("interface {0} has no Ethernet address, which tunnels need; choose another uplink with --uplink")]
    NotEthernet(String),
    #[error(
        "{link} belongs to allocation {owner}, whose id has the same prefix; stop one of the two, so that its \
         replacement gets a new id"
    )]
    NameConflict { link: String, owner: String },
    #[error(
        "client.wireguard: this kernel has no WireGuard; load it with `modprobe wireguard`, use a kernel with \
         CONFIG_WIREGUARD, or turn the setting off on all nodes"
    )]
    NoWireguard,
    #[error("client.wireguard: UDP port {0} is in use; stop the program that `ss -lunp sport = :{0}` shows")]
    WireguardPortInUse(u16),
    #[error("failed to {action} the WireGuard device {device}")]
    Wireguard {
        action: &'static str,
        device: String,
        #[source]
        source: io::Error,
    },
    #[error("no route to {0}")]
    NoRoute(IpAddr),
    #[error("{0} is an IPv6 address, which is not supported yet")]
    Ipv6Unsupported(IpAddr),
}

impl Error {
    pub(crate) fn netlink(action: impl Into<String>) -> impl FnOnce(rtnetlink::Error) -> Self {
        let action = action.into();
        move |source| Self::Netlink { action, source }
    }

    pub(crate) fn firewall(action: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Firewall { action, source }
    }
}

/// Whether the kernel returned this error number.
pub(crate) fn is_errno(error: &rtnetlink::Error, errno: nix::errno::Errno) -> bool {
    matches!(error, rtnetlink::Error::NetlinkError(message) if message.to_io().raw_os_error() == Some(errno as i32))
}

/// Treats "already exists" as success.
pub(crate) fn unless_exists(result: Result<(), rtnetlink::Error>) -> Result<(), rtnetlink::Error> {
    match result {
        Err(error) if is_errno(&error, nix::errno::Errno::EEXIST) => Ok(()),
        other => other,
    }
}
