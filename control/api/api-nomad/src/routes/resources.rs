//! Nomad's routes, apart from those for access control.

use crate::agent::{self, diagnostics, schedulers};
use crate::operator::{autopilot, ca, keyring, raft, scheduler, snapshot};
use crate::{
    allocations, client, deployments, enterprise, evaluations, events, jobs, namespaces, node_pools, nodes, quotas,
    search, services, status, system, variables, volumes,
};
use acl::Capability::{
    AllocLifecycle, BackUpHostVolume, CreateHostVolume, DeleteHostVolume, DeregisterJob, DispatchJob, EvaluateJob,
    FailDeployment, ForcePeriodicJob, ListJobs, MountVolume, ParseJob, PauseDeployment, PlanJob, PromoteDeployment,
    ReadHostVolume, ReadJob, ReadScaling, ReadVolume, RegisterHostVolume, RegisterJob, RevertJob, ScaleJob,
    SetAllocHealth, StableJob, TagJobVersion, UnblockDeployment, WriteVolume,
};
use acl::Kind;
use acl::Verb::{Destroy, List, Read, Write};
use api_core::routes::Requirement::{
    AgentRoute, All, Alloc, AnyOf, BodyNamespace, Cluster, ClusterManagement, Deployment, Eval, Exec, Management,
    Named, Namespace, Node, Open, Service, ServiceList, Unsupported, Variable,
};
use api_core::routes::Section;
use api_core::sections;

