//! Nomad's routes for tokens, policies and roles.

use crate::acl::{one_time, policies, roles, tokens};
use acl::Kind;
use acl::Verb::{Read, Write};
use api_core::access;
use api_core::routes::Requirement::{All, Bootstrap, Open};
use api_core::routes::Section;
use api_core::sections;

pub static SECTIONS: &[Section] = sections! {
    "Tokens, policies and roles" on [Main] {
        WRITE "/v1/acl/bootstrap" => tokens::bootstrap, Bootstrap, "Creates the first management token, once.";
        GET "/v1/acl/tokens" => tokens::list, All(Kind::Acl, Read), "Lists tokens.";
        WRITE "/v1/acl/token" => tokens::create, All(Kind::Acl, Write), "Creates a token.";
        GET "/v1/acl/token/self" => tokens::read_self, Open, "Reads the caller's token.";
        WRITE "/v1/acl/token/onetime" => one_time::create, Open, "Creates a one-time token for the caller's token.";
        WRITE "/v1/acl/token/onetime/exchange" => one_time::exchange, Open,
            "Exchanges a one-time token for the token that it stands for.";
        GET "/v1/acl/token/{accessor}" => tokens::read, Open,
            "Reads the caller's token, or any with `acl:read`; with `acl:write` also a stored secret.";
        WRITE "/v1/acl/token/{accessor}" => tokens::update, All(Kind::Acl, Write), "Updates a token.";
        DELETE "/v1/acl/token/{accessor}" => tokens::delete, All(Kind::Acl, Write), "Deletes a token.";
        GET "/v1/acl/policies" => policies::list, Open, "Lists the caller's policies, or all with `acl:read`.";
        GET "/v1/acl/policy/self" => policies::list, Open, "The same.";
        GET "/v1/acl/policy/{name}" => policies::read, Open,
            "Reads one of the caller's policies, or any with `acl:read`.";
        WRITE "/v1/acl/policy/{name}" => policies::set, All(Kind::Acl, Write), "Creates or updates a policy.";
        DELETE "/v1/acl/policy/{name}" => policies::delete, All(Kind::Acl, Write), "Deletes a policy.";
        GET "/v1/acl/roles" => roles::list, Open, "Lists the caller's roles, or all with `acl:read`.";
        WRITE "/v1/acl/role" => roles::create, All(Kind::Acl, Write), "Creates a role.";
        GET "/v1/acl/role/{id}" => roles::read, Open, "Reads one of the caller's roles, or any with `acl:read`.";
        WRITE "/v1/acl/role/{id}" => roles::update, All(Kind::Acl, Write), "Updates a role.";
        DELETE "/v1/acl/role/{id}" => roles::delete, All(Kind::Acl, Write), "Deletes a role.";
        GET "/v1/acl/role/name/{name}" => roles::read_by_name, Open, "Reads a role by name, under the same rule.";
        GET "/v1/acl/explain" => access::explain_nomad, Open,
            "Says whether the caller, or with `acl:read` the token `?accessor`, may do `?action` to `?name`, and why.";
        GET "/v1/acl/replication" => access::replication, Open, "Reports how ACLs are copied from the authoritative region.";
    }
};
