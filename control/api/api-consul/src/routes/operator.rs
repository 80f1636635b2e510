//! Consul's routes about the cluster itself. The handlers of those that change it check `-node-api`.

use crate::operator::{autopilot, coordinates, keyring, members, raft, snapshot, usage};
use acl::Kind;
use acl::Verb::{Read, Write};
use api_core::operator::keyring::reject_change;
use api_core::routes::Requirement::{All, AnyOf, Cluster, ClusterManagement, Named, Open, Unsupported};
use api_core::routes::Section;
use api_core::sections;

pub static SECTIONS: &[Section] = sections! {
    "Members, status and coordinates" on [ConsulDiscovery] {
        GET "/v1/agent/members" => members::list, Open,
            "Lists the nodes that the caller may read, or with `?wan` the servers, as Consul's members.";
        PUT "/v1/agent/force-leave/{name}" => members::force_leave, Cluster(Kind::Operator, Write),
            "Removes a failed node or server.";
        GET "/v1/internal/agent/self" => members::describe_caller, All(Kind::Agent, Read),
            "For agents: the servers' part of `/v1/agent/self`.";
        PUT "/v1/internal/agent/leave" => members::remove_caller, Open,
            "For agents, which do not forward it for clients: removes the calling node, unless it runs tasks.";
        GET "/v1/status/leader" => raft::leader, Open, "Returns the leader's RPC address.";
        GET "/v1/status/peers" => raft::peers, Open, "Lists the RPC addresses of the voters.";
        GET "/v1/coordinate/datacenters" => coordinates::datacenters, Open, "Lists the servers' coordinates.";
        GET "/v1/coordinate/nodes" => coordinates::nodes, Open,
            "Lists the coordinates of the nodes that the caller may read.";
        GET "/v1/coordinate/node/{name}" => coordinates::node, Named(Kind::Node, Read),
            "Reads a node's coordinate.";
        PUT "/v1/coordinate/update" => coordinates::update, AnyOf(Kind::Node, Write),
            "Reports a node's coordinate; the handler checks the name.";
    }
    "Consul's operator API" on [ConsulDiscovery] {
        GET "/v1/operator/raft/configuration" => raft::configuration, All(Kind::Operator, Read), "Lists Raft's peers.";
        DELETE "/v1/operator/raft/peer" => raft::remove_peer, Cluster(Kind::Operator, Write), "Removes a server.";
        POST "/v1/operator/raft/transfer-leader" => raft::transfer_leader, Cluster(Kind::Operator, Write),
            "Transfers leadership.";
        GET "/v1/operator/autopilot/configuration" => autopilot::settings, All(Kind::Operator, Read),
            "Reads autopilot's settings.";
        PUT "/v1/operator/autopilot/configuration" => autopilot::set, Cluster(Kind::Operator, Write),
            "Changes autopilot's settings.";
        GET "/v1/operator/autopilot/health" => autopilot::health, All(Kind::Operator, Read),
            "Reads the servers' health; responds with 429 if any is unhealthy.";
        GET "/v1/operator/autopilot/state" => autopilot::state, All(Kind::Operator, Read),
            "Reads the servers' health by id.";
        GET "/v1/operator/keyring" => keyring::list, All(Kind::Operator, Read),
            "Lists the fingerprints of the server's join keys.";
        WRITE "/v1/operator/keyring" => reject_change, Unsupported, "Installs or activates a gossip key.";
        DELETE "/v1/operator/keyring" => reject_change, Unsupported, "Removes a gossip key.";
        GET "/v1/operator/usage" => usage::read, All(Kind::Operator, Read), "Counts nodes, services and instances.";
        GET "/v1/snapshot" => snapshot::save, ClusterManagement, "Downloads a snapshot of the whole state.";
        PUT "/v1/snapshot" => snapshot::restore, ClusterManagement, "Restores Consul's data from a snapshot. Jobs and variables stay.";
    }
};
