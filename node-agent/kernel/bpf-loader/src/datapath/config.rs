//! Configuration of the data path, and checks whether this machine supports it.

use std::{
    io,
    net::SocketAddrV4,
    path::{Path, PathBuf},
};

use nix::libc::{EACCES, ENOSYS, EPERM};
use nix::sys::statfs::statfs;

use crate::{Counting, Features, Interfaces, WireguardInterfaces, sys};

/// Configuration for attaching the data path.
#[derive(Clone, Debug)]
pub struct Config {
    /// A directory on a bpffs; created if it is missing.
    pub pin_root: PathBuf,
    /// Separates the pins of several agents that share a kernel.
    pub node_id: String,
    /// The interface towards clients and other nodes. `None` serves only sockets on this node.
    pub uplink: Option<String>,
    pub interfaces: Interfaces,
    /// The root of a cgroup2 hierarchy.
    pub cgroup_root: PathBuf,
    pub sizes: Sizes,
    /// The lowest SNAT port for flows to external backends; the range extends to 65535.
    pub snat_port_min: u16,
    /// Where the uplink's program answers DNS queries in the resolver's place. `None`: nowhere.
    pub dns: Option<DnsListener>,
    /// How much traffic is counted by caller, service and instance.
    pub counting: Counting,
    /// Where tunnelled frames are encrypted; unencrypted ones are then dropped. `None`: they use the uplink.
    pub wireguard: Option<WireguardInterfaces>,
    /// Kernel features to use; by default, they are detected.
    pub features: Features,
}

/// The resolver's socket for clients outside the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DnsListener {
    /// The unspecified address stands for all of the node's.
    pub address: SocketAddrV4,
    /// How many queries of one client the kernel answers in a second. The resolver gets the others.
    pub rate_limit: u32,
}

/// Capacity of the flow tables, rounded up to powers of two. Existing tables can grow, keeping their
/// flows, but never shrink.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    /// Flows to backends on this node: 32 bytes each, shared by all CPUs.
    pub flows: u32,
    /// Entries of the backend cache, for flows that enter here: 16 bytes each, shared by all CPUs. With four times the
    /// expected number of flows, nearly all are kept.
    pub backend_cache: u32,
}

impl Sizes {
    /// Sizes for this many concurrent connections, with enough reserve that hash collisions are very rare.
    pub fn of(connections: u32) -> Self {
        Self { flows: connections.saturating_mul(2), backend_cache: connections.saturating_mul(4) }
    }

    /// Capacity of the affinity table: half the number of connections. Each entry takes 88 bytes, from the
    /// first service with affinity on.
    pub(crate) fn affinities(self) -> u32 {
        (self.flows / 4).clamp(abi::maps::AFFINITIES_MAX, 1 << 20)
    }
}

impl Default for Sizes {
    fn default() -> Self {
        Self { flows: 4 * abi::maps::FLOW_BUCKETS, backend_cache: BACKEND_CACHE_PER_CPU * cpus().min(32) }
    }
}

/// Machines with more CPUs are expected to handle more flows.
const BACKEND_CACHE_PER_CPU: u32 = 131_072;
const MORE_PEERS_PER_CPU: u32 = 8_192;

/// Entries of a new table for the peers of sockets that send to many services.
pub(crate) fn more_peers() -> u32 {
    MORE_PEERS_PER_CPU.saturating_mul(cpus()).min(abi::maps::MORE_PEERS_MAX)
}

fn cpus() -> u32 {
    aya::util::nr_cpus().map_or(1, |cpus| cpus.get())
}

