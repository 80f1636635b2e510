//! Routes that only agents serve. They have no handler here, but agents have the servers authorize each request.

use acl::Capability::{AllocLifecycle, CollectAllocation, ReadFs, ReadJob, ReadLogs};
use acl::Kind;
use acl::Verb::{Read, Write};
use api_core::routes::Requirement::{All, Alloc, Cluster, Exec, ExecAs, Open, OwnCheck, Service, ServiceList};
use api_core::routes::Section;
use api_core::sections;

pub(super) static SECTIONS: &[Section] = sections! {
    "Allocations on a node" on [] {
        WRITE "/v1/client/allocation/{id}/restart", Alloc(AllocLifecycle), "Restarts tasks.";
        WRITE "/v1/client/allocation/{id}/queue-restart", Alloc(AllocLifecycle),
            "Restarts tasks when the job's limits allow it. The body has one of `TaskName`, `AllTasks` and \
             `Reschedule`, or none. Returns `Queued`, which is false if nothing was done because the job has no limit.";
        WRITE "/v1/client/allocation/{id}/signal", Alloc(AllocLifecycle), "Sends a signal to tasks.";
        GET "/v1/client/allocation/{id}/stats", Alloc(ReadJob), "Reads resource usage.";
        GET "/v1/client/allocation/{id}/gc", Alloc(CollectAllocation), "Garbage collects a terminal allocation.";
        WRITE "/v1/client/allocation/{id}/gc", Alloc(CollectAllocation), "The same.";
        GET "/v1/client/allocation/{id}/exec", Exec, "Runs a command in a task, over a WebSocket.";
        GET "/v1/client/allocation/{id}/exec-as", ExecAs,
            "The same in a container of the built-in runtime, with `?user`, `?dir` and the JSON object `?env`.";
        GET "/v1/client/allocation/{id}/port-forward", Exec,
            "Connects to the allocation's TCP `?port`, over a WebSocket. An empty binary frame ends its direction.";
        WRITE "/v1/client/allocation/{id}/check/{service}/{check}", OwnCheck,
            "Updates a TTL check. The agent needs no token from the allocation itself.";
        GET "/v1/client/fs/ls/{id}", Alloc(ReadFs), "Lists a directory.";
        GET "/v1/client/fs/stat/{id}", Alloc(ReadFs), "Describes a file.";
        GET "/v1/client/fs/cat/{id}", Alloc(ReadFs), "Reads a file.";
        GET "/v1/client/fs/readat/{id}", Alloc(ReadFs), "Reads a part of a file.";
        GET "/v1/client/fs/stream/{id}", Alloc(ReadFs), "Streams a file.";
        GET "/v1/client/fs/logs/{id}", Alloc(ReadLogs), "Reads or follows a task's log.";
    }
    "Consul's agent API" on [ConsulAgent] {
        GET "/v1/agent/self", All(Kind::Agent, Read), "Reads the agent's configuration and statistics.";
        GET "/v1/agent/host", All(Kind::Operator, Read), "Describes the agent's machine.";
        GET "/v1/agent/monitor", Cluster(Kind::Agent, Read), "Streams the agent's log.";
        PUT "/v1/agent/join/{address}", Cluster(Kind::Agent, Write), "Joins the cluster of the server at the address.";
        PUT "/v1/agent/leave", Cluster(Kind::Agent, Write), "Leaves the cluster and ends the agent's process.";
        GET "/v1/agent/version", All(Kind::Agent, Read), "Reads the agent's version.";
        PUT "/v1/agent/reload", All(Kind::Agent, Write), "Reloads the configuration.";
        GET "/v1/agent/metrics", Open, "Returns the agent's metrics.";
        PUT "/v1/agent/token/{kind}", All(Kind::Agent, Write), "Sets one of the agent's own tokens.";
        GET "/v1/agent/services", ServiceList, "Lists the node's services.";
        GET "/v1/agent/checks", ServiceList, "Lists the node's checks.";
        GET "/v1/agent/service/{id}", ServiceList, "Reads a service.";
        GET "/v1/agent/health/service/id/{id}", ServiceList, "Reads a service's health by id.";
        GET "/v1/agent/health/service/name/{name}", Service(Read), "Reads a service's health by name.";
        PUT "/v1/agent/service/register", Open,
            "Registers a service. For this and the following routes, the agent finds the affected service or node and \
             has the servers check the permission for it.";
        PUT "/v1/agent/service/deregister/{id}", Open, "Deregisters a service.";
        PUT "/v1/agent/service/maintenance/{id}", Open, "Sets a service's maintenance mode.";
        PUT "/v1/agent/maintenance", Open, "Sets the node's maintenance mode.";
        PUT "/v1/agent/check/register", Open, "Registers a check.";
        PUT "/v1/agent/check/deregister/{id}", Open, "Deregisters a check.";
        PUT "/v1/agent/check/pass/{id}", Open, "Marks a TTL check as passing.";
        PUT "/v1/agent/check/warn/{id}", Open, "Marks a TTL check as warning.";
        PUT "/v1/agent/check/fail/{id}", Open, "Marks a TTL check as critical.";
        PUT "/v1/agent/check/update/{id}", Open, "Sets a TTL check's status and output.";
    }
};
