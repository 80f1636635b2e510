//! Errors of the data path.

use daemon::DaemonError;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

/// Why an operation of the [`super::DataPath`] has failed. The cause is the error's source.
#[derive(Debug, thiserror::Error)]
pub enum NetError {
    #[error(transparent)]
    Network(#[from] netlink::Error),
    #[error(transparent)]
    Kernel(#[from] bpf_loader::KernelError),
    #[error(transparent)]
    Interface(#[from] bpf_loader::InterfaceError),
    #[error(transparent)]
    Hook(#[from] bpf_loader::HookError),
    #[error(transparent)]
    Zone(#[from] dns::ZoneError),
    #[error("no cgroup2 hierarchy is mounted; mount one with `mount -t cgroup2 cgroup2 /sys/fs/cgroup`")]
    NoCgroup2,
    #[error(
        "the uplink {uplink} does not carry the address {address}; assign it, or --advertise one of the uplink's \
         addresses"
    )]
    AddressNotOnUplink { uplink: String, address: IpAddr },
    #[error(
        "the address of the uplink {uplink} has changed from {from} to {to}; the agent must be restarted to \
         advertise it, which a service manager does automatically; tasks keep running"
    )]
    AddressChanged { uplink: String, from: IpAddr, to: IpAddr },
    #[error("failed to bind {address} for DNS; stop the program that uses it, or choose another address with --dns")]
    DnsBind {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    #[error("failed to start the DNS resolver; see resolver/log in the data directory")]
    Resolver(#[source] DaemonError),
    #[error("timed out passing the names in mesh.egress to the DNS resolver; see resolver/log in the data directory")]
    EgressNames,
    #[error("timed out passing the allocation's namespace to the DNS resolver; see resolver/log in the data directory")]
    DnsNamespace,
    #[error("failed to read or create the WireGuard key {path}; if it is damaged, delete it to get a new one")]
    WireguardKey {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error(
        "the WireGuard device or its veth pair was removed; the agent must be restarted to create them, which a \
         service manager does automatically; tasks keep running"
    )]
    WireguardRemoved,
    #[error("failed to read /dev/urandom")]
    Entropy(#[source] io::Error),
    #[error("failed to start the network thread")]
    Thread(#[source] io::Error),
    #[error("this node has no address block yet; wait until it has joined the cluster")]
    NoAddressBlock,
    #[error(
        "port {0} is reserved for the node or in use by another program (see `ss -ltunp sport = :{0}`); choose \
         another port for the job, or add this one to `reserved_ports` in the node's configuration"
    )]
    PortInUse(u16),
    #[error("all addresses of this node's blocks are in use; stop an allocation or add a node")]
    AddressesExhausted,
    #[error("the allocation's network was removed before it was ready")]
    Cancelled,
    /// The cause is shared by all requests that were waiting for the write.
    #[error("failed to write the BPF maps; will retry")]
    MapWrite(#[source] Arc<NetError>),
    #[error("cannot trace {src} to {dst}: the addresses are of different families")]
    TraceFamilies { src: SocketAddr, dst: SocketAddr },
    #[error("cannot trace `proto={0}`: only tcp and udp can be traced")]
    TraceProtocol(String),
    #[error(
        "invalid `verdict={0}`: expected led, dropped, answered, passed, noted, or a reason from `meshctl route \
         drops --json`"
    )]
    InvalidVerdict(String),
    #[error("this node has no data path; run its agent as root, with `client.mode` set to `full` or `auto`")]
    Unsupported,
    #[error("too many traces are running on this node; try again in a few seconds")]
    TooManyTraces,
    #[error("the network thread has stopped; restart the agent")]
    Stopped,
}
