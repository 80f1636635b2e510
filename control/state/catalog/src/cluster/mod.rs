//! State of the cluster as a whole: its bootstrap record, servers, certificate authorities and settings.

mod ca;
mod join_tokens;
mod scheduler_settings;
mod servers;
mod signing_keys;
pub(crate) mod succession;
mod user_events;

pub use succession::SERVICE_CERTIFICATE_VALIDITY_MAX;

use crate::features;
use crate::refusals::check_cas;
use crate::watch::modify_indexes::ModifyIndexes;
use crate::{ApplyContext, Catalog};
use cluster_state::cluster::audit::AuditCheckpoint;
use cluster_state::{
    Autopilot, BootstrapRecord, CaState, CatalogImage, CertificateAuthority, JoinToken, NodePool, Refusal,
    SchedulerSettings, ServerRecord, SigningKey, Table, UserEvent,
};
use imbl::OrdMap;
use ipnet::IpNet;
use model::{Index, MappedIpv6Prefix, Node, ServerId};
use std::mem::take;
use std::net::IpAddr;
use std::sync::Arc;

/// Prefix length of a node's address block.
pub(crate) const BLOCK_PREFIX: u8 = 26;

/// The tables that describe the cluster itself, as opposed to what runs on it.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    bootstrap_record: Option<Arc<BootstrapRecord>>,
    servers: OrdMap<ServerId, ServerRecord>,
    audit_checkpoints: OrdMap<ServerId, AuditCheckpoint>,
    /// Keyed by the digest of the token's secret.
    join_tokens: OrdMap<[u8; 32], JoinToken>,
    ca: Arc<CaState>,
    /// Ordered from newest to oldest.
    signing_keys: Arc<Vec<SigningKey>>,
    autopilot: Autopilot,
    scheduler: SchedulerSettings,
    /// The configured node pools. Other pools exist only because nodes name them.
    pools: OrdMap<String, Arc<NodePool>>,
    /// The most recent user events, keyed by the index at which they were fired.
    user_events: OrdMap<Index, Arc<UserEvent>>,
}

impl Cluster {
    /// The first certificate authority and the address ranges; `None` before the cluster is bootstrapped.
    pub fn bootstrap_record(&self) -> Option<&BootstrapRecord> {
        self.bootstrap_record.as_deref()
    }

    pub fn autopilot(&self) -> &Autopilot {
        &self.autopilot
    }

    pub(crate) fn bootstrap(
        &mut self,
        at: ApplyContext,
        indexes: &mut ModifyIndexes,
        authority: &CertificateAuthority,
        alloc: IpNet,
        vip: IpNet,
    ) -> Result<(), Refusal> {
        if self.bootstrap_record.is_some() {
            return Err(Refusal::AlreadyBootstrapped);
        }

        let alloc_range = alloc.trunc();
        let vip_range = vip.trunc();
        check_range(alloc_range, BLOCK_PREFIX)?;
        check_range(vip_range, 30)?;
        if alloc_range.contains(&vip_range) || vip_range.contains(&alloc_range) {
            return Err(invalid_range(vip_range, &format!("overlaps the allocation range {alloc_range}")));
        }

        self.bootstrap_record =
            Some(Arc::new(BootstrapRecord { authority: authority.clone(), alloc_range, vip_range }));
        indexes.touch(Table::Cluster, at);
        Ok(())
    }

    pub(crate) fn set_autopilot(
        &mut self,
        at: ApplyContext,
        indexes: &mut ModifyIndexes,
        wanted: &Autopilot,
        cas: Option<Index>,
    ) -> Result<(), Refusal> {
        check_cas("autopilot", cas, Some(self.autopilot.modified_at_index))?;
        self.autopilot = Autopilot { modified_at_index: at.index, ..wanted.clone() };
        indexes.touch(Table::Cluster, at);
        Ok(())
    }

    /// Why the address cannot belong to an instance outside the overlay, or `None` if it can.
    pub(crate) fn unroutable(&self, address: IpAddr) -> Option<&'static str> {
        let is_special = match address {
            IpAddr::V4(v4) => v4.is_broadcast() || v4.is_link_local(),
            IpAddr::V6(v6) => v6.is_unicast_link_local() || v6.to_ipv4_mapped().is_some(),
        };
        if is_special || address.is_unspecified() || address.is_loopback() || address.is_multicast() {
            return Some("is not a routable unicast address");
        }

