//! What each feature level brought. Each constant is the level that a cluster, server or agent needs for one
//! command, field or rule.
//!
//! A cluster's level is the highest one that all its servers know. Until it rises, a server uses nothing newer:
//! servers of two releases must understand the same log and derive the same state from it. That also holds for
//! corrections of earlier rules.

/// The newest level that this build knows.
pub const FEATURE_LEVEL: u32 = 9;

/// Jobs, nodes, allocations and deployments.
pub const FIRST: u32 = 1;

// Level 2

/// Keys, variables, locks, volumes, access control, node pools, garbage collection, and jobs that are dispatched,
/// launched periodically or restarted.
pub const STORES: u32 = 2;
/// [`NodeStatus::Disconnected`](crate::NodeStatus::Disconnected), and reasons for a node's status.
pub const DISCONNECTED_NODES: u32 = 2;
/// A job is registered and placed by one command.
pub const PLACED_REGISTRATIONS: u32 = 2;
/// Plans have a more compact form in the log, of which they make up most.
pub const SHORT_PLANS: u32 = 2;
/// Allocations have cores and devices of their own.
pub const GRANTS: u32 = 2;
/// Agents answer HTTP requests that servers pass on.
pub const TUNNELS: u32 = 2;
/// Agents accept changes of their allocations and of routing instead of the full state.
pub const SESSION_DELTAS: u32 = 2;
/// Agents report whether their peers answer.
pub const PROBES: u32 = 2;

// Level 3

/// Namespaces, quotas, scaling, and snapshots that are restored in pieces.
pub const TENANTS: u32 = 3;
/// The certificate authority can be replaced.
pub const AUTHORITIES: u32 = 3;
/// Programs register services at their node's agent.
pub const NODE_SERVICES: u32 = 3;
/// Fields of jobs that earlier servers would drop, or use as literal text.
pub const RICHER_JOBS: u32 = 3;
/// Allocations record why they were placed on their node.
pub const PLACEMENT_METRICS: u32 = 3;
/// Nodes record their last drain.
pub const LAST_DRAINS: u32 = 3;
/// An evaluation can replace failed allocations whatever the reschedule policy says.
pub const FORCED_RESCHEDULING: u32 = 3;
/// A stopped job that is registered again gets a new version, to which earlier failures do not count.
pub const STOPPED_JOBS_BEGIN_ANEW: u32 = 3;
/// The newest stable version of a job is kept however many follow.
pub const STABLE_VERSIONS_STAY: u32 = 3;
/// Failed allocations are kept while they count towards the attempts of their reschedule policy.
pub const COUNTED_FAILURES_STAY: u32 = 3;
/// The reason for a node's status is deleted with the node.
pub const REASONS_END_WITH_NODES: u32 = 3;
/// A periodic job that was launched for a time far ahead, by a wrong clock, is launched again.
pub const LAUNCHES_AHEAD_ARE_REPEATED: u32 = 3;
/// A plan has no effect if another one for the same job has taken effect since its snapshot.
pub const OVERTAKEN_PLANS_END: u32 = 3;
/// The older version of an allocation may return beside its canary.
pub const OLD_VERSIONS_RETURN: u32 = 3;
/// A deployment's progress deadline starts with the first allocation, and again after a pause.
pub const LATER_DEADLINES: u32 = 3;
/// Nodes that only a restored snapshot has are down until they register.
pub const RESTORED_NODES_ARE_DOWN: u32 = 3;

// Level 4

/// A namespace limits the keys that its jobs' templates read.
pub const NAMESPACE_KEYS: u32 = 4;
/// A lock session may outlive its node.
pub const SESSIONS_OUTLIVE_NODES: u32 = 4;
/// The catalog checks a variable's lock. Below this level, the server that proposes the change does.
pub const VARIABLE_LOCKS: u32 = 4;
/// Task events say how the task ended.
pub const TASK_EXITS: u32 = 4;
/// Ports belong to a host network.
pub const HOST_NETWORKS: u32 = 4;
/// Deployments record the indices of their job.
pub const DEPLOYED_INDICES: u32 = 4;
/// Nodes get further address blocks before theirs are full.
pub const WIDER_NODES: u32 = 4;
/// Changed ports of a job's services count as changed services.
pub const VIP_PORTS: u32 = 4;
/// A group's services keep running while some of its tasks restart.
pub const SERVICES_OUTLAST_RESTARTS: u32 = 4;
/// When virtual addresses run short, none is taken from a service that is about to need it.
pub const WANTED_VIPS_STAY: u32 = 4;
/// A restore keeps virtual addresses and volume attachments that are newer than the snapshot.
pub const RESTORE_KEEPS_FACTS: u32 = 4;
/// A restored snapshot of another cluster brings its nodes, whose agents are awaited.
pub const AWAITED_NODES: u32 = 4;

