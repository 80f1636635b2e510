//! Guarded host ports of other nodes, at which the catalog advertises their instances.
//!
//! A connection to another node's address leaves with this node's address, so the guards there cannot tell which
//! allocation it comes from. If the mesh tunnels it, it does not pass the host port at all. So a guarded host port becomes a
//! frontend of this node, which applies the allowlist and leads through the overlay. Other host ports get no frontend: every
//! node would need one for each instance of the cluster.

use super::ports::admits;
use super::{Compiler, Placed, be32, policy_flag, vip_key};
use crate::indices::RingMember;
use crate::maglev::Member;
use crate::routes::FrontendSource;
use crate::tags::KernelPort;
use abi::VipKey;
use ipnet::IpNet;
use model::service::balancing::enforces_intentions;
use model::{Balancing, Instance, InstanceNetwork, RoutedService};

impl Compiler<'_> {
    /// `allow`: the service's allowlist.
    pub(super) fn add_remote_ports(&mut self, service: &RoutedService, placed: &[Placed<'_>], allow: &[IpNet]) {
        for placed in placed {
            let Some(allow) = self.allowlist_here(placed.instance, allow) else { continue };
            let Some(key) = self.remote_port(placed) else { continue };

            // Services that share a host port lead to the same socket, so the first one's frontend serves for all.
            if let Some(holder) = self.vip_owners.get(&key) {
                self.sharing_services.extend([holder.clone(), service.name.clone()]);
                continue;
            }
            self.vip_owners.insert(key, service.name.clone());

            // Like the host port itself, the frontend leads to the instance whatever its health.
            let members =
                vec![RingMember { member: Member { key: placed.key.member_key(), weight: 1 }, id: placed.id }];
            let settings = Balancing { allow, ..Balancing::default() };
            let flags = abi::VIP_CLUSTER_IP | abi::VIP_ONLY_IPV4 | policy_flag(&settings);
            let added = self.add_frontend(&service.name, key, flags, members, FrontendSource::HostPort);
            if let Some(frontend) = self.or_report(&service.name, added) {
                self.add_policy(&service.name, key, frontend.ring, &settings);
            }
        }
    }

    /// The allowlist of the frontend, which is empty if intentions decide. `None` if no guard concerns this node's callers.
    fn allowlist_here(&self, instance: &Instance, allow: &[IpNet]) -> Option<Vec<IpNet>> {
        if enforces_intentions(&instance.meta) {
            return Some(Vec::new());
        }
        if allow.is_empty() || admits(allow, self.snapshot.uplink.as_ref()?.address) {
            return None;
        }
        // Only this node's callers use the frontend, so the other ranges need no room in the table. One range stays in any
        // case, because an empty list would admit everyone.
        let has_local_callers =
            |range: &&IpNet| self.intentions.own_ranges().any(|own| range.contains(&own) || own.contains(*range));
        let local: Vec<IpNet> = allow.iter().filter(has_local_callers).copied().collect();
        Some(if local.is_empty() { allow[..1].to_vec() } else { local })
    }

    /// The instance's host port, if it is advertised at the address of another node.
    fn remote_port(&self, placed: &Placed<'_>) -> Option<VipKey> {
        let instance = placed.instance;
        let node = self.snapshot.routing.nodes.get(instance.node_id)?;
        let advertised = instance.advertised_addr();
        let is_remote = instance.node_id != self.snapshot.node_id && advertised.ip() == node.address;
        if !is_remote || instance.network != InstanceNetwork::Bridge {
            return None;
        }
        Some(vip_key(be32(node.address)?, KernelPort { port: advertised.port(), proto: placed.proto }))
    }
}
