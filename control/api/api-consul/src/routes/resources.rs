//! Consul's routes for the catalog, health, prepared queries, keys and sessions.
//!
//! As in Consul, catalog and health routes reject nobody and return only what the caller may read: clients treat 403 as
//! a failure, not as a service without instances.

use crate::discovery::{self, ui_summaries};
use crate::{kv, prepared_queries, register, sessions, txn, user_events};
use acl::Kind;
use acl::Verb::{Read, Write};
use api_core::routes::Requirement::{AnyOf, Key, KeyPrefix, Named, Open, ServiceList};
use api_core::routes::Section;
use api_core::sections;

pub static SECTIONS: &[Section] = sections! {
    "Catalog and health" on [ConsulDiscovery] {
        GET "/v1/catalog/datacenters" => discovery::datacenters, Open, "Lists datacenters.";
        GET "/v1/catalog/nodes" => discovery::nodes, Open, "Lists nodes.";
        GET "/v1/catalog/node/{name}" => discovery::node, Open, "Reads a node with its services by id.";
        GET "/v1/catalog/node-services/{name}" => discovery::node_services, Open,
            "Reads a node with a list of its services.";
        GET "/v1/catalog/services" => discovery::services, Open, "Lists services with their tags.";
        GET "/v1/catalog/service/{name}" => discovery::service, Open, "Lists a service's instances.";
        GET "/v1/health/service/{name}" => discovery::health_of_service, Open,
            "Lists a service's instances with their checks.";
        GET "/v1/catalog/connect/{name}" => discovery::mesh_service, Open, "Lists a service's proxies of the mesh.";
        GET "/v1/health/connect/{name}" => discovery::health_of_mesh_service, Open,
            "Lists a service's proxies of the mesh with their checks.";
        GET "/v1/health/checks/{name}" => discovery::checks_of_service, Open, "Lists a service's checks.";
        GET "/v1/health/node/{name}" => discovery::checks_of_node, Open, "Lists a node's checks.";
        GET "/v1/health/state/{state}" => discovery::checks_in_state, Open, "Lists the checks in a state.";
        GET "/v1/internal/ui/services" => ui_summaries::services, ServiceList, "Summarizes all services.";
        GET "/v1/internal/ui/nodes" => ui_summaries::nodes, AnyOf(Kind::Node, Read), "Summarizes all nodes.";
        GET "/v1/internal/ui/node/{name}" => ui_summaries::node, Named(Kind::Node, Read), "Summarizes a node.";
        GET "/v1/event/list" => user_events::list, AnyOf(Kind::Event, Read),
            "Lists user events; the handler checks each name.";
        GET "/v1/query/{id}/execute" => prepared_queries::execute, Open, "Executes a prepared query.";
        GET "/v1/query/{id}/explain" => prepared_queries::explain, AnyOf(Kind::Query, Read),
            "Renders a prepared query's template.";
    }
    "Catalog writes, user events and prepared queries" on [ConsulNodeKeys] {
        WRITE "/v1/catalog/register" => register::register, Open,
            "Registers an external node, service or check; the handler checks the names.";
        WRITE "/v1/catalog/deregister" => register::deregister, Open, "Deregisters one; the handler checks the names.";
        WRITE "/v1/event/fire/{name}" => user_events::fire, Named(Kind::Event, Write), "Fires a user event.";
        GET "/v1/query" => prepared_queries::list, AnyOf(Kind::Query, Read),
            "Lists prepared queries; the handlers check each name.";
        WRITE "/v1/query" => prepared_queries::create, AnyOf(Kind::Query, Write), "Creates a prepared query.";
        GET "/v1/query/{id}" => prepared_queries::read, AnyOf(Kind::Query, Read), "Reads a prepared query.";
        PUT "/v1/query/{id}" => prepared_queries::update, AnyOf(Kind::Query, Write), "Updates a prepared query.";
        DELETE "/v1/query/{id}" => prepared_queries::delete, AnyOf(Kind::Query, Write), "Deletes a prepared query.";
    }
    "Keys and sessions" on [Main, ConsulNodeKeys] {
        GET "/v1/kv/" => kv::keys, AnyOf(Kind::Key, Read), "Lists all keys, with `?keys` or `?recurse`.";
        DELETE "/v1/kv/" => kv::delete_all_keys, KeyPrefix(Write), "Deletes all keys, with `?recurse`.";
        GET "/v1/kv/{*key}" => kv::key, Key(Read), "Reads a key, or lists a prefix with `?keys` or `?recurse`.";
        PUT "/v1/kv/{*key}" => kv::set_key, Key(Write), "Writes a key; takes `?cas`, `?acquire` or `?release`.";
        DELETE "/v1/kv/{*key}" => kv::delete_key, KeyPrefix(Write), "Deletes a key, or a prefix with `?recurse`.";
        WRITE "/v1/txn" => txn::run, Open, "Runs a transaction; the handler checks each operation.";
        WRITE "/v1/session/create" => sessions::create, AnyOf(Kind::Session, Write),
            "Creates a session; the handler checks its node.";
        WRITE "/v1/session/destroy/{id}" => sessions::destroy, AnyOf(Kind::Session, Write),
            "Destroys a session; the handler checks its node.";
        WRITE "/v1/session/renew/{id}" => sessions::renew, AnyOf(Kind::Session, Write),
            "Renews a session; the handler checks its node.";
        GET "/v1/session/info/{id}" => sessions::info, AnyOf(Kind::Session, Read), "Reads a session.";
        GET "/v1/session/node/{name}" => sessions::list_by_node, Named(Kind::Session, Read), "Lists a node's sessions.";
        GET "/v1/session/list" => sessions::list, AnyOf(Kind::Session, Read), "Lists sessions.";
    }
};
