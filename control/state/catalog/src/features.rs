//! The feature levels at which the catalog's rules have changed. A log is replayed under the rules of the level at which it
//! was written. Nothing outside the catalog sees a level below [`BASELINE`].

pub(crate) use cluster_state::features::*;

/// The level of release 0.1.0.
#[cfg(test)]
pub(crate) const FIRST_RELEASE: u32 = 8;

/// External nodes are part of the routing, so that DNS answers for them, and their changes advance its generation.
pub(crate) const ROUTED_EXTERNAL_NODES: u32 = 10;
/// A node without a data path gets no address block, and may share its address with other nodes.
pub(crate) const NODES_WITHOUT_DATA_PATH: u32 = 11;
/// The catalog keeps each node's newest events.
pub(crate) const NODE_EVENTS: u32 = 11;
/// An evaluation records the node or the evaluation that caused it.
pub(crate) const EVAL_CAUSES: u32 = 11;
/// A job that is submitted as stopped is registered as stopped.
pub(crate) const STOPPED_REGISTRATION: u32 = 11;
/// A token may have its encrypted secret and its TTL. Tokens and roles may name policies that do not exist yet.
pub(crate) const ACL_TOKEN_DETAILS: u32 = 11;
/// Registrations, sessions and prepared queries of Consul's API are stored as given, also with addresses that cannot be
/// routed. The catalog takes registrations for nodes with an agent, and sessions of nodes without one.
pub(crate) const VERBATIM_REGISTRATIONS: u32 = 11;
/// Jobs keep their services' providers and their tasks' scaling policies, and may be both periodic and parameterized.
/// Services may have a name for each allocation, a port that is not reserved, and a host name as their address.
/// References are resolved in `meta` and in the names of host networks.
pub(crate) const NOMAD_JOB_FORMS: u32 = 11;
/// Variables may be stored below `nomad/job-templates`.
pub(crate) const JOB_TEMPLATE_VARIABLES: u32 = 11;
/// The servers are part of the routing, so that DNS answers for `consul` and `nomad`.
pub(crate) const ROUTED_SERVERS: u32 = 11;
/// The service mesh's settings and their rollout, config entries, and intentions with permissions for HTTP requests.
pub(crate) const MESH_CONFIG: u32 = 11;
/// Other regions' services are imported, intentions name regions, and a service's meta may have `mesh.failover` and
/// `mesh.regions`.
pub(crate) const REGION_SERVICES: u32 = 11;
/// Jobs, drains and variables record who changed them, and variables keep their last versions.
pub(crate) const ATTRIBUTION: u32 = 11;
/// Nodes of different networks may have the same address.
pub(crate) const NETWORKS_LEVEL: u32 = 11;
/// A batch allocation is placed only after its predecessor has ended, whose end therefore causes an evaluation.
pub(crate) const SEQUENTIAL_BATCH: u32 = 12;
/// A restore keeps what the cluster knows about the allocations that run, and about those that have ended.
pub(crate) const RESTORE_KEEPS_ALLOCS: u32 = 12;
/// Nodes report restarts that wait, and plans permit them. An `update` block records whether it sets a limit. A
/// start-first group also moves its allocations in that order.
pub(crate) const DISRUPTION_GATE: u32 = 12;
/// The namespace that holds a host or port keeps it, and namespaces may list the hosts that they may use.
pub(crate) const ROUTE_OWNERS: u32 = 12;
/// Tasks keep what their nodes observe about them, and instances have the address families that they listen on.
pub(crate) const TASK_FINDINGS: u32 = 12;
/// A session's TTL may be as short as one second. Each server's configuration sets the limit for its API.
pub(crate) const SHORT_SESSION_TTLS: u32 = 12;
/// Services and the ingress take addresses from pools.
pub(crate) const ADDRESS_POOLS: u32 = 12;
/// Signals, scripts and updates in place pass the gate, and nodes report when they have verified them.
pub(crate) const GATED_RELOADS: u32 = 13;
/// A restore repeats no launch of a periodic job, and no batch job that has been collected since.
pub(crate) const RESTORE_KEEPS_LAUNCHES: u32 = 13;
/// A cluster that replaces a lost one takes over its identity, signing keys and revocations, and the host volumes, allocations
/// and addresses that its nodes have. For a day it trusts the lost cluster's CA between services.
pub(crate) const CLUSTER_SUCCESSION: u32 = 13;
/// The findings about a task include a port that it does not serve, and its processes that ran out of memory.
pub(crate) const STALLED_TASKS: u32 = 13;
/// Ending a drain that has ended already does not make the node ineligible.
pub(crate) const DRAIN_END_KEEPS_ELIGIBILITY: u32 = 13;
/// A new version of a job wakes its groups that are scaled to zero, and those keep the allocations that tie them to their data.
pub(crate) const UPDATES_AT_ZERO: u32 = 13;
/// Host volumes are backed up and moved, claims tie instances to sticky ones, and findings include a volume's full disk.
pub(crate) const VOLUME_DATA: u32 = 13;
/// A node is refused if the other nodes' tables have no room for it.
pub(crate) const NODE_LIMIT: u32 = 13;
/// So are further instances and services.
pub(crate) const INSTANCE_LIMIT: u32 = 13;
/// A refused tag of an external service stays refused when the service's checks or its node change.
pub(crate) const CHECKS_KEEP_REFUSED_TAGS: u32 = 13;
/// A group's services keep their traffic while a poststart sidecar is down.
pub(crate) const INDEPENDENT_SIDECARS: u32 = 14;
/// A node's last drain records that the node has been eligible since.
pub(crate) const SUPERSEDED_DRAINS: u32 = 14;
/// An allocation records how far a node has prepared its replacement, and stops only when that is ready.
pub(crate) const PREPARATIONS: u32 = 14;
/// A kernel port belongs to one service.
pub(crate) const PORT_OWNERS: u32 = 14;
/// Allocations record that they have served. Until then, their instances decide nothing for the whole service.
pub(crate) const STARTING_INSTANCES: u32 = 14;
/// A restore of the cluster's own snapshot does not bring back the ACL tokens that were deleted since.
pub(crate) const LASTING_REVOCATIONS: u32 = 14;
/// A server that is recovered without the others takes over what the nodes know and its log lacks.
pub(crate) const ADOPTING_RECOVERY: u32 = 14;
/// A node that was given up only for its agent's absence gets back the allocations that still run.
pub(crate) const RETURNING_ALLOCS: u32 = 14;
/// Volumes are recovered from backups and move together, deleted ones stay deleted, and `verify_percent` is stored.
pub(crate) const VOLUME_RECOVERY: u32 = 14;
