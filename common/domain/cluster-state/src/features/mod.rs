//! Feature levels. A cluster's level is the highest one that all its servers support.
//!
//! Until the level rises, a server uses nothing newer: servers of two releases must understand the same log and derive
//! the same state from it. So every new command, field or rule of the catalog gets a constant here, and so does every
//! correction of a rule.

mod job;

pub use job::{adapt_job, job_level};

/// The newest level that this build supports.
pub const FEATURE_LEVEL: u32 = 15;

/// The level of the oldest release. Every server and agent supports it, so nothing up to it needs a gate.
pub const BASELINE: u32 = 8;

/// The level of a new cluster until its first server raises it, right after the bootstrap. Every log begins here.
pub const INITIAL: u32 = 1;

/// A group records whether its job sets the default size of `ephemeral_disk` or leaves it out.
pub const EXPLICIT_DISK_SIZES: u32 = 9;
/// A service's meta may have the keys of a connection policy. Older servers would drop all of its `mesh.` settings.
pub const CONNECTION_POLICIES: u32 = 9;
/// External nodes are part of the routing, so that DNS answers for them, and their changes advance its generation.
pub const ROUTED_EXTERNAL_NODES: u32 = 10;
/// Agents report, and the log records, single changes of the services registered at a node instead of the whole list.
pub const NODE_SERVICE_CHANGES: u32 = 10;
/// A node without a data path gets no address block, and may share its address with other nodes.
pub const NODES_WITHOUT_DATA_PATH: u32 = 11;
/// Host volumes are created and registered through the API, and nodes report them.
pub const DYNAMIC_HOST_VOLUMES: u32 = 11;
/// Job versions have tags, which keep them and their jobs.
pub const VERSION_TAGS: u32 = 11;
/// Operators delete evaluations.
pub const EVAL_DELETION: u32 = 11;
/// The catalog keeps each node's newest events.
pub const NODE_EVENTS: u32 = 11;
/// An evaluation records the node or the evaluation that caused it.
pub const EVAL_CAUSES: u32 = 11;
/// A node can be purged whatever its status.
pub const FORCED_NODE_PURGE: u32 = 11;
/// Jobs and allocations can be stopped without their `shutdown_delay`.
pub const STOP_WITHOUT_DELAY: u32 = 11;
/// A job that is submitted as stopped is registered as stopped.
pub const STOPPED_REGISTRATION: u32 = 11;
/// Consul's tokens, policies and roles, and the servers' ACL settings for each API.
pub const CONSUL_ACLS: u32 = 11;
/// A token may have its encrypted secret and its TTL. Tokens and roles may name policies that do not exist yet.
pub const ACL_TOKEN_DETAILS: u32 = 11;
/// An intention may have an id, meta and timestamps, and may be moved to other services.
pub const INTENTION_DETAILS: u32 = 11;
/// Registrations, sessions and prepared queries of Consul's API are stored as given, also with addresses that cannot be
/// routed. The catalog takes registrations for nodes with an agent, and sessions of nodes without one.
pub const VERBATIM_REGISTRATIONS: u32 = 11;
/// Jobs keep their services' providers and their tasks' scaling policies, and may be both periodic and parameterized.
/// Services may have a name for each allocation, a port that is not reserved, and a host name as their address.
/// References are resolved in `meta` and in the names of host networks.
pub const NOMAD_JOB_FORMS: u32 = 11;
/// Variables may be stored below `nomad/job-templates`.
pub const JOB_TEMPLATE_VARIABLES: u32 = 11;
/// The servers are part of the routing, so that DNS answers for `consul` and `nomad`.
pub const ROUTED_SERVERS: u32 = 11;
/// An `update` block may have an `analysis` of its canaries' traffic, which older servers would drop.
pub const CANARY_ANALYSIS: u32 = 11;
/// The service mesh's settings and their rollout, config entries, and intentions with permissions for HTTP requests.
pub const MESH_CONFIG: u32 = 11;
/// Jobs keep `native`, `gateway`, `expose`, `transparent_proxy` and the `config` of proxies and upstreams.
pub const CONNECT_JOB_FORMS: u32 = 11;
/// A service's meta may have `mesh.egress`. Older servers would place it on nodes that do not enforce it.
pub const EGRESS_POLICIES: u32 = 11;
/// Other regions' services are imported, intentions name regions, and a service's meta may have `mesh.failover` and
/// `mesh.regions`.
pub const REGION_SERVICES: u32 = 11;
/// A link to a region may come from an introduction, and a region that an operator has removed stays revoked.
pub const REGION_INTRODUCTIONS: u32 = 11;
/// The catalog has a checkpoint of each server's audit log.
pub const AUDIT_CHECKPOINTS: u32 = 11;
/// Jobs may have a `multiregion` block, and their deployments wait for other regions.
pub const MULTIREGION_JOBS: u32 = 11;
/// Jobs, drains and variables record who changed them, and variables keep their last versions.
pub const ATTRIBUTION: u32 = 11;
/// Namespaces, policies, roles and tokens may be copies from an authoritative region.
pub const ACL_REPLICATION: u32 = 11;
/// Nodes of different networks may have the same address.
pub const NETWORKS_LEVEL: u32 = 11;
/// A batch allocation is placed only after its predecessor has ended, whose end therefore causes an evaluation.
pub const SEQUENTIAL_BATCH: u32 = 12;
/// A restore keeps what the cluster knows about the allocations that run, and about those that have ended.
pub const RESTORE_KEEPS_ALLOCS: u32 = 12;
/// Nodes report restarts that wait, and plans permit them. An `update` block records whether it sets a limit. A
/// start-first group also moves its allocations in that order.
pub const DISRUPTION_GATE: u32 = 12;
/// Nodes record the resources that they are short of, which keeps placements away from them.
pub const NODE_PRESSURE: u32 = 12;
/// The namespace that holds a host or port keeps it, and namespaces may list the hosts that they may use.
pub const ROUTE_OWNERS: u32 = 12;
/// Join tokens can be revoked.
pub const JOIN_TOKEN_REVOCATION: u32 = 12;
/// Tasks keep what their nodes observe about them, and instances have the address families that they listen on.
pub const TASK_FINDINGS: u32 = 12;
/// Nodes report the crashes of their daemons as events.
pub const DAEMON_CRASHES: u32 = 12;
/// Consul's built-in read-only policy exists, and an auth method records that it was explicitly made local.
pub const CONSUL_ACL_DEFAULTS: u32 = 12;
/// A task may have a `pre_stop` command.
pub const PRE_STOP: u32 = 12;
/// The lists of a namespace keep their order.
pub const NAMESPACE_LIST_ORDER: u32 = 12;
/// A session on a node with an agent may use checks that were registered through the catalog.
pub const SESSION_CATALOG_CHECKS: u32 = 12;
/// A node that has left is remembered, so that Consul's API lists it as `left`.
pub const LEFT_NODES: u32 = 12;
/// A session's TTL may be as short as one second. Each server's configuration sets the limit for its API.
pub const SHORT_SESSION_TTLS: u32 = 12;
/// A `scaling` block may have `auto`, and the autoscaler changes counts without a new version of the job.
pub const AUTOSCALING: u32 = 12;
/// Services and the ingress take addresses from pools.
pub const ADDRESS_POOLS: u32 = 12;
/// Signals, scripts and updates in place pass the gate, and nodes report when they have verified them.
pub const GATED_RELOADS: u32 = 13;
/// A restore repeats no launch of a periodic job, and no batch job that has been collected since.
pub const RESTORE_KEEPS_LAUNCHES: u32 = 13;
/// A cluster that replaces a lost one takes over its identity, signing keys and revocations, and the host volumes, allocations
/// and addresses that its nodes have. For a day it trusts the lost cluster's CA between services.
pub const CLUSTER_SUCCESSION: u32 = 13;
/// What an agent repairs on its machine becomes an event of the node.
pub const NODE_REPAIRS: u32 = 13;
/// The findings about a task include a port that it does not serve, and its processes that ran out of memory.
pub const STALLED_TASKS: u32 = 13;
/// Ending a drain that has ended already does not make the node ineligible.
pub const DRAIN_END_KEEPS_ELIGIBILITY: u32 = 13;
/// A new version of a job wakes its groups that are scaled to zero, and those keep the allocations that tie them to their data.
pub const UPDATES_AT_ZERO: u32 = 13;
/// Host volumes are backed up and moved, claims tie instances to sticky ones, and findings include a volume's full disk.
pub const VOLUME_DATA: u32 = 13;
/// A service's meta may have `mesh.node`. Older servers would drop all of its `mesh.` settings.
pub const NODE_PREFERENCE: u32 = 13;
/// An unchanged node keeps its epoch through an election. Older servers rely on a new epoch to void what they still propose.
pub const RESUMED_SESSIONS: u32 = 13;
/// A node is refused if the other nodes' tables have no room for it.
pub const NODE_LIMIT: u32 = 13;
/// So are further instances and services.
pub const INSTANCE_LIMIT: u32 = 13;
/// A refused tag of an external service stays refused when the service's checks or its node change.
pub const CHECKS_KEEP_REFUSED_TAGS: u32 = 13;
/// A group's services keep their traffic while a poststart sidecar is down.
pub const INDEPENDENT_SIDECARS: u32 = 14;
/// A node's last drain records that the node has been eligible since.
pub const SUPERSEDED_DRAINS: u32 = 14;
/// An allocation records how far a node has prepared its replacement, and stops only when that is ready.
pub const PREPARATIONS: u32 = 14;
/// A kernel port belongs to one service.
pub const PORT_OWNERS: u32 = 14;
/// Allocations record that they have served. Until then, their instances decide nothing for the whole service.
pub const STARTING_INSTANCES: u32 = 14;
/// A request to scale a job is refused if the job has changed since the index that it names.
pub const CONDITIONAL_SCALING: u32 = 14;
/// A restore of the cluster's own snapshot does not bring back the ACL tokens that were deleted since.
pub const LASTING_REVOCATIONS: u32 = 14;
/// A server that is recovered without the others takes over what the nodes know and its log lacks.
pub const ADOPTING_RECOVERY: u32 = 14;
/// A node that was given up only for its agent's absence gets back the allocations that still run.
pub const RETURNING_ALLOCS: u32 = 14;
/// Audit mode can leave in force what intentions deny.
pub const AUDIT_KEEPS_DENIALS: u32 = 14;
/// Volumes are recovered from backups and move together, deleted ones stay deleted, and `verify_percent` is stored.
pub const VOLUME_RECOVERY: u32 = 14;
/// Containers in the default network mode have overlay addresses, at which their services' instances are.
pub const ATTACHED_CONTAINERS: u32 = 15;
/// A job keeps the routes, ports and names that it has served while it has no instance for them.
pub const HELD_ROUTES: u32 = 15;
