//! The routes under `/v1/mesh/`, which neither Nomad nor Consul has.

use super::Section;
use crate::consul::{discovery, external_services};
use crate::mesh::{jobs, join_tokens, nodes, placement, regions};
use crate::routes::Requirement::{All, AnyOf, Management, Namespace, Node, Service};
use acl::Capability::{ReadJob, RegisterJob};
use acl::Kind;
use acl::Verb::{Read, Write};

pub(super) const SECTIONS: &[Section] = sections! {
    "Extensions" on [Main] {
        WRITE "/v1/mesh/job/{id}/restart" => jobs::restart, Namespace(RegisterJob),
            "Replaces all allocations of a job, as an update would. Takes `?namespace`. Returns `EvalID`, \
             `EvalCreateIndex`, `JobModifyIndex` and `Index`.";
        GET "/v1/mesh/job/{id}/scores" => placement::scores, Namespace(ReadJob),
            "Scores every node for each group of a job. Takes `?namespace`. Returns, by group and best first: \
             `NodeID`, `NodeName`, `Scores`, `NormScore`, `ConstraintsFiltered` and `DimensionsExhausted`.";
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
        WRITE "/v1/mesh/node/{id}/bar" => nodes::revoke, Management,
            "Revokes a node's certificate. A purged node needs its full id. Returns `NodeID`.";
        WRITE "/v1/mesh/nodes/give-up" => nodes::give_up, All(Kind::Node, Write),
            "After recovery from a snapshot, reschedules the allocations of nodes that have not rejoined. Returns \
             `NodeIDs`.";
        WRITE "/v1/mesh/service/{name}" => external_services::register, Service(Write),
            "Registers an external instance. Takes `?namespace` and a body with `Address`, `Port`, and optionally \
             `VipPort`, `Tags`, `Weight` (1) and `Datacenter` (`dc1`). Returns `null`.";
        GET "/v1/mesh/service/{name}/checks" => discovery::effective_checks, Service(Read),
            "Lists the checks of a service's instances and of their nodes, in the form of Consul's \
             `/v1/health/checks`. Takes `?namespace` and `?filter`.";
        WRITE "/v1/mesh/tokens" => join_tokens::create, Management,
            "Creates a join token. The body has `Role` (`server`, `agent` or `region`), and optionally `Uses` (1) and \
             `TTL` (`1h`). Returns `Token`, `Role`, `Uses` and `ExpiresAt`.";
        GET "/v1/mesh/regions" => regions::list, All(Kind::Operator, Read),
            "Lists linked regions: `Name`, `Servers`, `Status`, and for an unreachable one `Since` and `Reason`.";
        WRITE "/v1/mesh/regions" => regions::join, Management,
            "Links with another region. The body has its join `Token` and the RPC addresses of its `Servers`. Returns \
             the link as in the list.";
        DELETE "/v1/mesh/region/{name}" => regions::leave, Management,
            "Removes a link. Returns `Untold`: why the other region could not be notified, or `null`.";
    }
    "Data path" on [] {
        GET "/v1/mesh/routes", All(Kind::Node, Read),
            "Returns the node's data path: `node`, `generation`, `services` with their `frontends`, `backends` and \
             `http` routes, packet counts by reason in `drops`, `notices`, `uplink_mode` and the fill of the BPF \
             `tables`.";
        GET "/v1/mesh/flows", All(Kind::Node, Read),
            "Lists tracked connections, filtered by `?client`, `?dialled`, `?backend` and `?port`, at most `?limit` \
             (100). Returns `node`, the count `matching`, and `flows`.";
        GET "/v1/mesh/events", All(Kind::Node, Read),
            "Streams one JSON line per packet event, with `at_ms`, `proto`, `client`, `dialled`, `service`, \
             `verdict`, `reason` and `backend`. Filters: `?client`, `?dialled`, `?port`, `?service`, `?verdict`. \
             `?every=N` samples one in N packets of open flows.";
        GET "/v1/mesh/trace", All(Kind::Node, Read),
            "Runs a packet from `?src` to `?dst` (each `ADDRESS:PORT`) through the loaded program. Takes `?proto` \
             (`tcp`) and `?established`. Returns `node`, `packet`, `steps`, `verdict` and `side_effects`.";
    }
};
