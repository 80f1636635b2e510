//! The catalog as plain values, for snapshots. Contains everything that cannot be derived from the rest.

use crate::acl::AclRecords;
use crate::chunked_restore::PendingRestore;
use crate::cluster::audit::AuditCheckpoint;
use crate::cluster::ca::{CaState, CertificateAuthority};
use crate::cluster::membership::{Autopilot, JoinToken, ServerRecord};
use crate::cluster::quota::Quota;
use crate::cluster::region::RegionLink;
use crate::cluster::signing_key::SigningKey;
use crate::discovery::ExternalCheck;
use crate::federation::ImportState;
use crate::job::JobRecord;
use crate::mesh::MeshState;
use crate::mesh::intention::Intention;
use crate::namespace::Namespace;
use crate::scheduling::deployment::Deployment;
use crate::scheduling::eval::Evaluation;
use crate::scheduling::settings::{NodePool, SchedulerSettings};
use crate::store::lock::{LockDelay, LockSession};
use crate::store::user_event::UserEvent;
use crate::store::{KvEntry, Variable};
use crate::volume::csi::CsiVolume;
use crate::volume::host::DynamicVolume;
use ipnet::IpNet;
use model::{
    AllocId, Allocation, ExternalNode, ExternalService, Index, Node, NodeCheck, NodeId, NodeService, PreparedQuery,
};
use std::net::IpAddr;
use std::sync::Arc;

/// All lists are sorted by key. Large tables are shared with the catalog instead of copied.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct CatalogImage {
    /// The log index of the last command that the image includes.
    pub index: Index,
    pub feature_level: u32,
    pub bootstrap: Option<BootstrapRecord>,
    pub servers: Vec<ServerRecord>,
    pub audit_checkpoints: Vec<AuditCheckpoint>,
    pub tokens: Vec<JoinToken>,
    pub nodes: Vec<Arc<Node>>,
    pub jobs: Vec<Arc<JobRecord>>,
    /// Each allocation with the job that it was placed for. Equal jobs are shared again when the image is
    /// restored.
    pub allocs: Vec<Arc<Allocation>>,
    pub evals: Vec<Arc<Evaluation>>,
    pub deployments: Vec<Arc<Deployment>>,
    /// Virtual addresses by service name.
    pub vips: Vec<(String, IpAddr)>,
    /// When each table last changed.
    pub tables: Vec<(Table, Index)>,
    /// When an allocation's service instances last changed. The instances themselves are derived.
    pub instances_modified: Vec<(AllocId, Index)>,
    /// When nodes or services last changed in a way that matters for routing.
    pub routing_modified: Index,
    pub kv: Vec<Arc<KvEntry>>,
    /// When a key was last deleted.
    pub kv_deleted: Index,
    pub variables: Vec<Arc<Variable>>,
    pub autopilot: Autopilot,
    /// The reasons for the nodes' statuses, where there is one.
    pub node_reasons: Vec<(NodeId, String)>,
    /// Oldest first.
    pub left_nodes: Vec<crate::LeftNode>,
    pub addresses: model::Addresses,
    pub scheduler: SchedulerSettings,
    /// Only configured pools.
    pub pools: Vec<NodePool>,
    pub lock_sessions: Vec<LockSession>,
    pub lock_delays: Vec<LockDelay>,
    pub volumes: Vec<CsiVolume>,
    pub host_volumes: Vec<DynamicVolume>,
    pub sticky_claims: Vec<crate::volume::sticky_claim::StickyClaim>,
    /// Services on external nodes.
    pub external_services: Vec<ExternalService>,
    pub external_nodes: Vec<ExternalNode>,
    pub external_checks: Vec<ExternalCheck>,
    /// Services that programs have registered at their nodes' agents.
    pub node_services: Vec<NodeService>,
    /// Node-level checks that programs have registered at their nodes' agents.
    pub node_checks: Vec<(NodeId, Vec<NodeCheck>)>,
    pub acl: AclRecords,
    /// Only configured namespaces.
    pub namespaces: Vec<Namespace>,
    pub quotas: Vec<Quota>,
    pub intentions: Vec<Intention>,
    pub mesh: MeshState,
    pub links: Vec<RegionLink>,
    pub imports: ImportState,
    /// The regions that operators have removed.
    pub revoked_regions: Vec<String>,
    /// The hosts and ports that are held, with each of their holders.
    pub route_claims: Vec<(String, crate::RouteHolder)>,
    /// The service that has each kernel port, by its claim.
    pub port_owners: std::collections::BTreeMap<String, String>,
    pub held_routes: Vec<crate::HeldRoute>,
    /// The latest host volumes that were deleted, the oldest first.
    pub deleted_host_volumes: Vec<model::HostVolumeId>,
    pub queries: Vec<Arc<PreparedQuery>>,
    /// Oldest first.
    pub user_events: Vec<Arc<UserEvent>>,
    pub ca: CaState,
    /// The keys that sign workload identities, newest first, unlike the other lists.
    pub signing_keys: Vec<SigningKey>,
    /// An operator's snapshot that is still being transferred.
    pub pending_restore: Option<PendingRestore>,
}

/// The immutable settings from the bootstrap command. Another certificate authority may replace this one for signing,
/// but this one still identifies the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BootstrapRecord {
    pub authority: CertificateAuthority,
    pub alloc_range: IpNet,
    pub vip_range: IpNet,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Table {
    Cluster,
    Servers,
    Tokens,
    Nodes,
    Jobs,
    Allocs,
    Evals,
    Services,
    Deployments,
    Kv,
    Variables,
    LockSessions,
    Volumes,
    Access,
}

impl Table {
    pub const ALL: [Table; 14] = [
        Table::Cluster,
        Table::Servers,
        Table::Tokens,
        Table::Nodes,
        Table::Jobs,
        Table::Allocs,
        Table::Evals,
        Table::Services,
        Table::Deployments,
        Table::Kv,
        Table::Variables,
        Table::LockSessions,
        Table::Volumes,
        Table::Access,
    ];

    pub fn as_str(self) -> &'static str {
        match self {
            Table::Cluster => "cluster",
            Table::Servers => "servers",
            Table::Tokens => "tokens",
            Table::Nodes => "nodes",
            Table::Jobs => "jobs",
            Table::Allocs => "allocs",
            Table::Evals => "evals",
            Table::Services => "services",
            Table::Deployments => "deployments",
            Table::Kv => "kv",
            Table::Variables => "variables",
            Table::LockSessions => "sessions",
            Table::Volumes => "volumes",
            Table::Access => "access",
        }
    }
}
