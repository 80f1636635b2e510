//! Where a task's supervisor finds the cluster's names.

use model::{Allocation, NetworkMode, Task};
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

/// The key of a task's meta with which it keeps its nameservers as they are.
const OPT_OUT_META: &str = "meshctl_cluster_dns";

/// The agent creates this file in a task's control directory when the container's network can reach virtual addresses.
pub const ATTACHED_FILE: &str = "network-attached";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterDns {
    /// In the node's network.
    pub resolver: SocketAddr,
    /// Has the present `resolver`, which may change while a task runs.
    pub address_file: PathBuf,
    /// The resolver answers for `consul` too.
    pub domain: String,
    /// Where tasks reach the same resolver by themselves.
    pub resolver_addresses: Vec<IpAddr>,
    /// Another program had port 53 of all the node's addresses when the agent started. It needs them back after a restart.
    #[serde(default)]
    pub is_port_taken: bool,
}

impl ClusterDns {
    /// False if the task may need port 53 itself, or its supervisor would get round an egress policy.
    pub fn applies_to(alloc: &Allocation, task: &Task) -> bool {
        let Some(group) = alloc.task_group() else { return false };
        let serves_dns = alloc.ports.iter().any(|port| port.to == 53 || port.host_port == 53)
            || group.all_services().any(|service| service.port_label.as_deref() == Some("53"));
        !serves_dns
            && group.network_mode() != NetworkMode::None
            && group.egress_policy(alloc.job_id().namespace()).is_none()
            && [&task.meta, &group.meta, &alloc.job.meta]
                .into_iter()
                .find_map(|meta| meta.get(OPT_OUT_META))
                .is_none_or(|value| value != "false")
    }

    /// Whether a task with this nameserver reaches the resolver, and not another program that has its port.
    pub fn answers_at(&self, nameserver: IpAddr) -> bool {
        !self.is_port_taken && self.resolver_addresses.contains(&nameserver)
    }

    pub fn current_resolver(&self) -> SocketAddr {
        std::fs::read_to_string(&self.address_file).ok().and_then(|text| text.parse().ok()).unwrap_or(self.resolver)
    }

    pub fn has_name(&self, name: &str) -> bool {
        let name = format!(".{}", name.to_ascii_lowercase());
        name.ends_with(".consul") || name.ends_with(&format!(".{}", self.domain.trim_matches('.').to_ascii_lowercase()))
    }
}

/// The address in 127.128.0.0/10 from which an allocation's supervisors ask the resolver, so that it can name the caller.
pub fn query_source(alloc_id: &str) -> Ipv4Addr {
    let hash = alloc_id.bytes().fold(0_u32, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte.into()));
    Ipv4Addr::from_bits(Ipv4Addr::new(127, 128, 0, 0).to_bits() | (hash & 0x3f_ffff))
}
