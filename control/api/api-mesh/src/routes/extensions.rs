//! The routes under `/v1/mesh/`, which neither Nomad nor Consul has.

use crate::{
    addresses, audit_log, autoscaling, cluster_routes, external_services, health, image_tags, images, imports,
    job_routes, join_tokens, lists, mtls, nodes, placement, recovery, regions, traffic,
};
use acl::Capability::{ListJobs, ReadJob, ReadLogs, RegisterJob};
use acl::Kind;
use acl::Verb::{Read, Write};
use api_core::routes::Requirement::{
    All, Alloc, AnyOf, Cluster, ClusterManagement, Deployment, Namespace, Node, Open, Service, ServiceList,
};
use api_core::routes::Section;
use api_core::sections;

pub static SECTIONS: &[Section] = sections! {
    "Extensions" on [Main] {
        GET "/v1/mesh/jobs/health" => health::jobs, Namespace(ListJobs),
            "Lists jobs with their `State`, `Desired` and `Healthy` allocations and, for callers who may read the job, \
             the first `Cause`. Takes `?namespace`, `?prefix` and `?include_children`.";
        GET "/v1/mesh/job/{id}/health" => health::job, Namespace(ReadJob),
            "Returns a job's `State`, `Desired`, `Healthy`, `Causes`, `OmittedCauses`, and the `Analyses` of its \
             canaries. A cause has `Kind`, `Severity`, `Message`, `Hint`, `Group`, `Task`, `Count`, `AllocID`, \
             `NodeName`, `JobVersion`, `Time` and `HasLogs`. Takes `?namespace`.";
        GET "/v1/mesh/job/{id}/routes" => job_routes::read, Namespace(ReadJob),
            "Waits until up to 16 nodes have the job's kernel ports and HTTP routes. Returns the `Failures` of those \
             that none of them serves, and `Warnings` for those that some do not. Takes `?namespace`.";
        GET "/v1/mesh/job/{id}/autoscaling" => autoscaling::job, Namespace(ReadJob),
            "Returns the job's `Groups` that scale themselves, each with `Name`, `Count`, `Min`, `Max`, `DryRun`, \
             `Status`, its `Decisions` (`Time`, `Message`) and the `History` of the last hour (`Time`, `Load`, \
             `Count`). Takes `?namespace`.";
        GET "/v1/mesh/deployment/{id}/health" => health::deployment, Deployment(ReadJob),
            "Returns what holds a deployment up or made it fail: `Causes`, `OmittedCauses` and `Analyses`. An analysis \
             has `Group`, `Verdict`, `Message`, and the metrics of `Canary` and `Stable`.";
        GET "/v1/mesh/allocation/{id}/health" => health::allocation, Alloc(ReadJob),
            "Returns why an allocation does not work: `Causes` and `OmittedCauses`.";
        GET "/v1/mesh/job/{id}/scores" => placement::scores, Namespace(ReadJob),
            "Scores every node for each group of a job. Takes `?namespace`. Returns, by group and best first: \
             `NodeID`, `NodeName`, `Scores`, `NormScore`, `ConstraintsFiltered` and `DimensionsExhausted`.";
        GET "/v1/mesh/images" => images::list, Namespace(ReadJob),
            "Lists the pushed images of `?namespace`: `Name`, `ID`, `Layers`, `Size`, `PushedAt` and `Nodes`.";
        WRITE "/v1/mesh/images" => images::push, Namespace(RegisterJob),
            "Pushes the image with `Name`, `ID` and `Layers`. Returns the `Missing` blobs, or else the `Image`.";
        DELETE "/v1/mesh/images" => images::remove, Namespace(RegisterJob), "Removes the pushed images `?name`.";
        WRITE "/v1/mesh/image-blob/{id}" => images::upload, Namespace(RegisterJob),
            "Uploads an image's layer or configuration, which may be compressed. Its ID is the SHA-256 of its content.";
        WRITE "/v1/mesh/image-digest" => image_tags::resolve, Namespace(RegisterJob),
            "Has a node ask the registry for the digest of the image `Name`. With `Local` it is that of a node's copy, and \
             with `AllocID` too that of the copy which this allocation runs.";
        GET "/v1/mesh/image-platforms" => image_tags::platforms, Namespace(ReadJob),
            "Lists the platforms of the nodes that can run pushed images, such as `linux/amd64`.";
        GET "/v1/mesh/rebalance" => placement::rebalance, All(Kind::Operator, Read),
            "Lists the moves that a rebalance would make, at most `?max` (100). Each has `AllocID`, `Name`, \
             `FromNodeID`, `FromNodeName`, `ToNodeID`, `ToNodeName`, `Score` and `ScoreThere`.";
        WRITE "/v1/mesh/rebalance" => placement::rebalance_now, All(Kind::Operator, Write),
            "Makes those moves, at most `?max` (100). Returns `Moves`, `EvalIDs` and `Index`.";
        GET "/v1/mesh/nodes" => nodes::capacity_list, AnyOf(Kind::Node, Read),
            "Lists node capacity: `ID`, `Name`, `Datacenter`, `NodePool`, `NodeClass`, `MeshStatus`, `Drain`, \
             `SchedulingEligibility`, `Allocations`, `CpuShares`, `CpuSharesUsed`, `MemoryMB` and `MemoryMBUsed`.";
        GET "/v1/mesh/node/{id}/usage" => nodes::usage, Node(Read),
            "Returns a node's resource usage and, in `Allocations` by id, that of its allocations that the caller may \
             read.";
        WRITE "/v1/mesh/node/{id}/bar" => nodes::revoke, ClusterManagement,
            "Revokes a node's certificate. A purged node needs its full id. Returns `NodeID`.";
        WRITE "/v1/mesh/nodes/give-up" => nodes::give_up, All(Kind::Node, Write),
            "After recovery from a snapshot, reschedules the allocations of nodes that have not rejoined. Returns \
             `NodeIDs`.";
        GET "/v1/mesh/recovery/jobs" => recovery::list_jobs, ClusterManagement,
            "After the loss of all servers, lists the jobs for which nothing is placed until a user submits them. \
             Returns `Jobs`, each with `Namespace`, `ID`, `Type` and `Version`.";
        WRITE "/v1/mesh/recovery/jobs" => recovery::accept_jobs, ClusterManagement,
            "Submits the service and system jobs of that list as they are. Returns them, with an `Error` if one was \
             refused.";
        WRITE "/v1/mesh/service/{name}" => external_services::register, Service(Write),
            "Registers an external instance. Takes `?namespace` and a body with `Address`, `Port`, and optionally \
             `VipPort`, `Tags`, `Weight` (1) and `Datacenter` (`dc1`). Returns `null`.";
        WRITE "/v1/mesh/tokens" => join_tokens::create, ClusterManagement,
            "Creates a join token. The body has `Role` (`server`, `agent` or `region`), and optionally `Uses` (1) and \
             `TTL` (`1h`). Returns `ID`, `Token`, `Role`, `Uses` and `ExpiresAt`.";
        GET "/v1/mesh/tokens" => join_tokens::list, ClusterManagement,
            "Lists the join tokens that can still be used: `ID`, `Role`, `Uses` and `ExpiresAt`.";
        DELETE "/v1/mesh/tokens/{id}" => join_tokens::revoke, ClusterManagement,
            "Revokes a join token. Machines that have joined with it stay. Returns `null`.";
        GET "/v1/mesh/regions" => regions::list, All(Kind::Operator, Read),
            "Lists linked regions: `Name`, `Servers`, `Status`, `Admission`, `Via`, `Connection`, `RoundTripMs`, `Members`, \
             `Exports`, `Imports`, `Problems`, and for an unreachable one `Since` and `Reason`. With `?all`, also those \
             that are known by gossip alone, and revoked ones.";
        GET "/v1/mesh/imports" => imports::list, Open,
            "Lists the services that other regions export to this one and that the token may read: `Region`, `Service`, \
             `Namespace`, the virtual `Address` here, `Ports`, `Datacenters`, how many of its `Instances` are `Healthy`, \
             and whether the region is `Reachable`, so that these are current.";
        WRITE "/v1/mesh/regions" => regions::join, ClusterManagement,
            "Links with another region. The body has its join `Token` and the RPC addresses of its `Servers`. Returns \
             the link as in the list.";
        DELETE "/v1/mesh/region/{name}" => regions::leave, ClusterManagement,
            "Removes a link, and revokes the region. Returns `Untold`: why it could not be notified, or `null`.";
        DELETE "/v1/mesh/region/{name}/revocation" => regions::forget, ClusterManagement,
            "Lets members introduce a revoked region again. Returns `null`.";
    }
    "Address pools" on [Main] {
        GET "/v1/mesh/address-pools" => addresses::list_pools, All(Kind::Node, Read),
            "Lists the pools, each with `Name`, `Ranges`, `RouteTable`, `Nodes`, `NodeMeta`, `Namespaces` and `Ingress`.";
        WRITE "/v1/mesh/address-pools" => addresses::set_pool, Cluster(Kind::Operator, Write),
            "Creates or replaces a pool, given as in the list. Returns `null`.";
        DELETE "/v1/mesh/address-pool/{name}" => addresses::delete_pool, Cluster(Kind::Operator, Write),
            "Deletes a pool of which no service has an address. Returns `null`.";
        GET "/v1/mesh/addresses" => addresses::list, All(Kind::Node, Read),
            "Asks the pools' nodes, and lists each `Address` in use with its `Pool`, `Services` (none for the ingress), \
             `Holders`, the `Reason` of its last move and `Since` when, `Problems`, and the MAC address of a `Foreign` \
             machine that answers for it.";
    }
    "Audit log" on [Main] {
        GET "/v1/mesh/audit" => audit_log::search, ClusterManagement,
            "Searches the logs of all servers. Takes `?since`, `?until`, `?kind`, `?result`, `?identity`, `?namespace`, \
             `?object`, `?source`, `?server`, `?text` and `?limit` (100, at most 1000). Returns `Lines`, newest first, \
             the `until` of the `Next` page, and the servers that left it `Unanswered`.";
        GET "/v1/mesh/audit/verify" => audit_log::verify, ClusterManagement,
            "Verifies the log of each server, or of `?server`. Returns `Servers`, each with its `Problems`, and those \
             that left it `Unanswered`.";
    }
    "Service mesh" on [Main] {
        GET "/v1/mesh/mtls" => mtls::status, All(Kind::Operator, Read),
            "Returns `Modes`, each with its `Scope`, the `Mode` that is asked for, its `Source` and the `Stage` that is \
             in effect; whether all have `Settled`; the nodes that the rollout is `Waiting` for and those with other \
             `Problems`; the number of open `PlainConnections`; `Audit` and `ClosesRevoked`.";
        WRITE "/v1/mesh/mtls/mode" => mtls::set_mode, Cluster(Kind::Operator, Write),
            "Sets `Mode` (`off`, `permissive`, `strict` or `inherit`) for the cluster, or for a `Scope` with \
             `Namespace`, `Service` or both. Returns `Index` at once; the rollout follows.";
        WRITE "/v1/mesh/mtls/audit" => mtls::set_audit, Cluster(Kind::Operator, Write),
            "Sets `Audit` (`on`, `off` or `inherit`) for the cluster or a `Scope`: intentions then deny nothing, and \
             count what they would deny. `KeepsDenials` sets for all scopes that they go on denying. Returns `Index`.";
        WRITE "/v1/mesh/mtls/revocation" => mtls::set_revocation, Cluster(Kind::Operator, Write),
            "Sets `ClosesRevoked`: whether open connections end when intentions no longer allow them. Returns `Index`.";
    }
    "Traffic" on [Main] {
        GET "/v1/mesh/traffic/summary" => traffic::summary, ServiceList,
            "Returns `Traffic` during the last `?window` (`1m`, at most `1h`), and `Usage` with `CpuMHz` and \
             `MemoryBytes`. The scope is `?namespace` (`*` for all), or one of `?service`, `?route`, `?job`, `?alloc` \
             and `?node`, or `?service` with `?route`, `?caller` or `?alloc`; the token must be allowed to read it. \
             `Traffic` has, per second, `Rate` (requests and connections), `ErrorRate`, `RequestRate`, \
             `ConnectionRate`, `BytesInRate` and `BytesOutRate`; `ErrorRatio`, `P50Ms`, `P90Ms` and `P99Ms`; and the \
             totals `Requests`, `Status4xx`, `Status5xx`, `Unavailable`, `Timeouts`, `Connections`, \
             `ConnectionsFailed`, `Errors`, `Resets`, `Drops`, `BytesIn` and `BytesOut`; the refusals `Denied`, \
             `WouldDeny`, `RefusedPlain`, `ForgedSource`, `WrongIdentity`, `ExpiredCertificate` and \
             `UntrustedCertificate`; and for services, routes and edges their `Transports` and `Encryption` (`mtls`, \
             `same_node`, `plain`, `mixed` or `null`).";
        GET "/v1/mesh/traffic/series" => traffic::series, ServiceList,
            "Returns a scope's rates, latency and usage during the last `?range` (`1h`, at most `24h`), as arrays with \
             a value for each of `Times` and `null` in gaps. `StepSeconds` is 10 up to an hour, and 600 above. \
             `Deployments` has those that began in the range: `ID`, `Namespace`, `JobID`, `JobVersion`, `Status` and \
             `Time`.";
        GET "/v1/mesh/traffic/map" => traffic::service_map, ServiceList,
            "Returns who has called whom: `Nodes` with `ID`, `Kind`, `Name`, `Namespace` and `Traffic`, and `Edges` \
             with `From`, `To`, `Sources` and `Traffic`. Callers that the token may not read are one node, `hidden`. \
             Takes `?namespace`, `?service`, `?window` and `?limit` (500 edges, at most 5000); failing edges come \
             first, and `Omitted` counts the rest.";
        GET "/v1/mesh/traffic/top" => traffic::top_list, ServiceList,
            "Returns `Rows` with `Traffic`, one for each `?by`: `service` (the default), `route`, `instance`, `edge`, \
             `job`, `alloc` or `node`. Takes a scope, `?window`, `?sort` (`rate`, `errors`, `p99` or `bytes`) and \
             `?limit` (100, at most 10000); `Omitted` counts the rest.";
        GET "/v1/mesh/traffic/intentions" => traffic::suggest_intentions, ServiceList,
            "Compares the calls of the last `?window` (`24h`) with the intentions: `Missing` ones, calls that are \
             `Denied`, and those of `Unnamed` callers, each with `Source`, `Destination`, `Calls`, `Denied`, \
             `WouldDeny` and `IsEnforced`. `Covered` counts the other edges, and `Withheld` the services whose \
             intentions the token may not read. Takes `?namespace` and `?service`.";
        GET "/v1/mesh/traffic/status" => traffic::status, All(Kind::Node, Read),
            "Describes this server's store of metrics: `Series`, `SeriesMax`, `Bytes`, `BytesMax`, how many flows were \
             `Folded` and reports `Refused`, and `Since` when it has data.";
    }
    "Sorted lists" on [Main] {
        GET "/v1/mesh/list/jobs" => lists::jobs::list, Namespace(ListJobs),
            "Returns one page of jobs in `Rows`, the `Total` of all pages, and counts by state in `Statuses`. Takes \
             `?namespace`, `?search` (a part of the name), `?status`, `?sort` (`id`, `namespace`, `type`, `status`, \
             `healthy`, `submitted`), `?reverse`, `?offset` and `?limit` (50, at most 1000). A row has `ID`, \
             `Namespace`, `Type`, `Status`, `Healthy`, `Desired`, `SubmitTime`, and with `read-job` the `Cause`. Only a \
             search lists the runs of periodic and parameterized jobs.";
        GET "/v1/mesh/list/allocations" => lists::allocations::list, Namespace(ReadJob),
            "The same for allocations. Also takes `?job`, `?node`, `?deployment` and `?evaluation`, and sorts by \
             `created`, `id`, `namespace`, `job`, `group`, `node`, `status`, `version`, `restarts`, `cpu` or `memory`. \
             A row has `ID`, `Namespace`, `JobID`, `Group`, `Index`, `NodeID`, `NodeName`, `Status`, `Stopping`, \
             `Canary`, `Healthy`, `Version`, `Restarts`, `CpuShares`, `MemoryMB` and `CreateTime`.";
        GET "/v1/mesh/list/evaluations" => lists::evaluations::list, Namespace(ReadJob),
            "The same for evaluations. Also takes `?job`, and sorts by `created`, `id`, `namespace`, `job`, `status`, \
             `trigger`, `priority` or `unplaced`. A row has `ID`, `Namespace`, `JobID`, `Status`, `TriggeredBy`, \
             `Priority`, `Unplaced` and `CreateTime`.";
    }
    "Routes of the cluster" on [Main] {
        GET "/v1/mesh/cluster/routes" => cluster_routes::list, ServiceList,
            "Returns `Routes` (HTTP routes, kernel ports and virtual addresses, with their `Targets`), `Services` \
             with their `Callers` and the causes of failures, `Overrides` and `LaggingNodes`. With slots, an HTTP route has \
             its `Way`, and a management token gets the `Balancer`'s nodes, slots and rules. Takes `?namespace`, \
             `?service`, `?route`, `?window` (`1m`), `?targets=false` and `?targets_max` (for each route).";
        GET "/v1/mesh/cluster/tap" => cluster_routes::tap::follow, Namespace(ReadLogs),
            "Streams what `/v1/mesh/tap` does, from up to 64 nodes or from `?node_id`. Takes its filters.";
        GET "/v1/mesh/cluster/unmatched" => cluster_routes::unmatched::list, Namespace(ReadLogs),
            "Sums `/v1/mesh/unmatched` of up to 64 nodes, or gives that of `?node_id`. `NodesMissing` counts the others.";
        WRITE "/v1/mesh/cluster/try" => cluster_routes::attempt::run, Namespace(ReadJob),
            "Tries each step of a call to `Target`, with `Headers`, `From`, `Node` and `Client`, and returns the `Steps`. \
             `From` needs `alloc-exec`.";
        GET "/v1/mesh/cluster/trace-url" => cluster_routes::trace::explain, Namespace(ReadJob),
            "The same as `/v1/mesh/trace-url`, by the catalog's routes or by those of `?node_id`.";
    }
    "Data path" on [] {
        GET "/v1/mesh/tap", All(Kind::Node, Read),
            "Streams JSON lines whose `Type` is `request`, `flow`, `notice`, `skipped` or `heartbeat`, for the \
             namespaces in which the caller has `read-logs`. Filters: `?namespace`, `?service`, `?only`, `?client`, \
             `?failed`, `?route`, `?status`, `?method`, `?path`, `?min_duration_ms`. `?rate` (100) limits the events \
             per second.";
        GET "/v1/mesh/unmatched", All(Kind::Node, Read),
            "The `Calls` of the last minute that have matched no name, port or route, for the namespaces in which the \
             caller has `read-logs`.";
        GET "/v1/mesh/trace-url", All(Kind::Node, Read),
            "Explains what the ingress does with a request for `?url`, with the lines `?headers`, from `?client`. \
             Returns `Explanation`, and the `AllocID` and `InstanceNode` of the chosen instance.";
        GET "/v1/mesh/routes", All(Kind::Node, Read),
            "Returns the node's data path: `node`, `generation`, `services` with their `frontends`, `backends` and \
             `http` routes, packet counts by reason in `drops`, `notices`, `uplink_mode` and the fill of the BPF \
             `tables`. `?reasons=true` adds the failing checks, `?calls=true` requests by instance, \
             `?ports=true` the node's ports.";
        GET "/v1/mesh/flows", All(Kind::Node, Read),
            "Lists tracked connections, filtered by `?client`, `?dialled`, `?backend` and `?port`, at most `?limit` \
             (100). Returns `node`, the count `matching`, and `flows`.";
        GET "/v1/mesh/events", All(Kind::Node, Read),
            "Streams one JSON line per packet event, with `at_ms`, `proto`, `client`, `dialled`, `service`, \
             `verdict`, `reason` and `backend`. Filters: `?client`, `?dialled`, `?port`, `?service`, `?verdict`. \
             `?every=N` samples one in N packets of open flows.";
        GET "/v1/mesh/trace", All(Kind::Node, Read),
            "Runs a packet from `?src` to `?dst` (each `ADDRESS:PORT`) through the loaded program. Takes `?proto` \
             (`tcp`), `?established`, and `?any_client` to reach a virtual address from inside. \
             Returns `node`, `packet`, `steps`, `verdict` and `side_effects`.";
    }
};