pub static SECTIONS: &[Section] = sections! {
    "Jobs" on [Main] {
        GET "/v1/jobs" => jobs::list, Namespace(ListJobs), "Lists jobs.";
        WRITE "/v1/jobs" => jobs::register, BodyNamespace(RegisterJob), "Registers or updates a job.";
        GET "/v1/jobs/statuses" => jobs::statuses::list, Namespace(ReadJob),
            "Lists jobs with their allocations and latest deployment.";
        WRITE "/v1/jobs/statuses" => jobs::statuses::list, Namespace(ReadJob),
            "The same, for the jobs that the body names.";
        WRITE "/v1/jobs/parse" => jobs::parse, BodyNamespace(ParseJob), "Converts an HCL job file to JSON.";
        WRITE "/v1/validate/job" => jobs::validate, BodyNamespace(ReadJob), "Validates a job.";
        GET "/v1/job/{id}" => jobs::read, Namespace(ReadJob), "Reads a job.";
        DELETE "/v1/job/{id}" => jobs::deregister, Namespace(DeregisterJob),
            "Stops a job, or purges it with `?purge=true`.";
        WRITE "/v1/job/{id}" => jobs::register_by_id, BodyNamespace(RegisterJob), "Registers or updates a job.";
        GET "/v1/job/{id}/allocations" => jobs::allocations, Namespace(ReadJob), "Lists a job's allocations.";
        GET "/v1/job/{id}/evaluations" => jobs::evaluations, Namespace(ReadJob), "Lists a job's evaluations.";
        GET "/v1/job/{id}/summary" => jobs::summary, Namespace(ReadJob),
            "Counts a job's allocations and child jobs by status.";
        GET "/v1/job/{id}/versions" => jobs::versions, Namespace(ReadJob),
            "Lists a job's versions, with `?diffs=true`, `?diff_tag` or `?diff_version` also their diffs.";
        WRITE "/v1/job/{id}/versions/{tag}/tag" => jobs::tags::apply, Namespace(TagJobVersion), "Tags a job version.";
        DELETE "/v1/job/{id}/versions/{tag}/tag" => jobs::tags::unset, Namespace(TagJobVersion), "Removes a tag.";
        GET "/v1/job/{id}/submission" => jobs::submission::read, Namespace(ReadJob),
            "Reads the source of a job version.";
        GET "/v1/job/{id}/services" => services::list_by_job, Namespace(ReadJob),
            "Lists a job's service registrations.";
        GET "/v1/job/{id}/deployments" => deployments::list_by_job, Namespace(ReadJob), "Lists a job's deployments.";
        GET "/v1/job/{id}/deployment" => deployments::latest_by_job, Namespace(ReadJob),
            "Reads a job's latest deployment.";
        GET "/v1/job/{id}/actions" => jobs::actions::list, Namespace(ReadJob), "Lists a job's actions.";
        GET "/v1/job/{id}/action" => jobs::actions::run, Exec,
            "Runs an action in the allocation `?allocID`, over a WebSocket.";
        WRITE "/v1/job/{id}/plan" => jobs::plan::plan, BodyNamespace(PlanJob), "Dry-runs the scheduler for a job.";
        WRITE "/v1/job/{id}/revert" => jobs::operations::revert, Namespace(RevertJob),
            "Reverts a job to an earlier version.";
        WRITE "/v1/job/{id}/dispatch" => jobs::operations::dispatch, Namespace(DispatchJob),
            "Dispatches a parameterized job.";
        WRITE "/v1/job/{id}/periodic/force" => jobs::operations::force_periodic, Namespace(ForcePeriodicJob),
            "Launches a periodic job now.";
        WRITE "/v1/job/{id}/evaluate" => jobs::operations::evaluate, Namespace(EvaluateJob),
            "Creates an evaluation for a job.";
        WRITE "/v1/job/{id}/stable" => jobs::operations::set_stable, Namespace(StableJob),
            "Marks a job version as stable or unstable.";
    }
    "Scaling" on [Main] {
        GET "/v1/job/{id}/scale" => jobs::scaling::status, Namespace(ReadScaling),
            "Reads a job's counts and scaling events.";
        WRITE "/v1/job/{id}/scale" => jobs::scaling::scale, Namespace(ScaleJob), "Scales a task group.";
        GET "/v1/scaling/policies" => jobs::scaling::policies, Namespace(ReadScaling), "Lists scaling policies.";
        GET "/v1/scaling/policy/{id}" => jobs::scaling::policy, Open,
            "Reads a scaling policy, if the caller has `read-job-scaling`.";
    }
    "Deployments" on [Main] {
        GET "/v1/deployments" => deployments::list, Namespace(ReadJob), "Lists deployments.";
        GET "/v1/deployment/{id}" => deployments::read, Deployment(ReadJob), "Reads a deployment.";
        GET "/v1/deployment/allocations/{id}" => deployments::allocations, Deployment(ReadJob),
            "Lists a deployment's allocations.";
        WRITE "/v1/deployment/promote/{id}" => deployments::promote, Deployment(PromoteDeployment),
            "Promotes canaries.";
        WRITE "/v1/deployment/pause/{id}" => deployments::pause, Deployment(PauseDeployment),
            "Pauses or resumes a deployment.";
        WRITE "/v1/deployment/fail/{id}" => deployments::fail, Deployment(FailDeployment), "Fails a deployment.";
        WRITE "/v1/deployment/unblock/{id}" => deployments::unblock, Deployment(UnblockDeployment),
            "Marks a deployment that waits for other regions as successful, in this region.";
        WRITE "/v1/deployment/allocation-health/{id}" => deployments::set_health, Deployment(SetAllocHealth),
            "Sets the health of allocations.";
    }
    "Allocations and evaluations" on [Main] {
        GET "/v1/allocations" => allocations::list, Namespace(ReadJob), "Lists allocations.";
        GET "/v1/allocation/{id}" => allocations::read, Alloc(ReadJob), "Reads an allocation.";
        WRITE "/v1/allocation/{id}/stop" => allocations::stop, Alloc(AllocLifecycle),
            "Stops and reschedules an allocation.";
        GET "/v1/allocation/{id}/checks" => allocations::checks, Alloc(ReadJob), "Reads an allocation's check results.";
        GET "/v1/allocation/{id}/services" => services::list_by_alloc, Alloc(ReadJob),
            "Lists an allocation's service registrations.";
        GET "/v1/client/allocation/{id}/checks" => allocations::checks, Alloc(ReadJob),
            "Reads an allocation's check results.";
        GET "/v1/evaluations" => evaluations::list, Namespace(ReadJob), "Lists evaluations.";
        DELETE "/v1/evaluations" => evaluations::deletion::delete, Management,
            "Deletes evaluations by ID or filter, while the evaluation broker is paused.";
        GET "/v1/evaluations/count" => evaluations::count, Namespace(ReadJob), "Counts evaluations.";
        GET "/v1/evaluation/{id}" => evaluations::read, Eval(ReadJob), "Reads an evaluation.";
        GET "/v1/evaluation/{id}/allocations" => evaluations::allocations, Eval(ReadJob),
            "Lists an evaluation's allocations.";
    }
    "Nodes and node pools" on [Main] {
        GET "/v1/nodes" => nodes::list, AnyOf(Kind::Node, Read), "Lists nodes.";
        GET "/v1/node/{id}" => nodes::read, Node(Read), "Reads a node.";
        GET "/v1/node/{id}/allocations" => nodes::allocations, Node(Read), "Lists a node's allocations.";
        WRITE "/v1/node/{id}/evaluate" => nodes::evaluate, Node(Write), "Evaluates the jobs on a node.";
        WRITE "/v1/node/{id}/purge" => nodes::purge, Node(Write), "Removes a node that is down and empty, or in compatibility mode any.";
        WRITE "/v1/node/{id}/drain" => nodes::drain, Node(Write), "Starts or cancels a drain.";
        WRITE "/v1/node/{id}/eligibility" => nodes::eligibility, Node(Write), "Sets a node's scheduling eligibility.";
        GET "/v1/node/pools" => node_pools::list, AnyOf(Kind::NodePool, Read), "Lists node pools.";
        WRITE "/v1/node/pools" => node_pools::set, AnyOf(Kind::NodePool, Write),
            "Creates or updates a node pool; the handler checks its name.";
        GET "/v1/node/pool/{name}" => node_pools::read, Named(Kind::NodePool, Read), "Reads a node pool.";
        WRITE "/v1/node/pool/{name}" => node_pools::set, Named(Kind::NodePool, Write),
            "Creates or updates a node pool.";
        DELETE "/v1/node/pool/{name}" => node_pools::delete, Named(Kind::NodePool, Destroy), "Deletes a node pool.";
        GET "/v1/node/pool/{name}/nodes" => node_pools::nodes, Named(Kind::NodePool, Read), "Lists a pool's nodes.";
        GET "/v1/node/pool/{name}/jobs" => node_pools::jobs, Named(Kind::NodePool, Read), "Lists a pool's jobs.";
    }
    "Forwarded to a node" on [Main] {
        ANY "/v1/client/allocation/{id}/{*rest}" => client::allocation, AgentRoute,
            "Restart, signal, stats, gc, exec and check updates.";
        GET "/v1/client/fs/{verb}/{id}" => client::files, AgentRoute, "An allocation's files and logs.";
        GET "/v1/client/stats" => client::node, All(Kind::Node, Read),
            "Reads the resource usage of the node `?node_id`.";
        GET "/v1/client/routes" => client::routes, All(Kind::Node, Read),
            "Reads a node's data path routes, as `/v1/mesh/routes`.";
        GET "/v1/client/addresses" => client::node, All(Kind::Node, Read),
            "The addresses of pools as one node sees them, in the form of `/v1/mesh/addresses`.";
        GET "/v1/client/flows" => client::node, All(Kind::Node, Read), "A node's `/v1/mesh/flows`.";
        GET "/v1/client/events" => client::node, All(Kind::Node, Read), "A node's `/v1/mesh/events`.";
        GET "/v1/client/trace" => client::node, All(Kind::Node, Read), "A node's `/v1/mesh/trace`.";
        GET "/v1/client/gc" => client::node, All(Kind::Node, Write), "Garbage collects a node's terminal allocations.";
        WRITE "/v1/client/gc" => client::node, All(Kind::Node, Write), "The same.";
        GET "/v1/client/images" => client::node, All(Kind::Node, Read), "Lists the images of a node's built-in runtime.";
        WRITE "/v1/client/images/pull" => client::node, All(Kind::Node, Write), "Pulls `Image` to a node.";
        WRITE "/v1/client/images/prune" => client::node, All(Kind::Node, Write), "Removes a node's unused images.";
        GET "/v1/client/metadata" => client::node, All(Kind::Node, Read), "Reads a node's metadata.";
        WRITE "/v1/client/metadata" => client::node, All(Kind::Node, Write), "Updates a node's dynamic metadata.";
    }
    "Services" on [Main] {
        GET "/v1/services" => services::list, ServiceList,
            "Lists services by namespace. With `?held=true`, also those that have lost all their instances.";
        GET "/v1/service/{name}" => services::read, Service(Read), "Lists a service's instances.";
        DELETE "/v1/service/{name}/{id}" => services::deregister, Service(Write),
            "Deregisters an external instance.";
    }
    "Variables" on [Main] {
        GET "/v1/vars" => variables::list, AnyOf(Kind::Variable, List), "Lists variables, without their items.";
        GET "/v1/var/{*path}" => variables::read, Variable(Read), "Reads a variable.";
        WRITE "/v1/var/{*path}" => variables::set, Variable(Write),
            "Writes a variable, or acquires, renews or releases its lock.";
        DELETE "/v1/var/{*path}" => variables::delete, Variable(Destroy), "Deletes a variable.";
        GET "/v1/var-history/{*path}" => variables::history::list, Variable(Read),
            "Lists a variable's last versions. `?version` reads one with its items, and also needs `write`.";
        WRITE "/v1/var-revert/{*path}" => variables::history::revert, Variable(Write),
            "Writes the items of `?version` again; also needs `read`, and takes `?cas`.";
    }
    "Volumes and CSI plugins" on [Main] {
        GET "/v1/volumes" => volumes::list, Open,
            "Lists CSI volumes (`csi-list-volume`), or with `?type=host` dynamic host volumes (`host-volume-read`).";
        WRITE "/v1/volume/host/create" => volumes::host::create, BodyNamespace(CreateHostVolume),
            "Creates or updates a host volume through a node's plugin.";
        WRITE "/v1/volume/host/register" => volumes::host::register, BodyNamespace(RegisterHostVolume),
            "Registers a directory of a node as a host volume.";
        GET "/v1/volume/host/{id}" => volumes::host::read, Namespace(ReadHostVolume), "Reads a host volume.";
        DELETE "/v1/volume/host/{id}" => volumes::host::delete, Namespace(DeleteHostVolume),
            "Deletes a host volume; with `?force=true`, even if its node is down.";
        DELETE "/v1/volume/host/{id}/delete" => volumes::host::delete, Namespace(DeleteHostVolume), "The same.";
        WRITE "/v1/volume/host/{id}/move" => volumes::moves::begin, Namespace(CreateHostVolume),
            "Begins to move a host volume to `Node`; also needs `host-volume-delete`.";
        WRITE "/v1/volume/host/{id}/recover" => volumes::recovery::begin, Namespace(BackUpHostVolume),
            "Begins to [recover a lost volume](volumes.md#recovery), unless `DryRun` is set; also needs what a move needs. \
             Takes `?store`, and in `?empty` the names of the volumes that get no backup, with commas.";
        DELETE "/v1/volume/host/{id}/move" => volumes::moves::cancel, Namespace(CreateHostVolume),
            "Cancels its move; also needs `host-volume-delete`.";
        GET "/v1/volumes/status" => volumes::status::list, Namespace(ReadHostVolume),
            "Lists dynamic and static host volumes with their use, claims, backups and moves. Takes `?volume`, \
             `?node_id` and `?ask_nodes=false`.";
        GET "/v1/volumes/claims" => volumes::claims::list, Namespace(ReadHostVolume),
            "Lists the claims on volumes. With `?job_id` and `?system=true`, also a system job's volumes.";
        DELETE "/v1/volumes/claim/{id}" => volumes::claims::delete, Namespace(DeleteHostVolume), "Releases a claim.";
        GET "/v1/volumes/backups" => volumes::backups::list, Namespace(BackUpHostVolume),
            "Lists the backups of `?volume`. Takes `?node` and `?store`.";
        WRITE "/v1/volumes/backups" => volumes::backups::create, Namespace(BackUpHostVolume),
            "Begins a backup of `Volume`.";
        DELETE "/v1/volumes/backup/{id}" => volumes::backup_upkeep::delete, Namespace(BackUpHostVolume),
            "Deletes a backup of `?volume`; also needs `host-volume-delete`.";
        WRITE "/v1/volumes/verify" => volumes::backup_upkeep::verify, Namespace(BackUpHostVolume),
            "Begins to [read back](volumes.md#verification) the newest backup of `Volume`, or `Backup`, or `All`. \
             Takes `?store`.";
        WRITE "/v1/volumes/cancel" => volumes::backup_upkeep::cancel, Namespace(BackUpHostVolume),
            "Cancels the backup, restore or verification of `Volume`.";
        WRITE "/v1/volumes/accept" => volumes::backup_upkeep::accept, Namespace(BackUpHostVolume),
            "Takes the directory of `Volume` on `Node` as it is, although another had the data. Also needs `host-volume-delete`.";
        WRITE "/v1/volumes/stores" => volumes::stores::review, ClusterManagement,
            "Lists the stores for backups and snapshots, or only `Name`, with the `State` that each machine finds: `own`, `new`, \
             `foreign` or `missing`. `TakeOver` takes the foreign ones, and `StartAnew` the missing ones.";
        WRITE "/v1/volumes/restore" => volumes::backups::restore, Namespace(BackUpHostVolume),
            "Begins to [restore a backup](volumes.md#restores) of `Volume`.";
        GET "/v1/volume/csi/{id}" => volumes::read, Namespace(ReadVolume), "Reads a volume.";
        WRITE "/v1/volume/csi/{id}" => volumes::register, Namespace(WriteVolume), "Registers an existing volume.";
        DELETE "/v1/volume/csi/{id}" => volumes::deregister, Namespace(WriteVolume),
            "Deregisters a volume and keeps its storage.";
        WRITE "/v1/volume/csi/{id}/create" => volumes::create, Namespace(WriteVolume),
            "Creates and registers a volume.";
        DELETE "/v1/volume/csi/{id}/delete" => volumes::delete, Namespace(WriteVolume),
            "Deregisters a volume and deletes its storage.";
        DELETE "/v1/volume/csi/{id}/detach" => volumes::detach, Namespace(MountVolume),
            "Detaches a volume from the node `?node`.";
        GET "/v1/plugins" => volumes::plugins::list, All(Kind::Plugin, List), "Lists CSI plugins.";
        GET "/v1/plugin/csi/{id}" => volumes::plugins::read, All(Kind::Plugin, Read), "Reads a CSI plugin.";
    }
    "Namespaces and quotas" on [Main] {
        GET "/v1/namespaces" => namespaces::list, Open, "Lists the namespaces in which the caller has a capability.";
        WRITE "/v1/namespace" => namespaces::set, Management, "Creates or updates a namespace.";
        GET "/v1/namespace/{name}" => namespaces::read, Open, "Reads a namespace in which the caller has a capability.";
        WRITE "/v1/namespace/{name}" => namespaces::set_by_name, Management, "Creates or updates a namespace.";
        DELETE "/v1/namespace/{name}" => namespaces::delete, Management, "Deletes a namespace.";
        GET "/v1/quotas" => quotas::list, All(Kind::Quota, Read), "Lists quotas.";
        WRITE "/v1/quota" => quotas::set, All(Kind::Quota, Write), "Creates or updates a quota.";
        GET "/v1/quota/{name}" => quotas::read, All(Kind::Quota, Read), "Reads a quota.";
        WRITE "/v1/quota/{name}" => quotas::set_by_name, All(Kind::Quota, Write), "Creates or updates a quota.";
        DELETE "/v1/quota/{name}" => quotas::delete, All(Kind::Quota, Write), "Deletes a quota.";
        GET "/v1/quota-usages" => quotas::usages, All(Kind::Quota, Read), "Lists the usage of all quotas.";
        GET "/v1/quota/usage/{name}" => quotas::usage, All(Kind::Quota, Read), "Reads a quota's usage.";
    }
    "Nomad Enterprise" on [Main] {
        GET "/v1/operator/license" => enterprise::license, Open, "Responds with 204: no license is needed.";
        ANY "/v1/sentinel/{*rest}" => enterprise::unavailable, Unsupported, "Sentinel policies.";
        ANY "/v1/recommendation" => enterprise::unavailable, Unsupported, "Sizing recommendations.";
        ANY "/v1/recommendation/{*rest}" => enterprise::unavailable, Unsupported, "The same.";
        ANY "/v1/recommendations" => enterprise::unavailable, Unsupported, "The same.";
        ANY "/v1/recommendations/apply" => enterprise::unavailable, Unsupported, "The same.";
    }
    "Search and events" on [Main] {
        WRITE "/v1/search" => search::by_prefix, Open, "Finds ids by prefix, among what the caller may read.";
        WRITE "/v1/search/fuzzy" => search::fuzzy, Open, "Finds names by substring, among what the caller may read.";
        GET "/v1/event/stream" => events::stream::open, Open,
            "Streams events as JSON lines; the handler checks each topic.";
        POST "/meshctl.v1.Events/Follow" => events::grpc::follow, Open,
            "Streams events over gRPC; the handler checks each topic.";
    }
    "Status" on [Main] {
        GET "/v1/status/leader" => status::leader, Open, "Returns the leader's RPC address.";
        GET "/v1/status/peers" => status::peers, Open, "Lists the RPC addresses of the voters.";
    }
    "The server's agent" on [Main] {
        GET "/v1/regions" => status::regions, Open, "Lists the local region and the linked ones.";
        GET "/v1/agent/self" => agent::agent_self, All(Kind::Agent, Read),
            "Reads the configuration and Raft statistics.";
        GET "/v1/agent/members" => agent::members, All(Kind::Node, Read), "Lists the servers and their status.";
        GET "/v1/agent/servers" => status::peers, All(Kind::Agent, Read), "Lists the RPC addresses of the voters.";
        GET "/v1/agent/schedulers" => schedulers::list, All(Kind::Agent, Read), "Lists the scheduler threads.";
        GET "/v1/agent/schedulers/config" => schedulers::config, All(Kind::Agent, Read),
            "Reads the number of scheduler threads, and the job types that they plan.";
        WRITE "/v1/agent/schedulers/config" => schedulers::set_config, All(Kind::Agent, Write),
            "Sets both until the next restart.";
        WRITE "/v1/agent/servers" => agent::set_servers, All(Kind::Agent, Write),
            "On a client: replaces the configured servers with `?address`.";
        WRITE "/v1/agent/join" => agent::join, Cluster(Kind::Agent, Write), "Joins the servers at `?address`.";
        GET "/v1/agent/keyring/list" => agent::list_keys, All(Kind::Agent, Write),
            "Lists the fingerprints of the server's join keys.";
        WRITE "/v1/agent/force-leave" => agent::force_leave, Cluster(Kind::Agent, Write),
            "Removes the failed server `?node`.";
        GET "/v1/agent/health" => agent::health, Open, "Responds with 500 if there is no leader or the disk is full.";
        GET "/v1/agent/monitor" => diagnostics::monitor, All(Kind::Agent, Read),
            "Streams the log of this server, of `?server_id` or of the node `?node_id`.";
        GET "/v1/agent/host" => diagnostics::host, All(Kind::Agent, Read), "Describes the host of one of them.";
        GET "/v1/agent/pprof/{profile}" => diagnostics::profile, All(Kind::Agent, Write),
            "Returns the CPU time (`profile`) or number (`goroutine`) of its threads, or its `cmdline`.";
    }
    "Operator" on [Main] {
        GET "/v1/operator/raft/configuration" => raft::configuration, All(Kind::Operator, Read),
            "Lists the Raft peers.";
        DELETE "/v1/operator/raft/peer" => raft::remove_peer, Cluster(Kind::Operator, Write),
            "Removes the peer `?id` or `?address`.";
        WRITE "/v1/operator/raft/transfer-leadership" => raft::transfer_leadership, Cluster(Kind::Operator, Write),
            "Transfers leadership.";
        GET "/v1/operator/autopilot/configuration" => autopilot::settings, All(Kind::Operator, Read),
            "Reads the autopilot configuration.";
        WRITE "/v1/operator/autopilot/configuration" => autopilot::set, Cluster(Kind::Operator, Write),
            "Updates the autopilot configuration.";
        GET "/v1/operator/autopilot/health" => autopilot::health, All(Kind::Operator, Read),
            "Reads the health of the servers; 429 if any is unhealthy.";
        GET "/v1/operator/scheduler/configuration" => scheduler::settings, All(Kind::Operator, Read),
            "Reads the scheduler configuration.";
        WRITE "/v1/operator/scheduler/configuration" => scheduler::set, All(Kind::Operator, Write),
            "Updates the scheduler configuration.";
        GET "/v1/operator/snapshot" => snapshot::save, ClusterManagement, "Downloads a snapshot of the whole state.";
        WRITE "/v1/operator/snapshot" => snapshot::restore, ClusterManagement, "Replaces the state with a snapshot.";
        GET "/v1/operator/ca" => ca::status, All(Kind::Operator, Read),
            "Lists the certificate authorities and the progress of a rotation.";
        WRITE "/v1/operator/ca/rotate" => ca::rotate, Cluster(Kind::Operator, Write), "Starts a CA rotation.";
        WRITE "/v1/operator/ca/retire" => ca::retire, Cluster(Kind::Operator, Write), "Stops trusting the old CA.";
        GET "/v1/operator/keyring/keys" => keyring::list, Management, "Lists the keys that sign workload identities.";
        WRITE "/v1/operator/keyring/rotate" => keyring::rotate, Management, "Creates a new signing key.";
        DELETE "/v1/operator/keyring/key/{id}" => keyring::remove, Management, "Removes a signing key.";
        GET "/.well-known/jwks.json" => keyring::jwks, Open, "Returns the public signing keys.";
        GET "/.well-known/openid-configuration" => keyring::oidc_discovery, Open,
            "Returns the OIDC discovery document.";
        WRITE "/v1/system/gc" => system::collect_garbage, Management, "Runs garbage collection now.";
        WRITE "/v1/system/reconcile/summaries" => system::reconcile_summaries, Management,
            "Does nothing: summaries are computed on demand.";
    }
};
