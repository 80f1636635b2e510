//! Consul's routes for tokens, policies, roles, intentions and config entries.

use crate::acl::{authorize, policies, roles, templates, tokens};
use crate::{config, intentions};
use acl::Kind;
use acl::Verb::{Read, Write};
use api_core::access;
use api_core::routes::Requirement::{All, Bootstrap, Open};
use api_core::routes::Section;
use api_core::sections;

pub static SECTIONS: &[Section] = sections! {
    "Tokens, policies and roles" on [ConsulAcl] {
        PUT "/v1/acl/bootstrap" => tokens::bootstrap, Bootstrap, "Creates the first management token, once.";
        GET "/v1/acl/tokens" => tokens::list, All(Kind::Acl, Read),
            "Lists tokens; takes `?policy`, `?role` or `?servicename`.";
        PUT "/v1/acl/token" => tokens::create, All(Kind::Acl, Write), "Creates a token.";
        GET "/v1/acl/token/self" => tokens::read_self, Open, "Reads the caller's token.";
        GET "/v1/acl/token/{accessor}" => tokens::read, All(Kind::Acl, Read),
            "Reads a token; with `acl:write` also a stored secret, with `?expanded=true` its policies and roles.";
        PUT "/v1/acl/token/{accessor}" => tokens::update, All(Kind::Acl, Write), "Updates a token.";
        DELETE "/v1/acl/token/{accessor}" => tokens::delete, All(Kind::Acl, Write), "Deletes a token.";
        PUT "/v1/acl/token/{accessor}/clone" => tokens::clone, All(Kind::Acl, Write),
            "Creates a token with the same rights.";
        GET "/v1/acl/policies" => policies::list, All(Kind::Acl, Read), "Lists policies.";
        PUT "/v1/acl/policy" => policies::create, All(Kind::Acl, Write), "Creates a policy.";
        GET "/v1/acl/policy/{id}" => policies::read, All(Kind::Acl, Read), "Reads a policy.";
        PUT "/v1/acl/policy/{id}" => policies::update, All(Kind::Acl, Write), "Updates a policy.";
        DELETE "/v1/acl/policy/{id}" => policies::delete, All(Kind::Acl, Write), "Deletes a policy.";
        GET "/v1/acl/policy/name/{name}" => policies::read_by_name, All(Kind::Acl, Read),
            "Reads a policy by name.";
        GET "/v1/acl/roles" => roles::list, All(Kind::Acl, Read), "Lists roles; takes `?policy`.";
        PUT "/v1/acl/role" => roles::create, All(Kind::Acl, Write), "Creates a role.";
        GET "/v1/acl/role/{id}" => roles::read, All(Kind::Acl, Read), "Reads a role.";
        PUT "/v1/acl/role/{id}" => roles::update, All(Kind::Acl, Write), "Updates a role.";
        DELETE "/v1/acl/role/{id}" => roles::delete, All(Kind::Acl, Write), "Deletes a role.";
        GET "/v1/acl/role/name/{name}" => roles::read_by_name, All(Kind::Acl, Read), "Reads a role by name.";
        GET "/v1/acl/templated-policies" => templates::list, All(Kind::Acl, Read), "Lists templated policies.";
        GET "/v1/acl/templated-policy/name/{*name}" => templates::read, All(Kind::Acl, Read),
            "Reads a templated policy.";
        POST "/v1/acl/templated-policy/preview/{*name}" => templates::preview, All(Kind::Acl, Read),
            "Renders a templated policy.";
        GET "/v1/acl/replication" => access::replication, Open, "Reports how ACLs are copied from the authoritative region.";
        GET "/v1/acl/explain" => access::explain_consul, Open, "As on Nomad's API, for this one.";
        POST "/v1/internal/acl/authorize" => authorize, Open, "Checks permissions of the caller's token.";
    }
    "Intentions" on [Main, ConsulIntentions] {
        GET "/v1/connect/intentions" => intentions::list, Open,
            "Lists intentions. The handlers check the `intentions` rule of the destination service.";
        POST "/v1/connect/intentions" => intentions::create, Open, "Creates an intention.";
        GET "/v1/connect/intentions/check" => intentions::check, Open,
            "Checks whether `?source` may connect to `?destination`.";
        GET "/v1/connect/intentions/match" => intentions::matching, Open,
            "Lists the intentions that apply to each `?name`, `?by` source or destination.";
        GET "/v1/connect/intentions/exact" => intentions::read, Open,
            "Reads the intention between `?source` and `?destination`.";
        WRITE "/v1/connect/intentions/exact" => intentions::set, Open, "Creates or updates it.";
        DELETE "/v1/connect/intentions/exact" => intentions::delete, Open, "Deletes it.";
        GET "/v1/connect/intentions/{id}" => intentions::read_by_id, Open, "Reads an intention.";
        PUT "/v1/connect/intentions/{id}" => intentions::update_by_id, Open, "Updates an intention.";
        DELETE "/v1/connect/intentions/{id}" => intentions::delete_by_id, Open, "Deletes an intention.";
    }
    "Config entries" on [Main, ConsulIntentions] {
        PUT "/v1/config" => config::write, Open,
            "Creates or replaces an entry; takes `?cas`. `Warning` headers name the fields that have no effect. The \
             handlers check the rule for the entry's kind.";
        GET "/v1/config/{kind}" => config::list, Open, "Lists the entries of a kind.";
        GET "/v1/config/{kind}/{name}" => config::read, Open, "Reads an entry.";
        DELETE "/v1/config/{kind}/{name}" => config::delete, Open, "Deletes an entry; takes `?cas`.";
    }
    "Discovery chains" on [Main, ConsulDiscovery] {
        GET "/v1/discovery-chain/{name}" => config::chain, Open,
            "Compiles a service's router, splitters and resolvers; the handler checks that the caller may read it.";
        POST "/v1/discovery-chain/{name}" => config::chain, Open,
            "The same, with `OverrideProtocol` or `OverrideConnectTimeout`.";
    }
};