/// Why the data path cannot run on this machine. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum PreflightError {
    #[error("missing capability {0}: run the agent as root, or with CAP_BPF, CAP_NET_ADMIN and CAP_PERFMON")]
    Capability(&'static str),
    #[error("the kernel refuses bpf(2): run the agent outside of user namespaces, and allow the call in seccomp")]
    BpfRefused(#[source] io::Error),
    #[error("this kernel lacks {}, which the data path needs: boot a newer kernel", .0.join(", "))]
    KernelFeatures(Vec<&'static str>),
    #[error("`pin_root` {0} is not on a bpffs: run `mount -t bpf bpf /sys/fs/bpf`")]
    NoBpffs(PathBuf),
    #[error("`cgroup_root` {0} is not on a cgroup2 mount: choose one that `findmnt -t cgroup2` lists")]
    NoCgroup2(PathBuf),
    #[error("`uplink` interface {0} not found in this network namespace: choose one that `ip link` lists")]
    NoInterface(String),
    #[error("invalid `node_id` `{0}`: expected letters, digits and dashes")]
    BadNodeId(String),
}

const BPFFS_MAGIC: i64 = 0xcafe_4a11;
const CGROUP2_MAGIC: i64 = 0x6367_7270;

pub(crate) fn preflight(config: &Config) -> Result<(), PreflightError> {
    check_node_id(&config.node_id)?;
    check_permission()?;
    check_kernel()?;
    if !on_filesystem(&config.pin_root, BPFFS_MAGIC) {
        return Err(PreflightError::NoBpffs(config.pin_root.clone()));
    }
    if !on_filesystem(&config.cgroup_root, CGROUP2_MAGIC) {
        return Err(PreflightError::NoCgroup2(config.cgroup_root.clone()));
    }
    config.uplink.as_deref().map_or(Ok(()), check_interface)
}

fn check_node_id(id: &str) -> Result<(), PreflightError> {
    let plain = |c: char| c.is_ascii_alphanumeric() || c == '-';
    if id.is_empty() || !id.chars().all(plain) { Err(PreflightError::BadNodeId(id.to_owned())) } else { Ok(()) }
}

/// Whether this process may load programs. The capabilities do not tell: a seccomp filter or a security module may
/// refuse the call, and those of a user namespace do not count.
pub fn check_permission() -> Result<(), PreflightError> {
    check_capabilities()?;
    match sys::probes::compare_exchange() {
        Err(error) if matches!(error.raw_os_error(), Some(EPERM | EACCES | ENOSYS)) => {
            Err(PreflightError::BpfRefused(error))
        }
        // Other errors mean that the kernel lacks the instruction, which `check_kernel` reports.
        _ => Ok(()),
    }
}

// Bits of CapEff (linux/capability.h).
fn check_capabilities() -> Result<(), PreflightError> {
    let effective = sys::effective_capabilities();
    let needed = [(39, "CAP_BPF"), (12, "CAP_NET_ADMIN"), (38, "CAP_PERFMON")];
    match needed.iter().find(|(bit, _)| effective >> bit & 1 == 0) {
        Some((_, name)) => Err(PreflightError::Capability(name)),
        None => Ok(()),
    }
}

fn check_kernel() -> Result<(), PreflightError> {
    let missing = crate::missing_requirements();
    if missing.is_empty() { Ok(()) } else { Err(PreflightError::KernelFeatures(missing)) }
}

fn check_interface(name: &str) -> Result<(), PreflightError> {
    nix::net::if_::if_nametoindex(name).map(|_| ()).map_err(|_| PreflightError::NoInterface(name.to_owned()))
}

/// Whether the path, or its nearest existing parent, is on a file system of this type.
fn on_filesystem(path: &Path, magic: i64) -> bool {
    path.ancestors().find_map(|dir| statfs(dir).ok()).is_some_and(|fs| fs.filesystem_type().0 == magic)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config() -> Config {
        Config {
            pin_root: "/sys/fs/bpf/meshctl".into(),
            node_id: "n-1".into(),
            uplink: None,
            interfaces: Interfaces::default(),
            cgroup_root: "/sys/fs/cgroup".into(),
            sizes: Sizes::default(),
            snat_port_min: crate::SNAT_PORT_MIN,
            counting: Counting::Packets,
            wireguard: None,
            dns: None,
            features: Features { tcx: true, multi_buffer: true, set_retval: true },
        }
    }

    #[test]
    fn pin_root_outside_bpffs_is_reported_with_advice() {
        let error = preflight(&Config { pin_root: "/tmp/pins".into(), ..config() }).unwrap_err();
        let text = error.to_string();
        assert!(text.contains("pin_root") && text.contains("mount -t bpf") || text.contains("run the agent as root"));
    }

    #[test]
    fn node_ids_stay_inside_their_directory() {
        for id in ["", "..", "a/b", "a b"] {
            let refused = preflight(&Config { node_id: id.into(), ..config() });
            assert!(matches!(refused, Err(PreflightError::BadNodeId(_))), "{id:?}");
        }
    }

    #[test]
    fn a_missing_interface_is_named() {
        let error = check_interface("no-such-if").unwrap_err();
        assert!(error.to_string().contains("no-such-if"));
    }
}