// Level 5

/// Services connect to each other through the service mesh, as far as intentions allow it.
pub const CONNECT: u32 = 5;
/// Tasks have identities and access to Vault.
pub const WORKLOAD_IDENTITIES: u32 = 5;

// Level 6

/// Intentions protect services outside the service mesh, too.
pub const GUARDED_SERVICES: u32 = 6;
/// Policies apply to the identities of jobs' tasks.
pub const JOB_POLICIES: u32 = 6;
/// The text of job files is kept with the versions of their jobs.
pub const JOB_SOURCES: u32 = 6;
/// Clusters are linked as regions of each other.
pub const REGIONS: u32 = 6;

// Level 7

/// Several keys are changed at once.
pub const KEY_TRANSACTIONS: u32 = 7;
/// Machines without an agent are listed as nodes in Consul's catalog.
pub const OUTSIDE_NODES: u32 = 7;

// Level 8

/// A job's services may be advertised at addresses that it names, also under names of their own.
pub const SERVICE_ADDRESSES: u32 = 8;
/// Allocations are in networks of the nodes' CNI plugins.
pub const CNI_NETWORKS: u32 = 8;
/// The configuration of tasks refers to secrets.
pub const TASK_SECRETS: u32 = 8;
/// Tasks are virtual machines.
pub const QEMU: u32 = 8;
/// Tasks use all memory that their node has to spare.
pub const UNLIMITED_MEMORY: u32 = 8;
/// Tasks have commands for operators.
pub const ACTIONS: u32 = 8;
/// Volumes are mounted at paths that refer to the task's directories.
pub const REFERRING_MOUNTS: u32 = 8;
/// Instances outside the mesh may have IPv6 addresses.
pub const OUTSIDE_IPV6: u32 = 8;
/// A rollout's progress deadline begins when the rollout does. Below this level, it begins when the rollout is planned,
/// by a clock that may have been set meanwhile.
pub const DEADLINES_BEGIN_WITH_ROLLOUTS: u32 = 8;
/// What people configure is changed only if nobody else has changed it meanwhile. Below this level, the server that
/// proposes the change looks.
pub const CHECKED_CHANGES: u32 = 8;
/// A plan made before canaries were promoted does not stop them.
pub const PROMOTIONS_OUTDATE_PLANS: u32 = 8;
/// An evaluation that replaces another one also does what that one was asked for, such as to retry failed allocations.
pub const REQUESTS_OUTLAST_EVALUATIONS: u32 = 8;
/// The progress deadline begins again when a canary ends that was healthy and waited for promotion.
pub const CANARIES_ARE_REPLACED_IN_TIME: u32 = 8;
/// Agents accept any message in pieces.
pub const MESSAGE_PIECES: u32 = 8;
/// A leader places jobs of more than 2 MiB.
pub const LARGE_JOBS: u32 = 8;
/// The status of many nodes changes by one command.
pub const NODES_JUDGED_TOGETHER: u32 = 8;
/// Registered nodes and services have further addresses with names.
pub const TAGGED_ADDRESSES: u32 = 8;
/// Nodes have checks of their own, and so have machines without an agent.
pub const NODE_CHECKS: u32 = 8;
/// Questions for services are stored under names.
pub const PREPARED_QUERIES: u32 = 8;
/// Clients send each other short messages.
pub const USER_EVENTS: u32 = 8;
/// Machines without an agent are changed together with keys.
pub const OUTSIDE_TRANSACTIONS: u32 = 8;
/// Who has used a join token may use it again, as the answer may have been lost.
pub const REPEATED_JOINS: u32 = 8;
/// Lock sessions end with checks.
pub const SESSION_CHECKS: u32 = 8;
/// Who deletes all keys with a prefix does not free the locks of variables.
pub const VARIABLE_LOCKS_STAY: u32 = 8;
/// Namespaces that do not allow the nodes' own network refuse containers that choose it for themselves.
pub const CONTAINERS_NETWORK_MODES: u32 = 8;
/// The last allocations that system jobs had on a node are forgotten after the node.
pub const ALLOCATIONS_FOLLOW_NODES: u32 = 8;
/// The allocation that did a batch job's work is kept with the job, also if a newer one had its place meanwhile.
pub const DONE_WORK_STAYS: u32 = 8;

// Level 9

/// A group records whether its job sets the default size of `ephemeral_disk` or leaves it out.
pub const EXPLICIT_DISK_SIZES: u32 = 9;
/// A service's meta may have the keys of a connection policy. Older servers would drop all of its `mesh.` settings.
pub const CONNECTION_POLICIES: u32 = 9;