        let bootstrap = self.bootstrap_record()?;
        let mapped = MappedIpv6Prefix::of_cluster(self.first_certificate_der().unwrap_or_default()).network();
        let overlay: [IpNet; 3] = [bootstrap.alloc_range, bootstrap.vip_range, mapped.into()];
        let is_inside = overlay.iter().any(|range| range.contains(&address));
        is_inside.then_some("is inside the overlay, where only allocations register services")
    }

    /// Like [`Self::unroutable`], but the node's own address and those of its blocks are allowed.
    pub(crate) fn unroutable_from(&self, node: &Node, address: IpAddr) -> Option<&'static str> {
        let is_own = address == node.address || node.blocks.iter().any(|block| block.contains(&address));
        if is_own { None } else { self.unroutable(address) }
    }

    /// Moves this subject's records out of the image.
    pub(crate) fn take_from(image: &mut CatalogImage) -> Self {
        Self {
            bootstrap_record: image.bootstrap.take().map(Arc::new),
            servers: take(&mut image.servers).into_iter().map(|server| (server.id, server)).collect(),
            audit_checkpoints: take(&mut image.audit_checkpoints)
                .into_iter()
                .map(|checkpoint| (checkpoint.server, checkpoint))
                .collect(),
            join_tokens: take(&mut image.tokens).into_iter().map(|token| (token.digest, token)).collect(),
            ca: Arc::new(take(&mut image.ca)),
            signing_keys: Arc::new(take(&mut image.signing_keys)),
            autopilot: take(&mut image.autopilot),
            scheduler: image.scheduler,
            pools: take(&mut image.pools).into_iter().map(|pool| (pool.name.clone(), Arc::new(pool))).collect(),
            user_events: take(&mut image.user_events).into_iter().map(|event| (event.fired_at_index, event)).collect(),
        }
    }

    /// Carries the running cluster's identity and membership over a restore. Only the settings come from the snapshot.
    pub(crate) fn keep_infrastructure(&mut self, before: &Self) {
        self.bootstrap_record = before.bootstrap_record.clone();
        self.servers = before.servers.clone();
        self.audit_checkpoints = before.audit_checkpoints.clone();
        self.join_tokens = before.join_tokens.clone();
        self.ca = before.ca.clone();
        self.signing_keys = before.signing_keys.clone();
    }
}

impl Catalog {
    pub(crate) fn set_feature_level(&mut self, at: ApplyContext, level: u32) -> Result<(), Refusal> {
        if level < self.feature_level {
            return Err(Refusal::FeatureLevelLowered { cluster: self.feature_level, requested: level });
        }

        let routed_external_nodes = self.routes_external_nodes();
        let routed_servers = self.feature_level >= features::ROUTED_SERVERS;
        let had_route_owners = self.feature_level >= features::ROUTE_OWNERS;
        let routed_further_addresses = self.routes_further_addresses();
        let before = std::mem::replace(&mut self.feature_level, level);
        // The rest of this command already follows the rules of the new level.
        let at = ApplyContext { feature_level: level, ..at };

        // Servers, external nodes and further addresses become part of the routing data at certain levels.
        if !routed_further_addresses && self.nodes.iter().any(|node| !self.further_addresses(node).is_empty()) {
            self.indexes.routing = at.index;
        }
        if !routed_servers {
            self.on_routed_servers_changed(at);
        }
        if self.routes_external_nodes() != routed_external_nodes && !self.registrations.external_node_table().is_empty()
        {
            self.indexes.routing = at.index;
        }
        self.indexes.touch(Table::Cluster, at);

        // Records that the old level did not keep are derived from what runs now.
        self.adopt_port_owners(before);
        if !had_route_owners && level >= features::ROUTE_OWNERS {
            self.adopt_route_owners(at);
        }
        self.refresh_instances_for_level(at, before);
        self.adopt_sticky_claims(at, before);
        self.keep_calls_working(at, before);

        // Nodes without free addresses get a further block now. Otherwise only a placement would
        // trigger that, and nothing more is placed on them.
        self.grow_address_blocks(at, self.nodes.table().keys().copied().collect());
        Ok(())
    }
}

fn check_range(range: IpNet, prefix_max: u8) -> Result<(), Refusal> {
    match range {
        IpNet::V6(_) => Err(invalid_range(range, "IPv6 ranges are not supported yet; use an IPv4 range")),
        IpNet::V4(net) if net.prefix_len() > prefix_max => {
            Err(invalid_range(range, &format!("too small; use at least a /{prefix_max}")))
        }
        IpNet::V4(net) if net.prefix_len() < 8 => Err(invalid_range(range, "too large; use at most a /8")),
        IpNet::V4(_) => Ok(()),
    }
}

fn invalid_range(range: IpNet, reason: &str) -> Refusal {
    Refusal::RangeInvalid { range: range.to_string(), reason: reason.to_owned() }
}
