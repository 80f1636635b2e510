//! The routes of both APIs for auth methods, binding rules and logins.

use crate::login::{Consul, Nomad, flows, issue, methods, rules};
use acl::Kind;
use acl::Verb::{Read, Write};
use api_core::routes::Requirement::{All, Open};
use api_core::routes::Section;
use api_core::sections;

pub static NOMAD: &[Section] = sections! {
    "Single sign-on" on [Main] {
        GET "/v1/acl/auth-methods" => methods::list::<Nomad>, Open, "Lists the names and types of auth methods.";
        WRITE "/v1/acl/auth-method" => methods::create::<Nomad>, All(Kind::Acl, Write),
            "Creates an auth method. `Warning` headers name what has no effect or does not work.";
        GET "/v1/acl/auth-method/{name}" => methods::read::<Nomad>, All(Kind::Acl, Read),
            "Reads an auth method, without its client secret.";
        WRITE "/v1/acl/auth-method/{name}" => methods::update::<Nomad>, All(Kind::Acl, Write), "Updates an auth method.";
        DELETE "/v1/acl/auth-method/{name}" => methods::delete::<Nomad>, All(Kind::Acl, Write),
            "Deletes an auth method, its binding rules and its tokens.";
        GET "/v1/acl/binding-rules" => rules::list::<Nomad>, All(Kind::Acl, Read),
            "Lists binding rules; takes `?authmethod`.";
        WRITE "/v1/acl/binding-rule" => rules::create::<Nomad>, All(Kind::Acl, Write), "Creates a binding rule.";
        GET "/v1/acl/binding-rule/{id}" => rules::read::<Nomad>, All(Kind::Acl, Read), "Reads a binding rule.";
        WRITE "/v1/acl/binding-rule/{id}" => rules::update::<Nomad>, All(Kind::Acl, Write), "Updates a binding rule.";
        DELETE "/v1/acl/binding-rule/{id}" => rules::delete::<Nomad>, All(Kind::Acl, Write), "Deletes a binding rule.";
        WRITE "/v1/acl/login" => flows::log_in::<Nomad>, Open, "Exchanges a JWT for a token.";
        WRITE "/v1/acl/oidc/auth-url" => flows::begin::<Nomad>, Open, "Returns the provider's URL at which to sign in.";
        WRITE "/v1/acl/oidc/complete-auth" => flows::complete::<Nomad>, Open, "Exchanges the provider's code for a token.";
        WRITE "/v1/acl/logout" => issue::log_out::<Nomad>, Open, "Deletes the caller's token, if it is from a login.";
    }
};

pub static CONSUL: &[Section] = sections! {
    "Single sign-on" on [ConsulAcl] {
        GET "/v1/acl/auth-methods" => methods::list::<Consul>, All(Kind::Acl, Read), "Lists auth methods.";
        PUT "/v1/acl/auth-method" => methods::create::<Consul>, All(Kind::Acl, Write),
            "Creates an auth method. `Warning` headers name what has no effect or does not work.";
        GET "/v1/acl/auth-method/{name}" => methods::read::<Consul>, All(Kind::Acl, Read),
            "Reads an auth method, without its client secret.";
        PUT "/v1/acl/auth-method/{name}" => methods::update::<Consul>, All(Kind::Acl, Write), "Replaces an auth method.";
        DELETE "/v1/acl/auth-method/{name}" => methods::delete::<Consul>, All(Kind::Acl, Write),
            "Deletes an auth method, its binding rules and its tokens.";
        GET "/v1/acl/binding-rules" => rules::list::<Consul>, All(Kind::Acl, Read),
            "Lists binding rules; takes `?authmethod`.";
        PUT "/v1/acl/binding-rule" => rules::create::<Consul>, All(Kind::Acl, Write), "Creates a binding rule.";
        GET "/v1/acl/binding-rule/{id}" => rules::read::<Consul>, All(Kind::Acl, Read), "Reads a binding rule.";
        PUT "/v1/acl/binding-rule/{id}" => rules::update::<Consul>, All(Kind::Acl, Write), "Replaces a binding rule.";
        DELETE "/v1/acl/binding-rule/{id}" => rules::delete::<Consul>, All(Kind::Acl, Write), "Deletes a binding rule.";
        POST "/v1/acl/login" => flows::log_in::<Consul>, Open, "Exchanges a JWT for a token.";
        POST "/v1/acl/oidc/auth-url" => flows::begin::<Consul>, Open, "Returns the provider's URL at which to sign in.";
        POST "/v1/acl/oidc/callback" => flows::complete::<Consul>, Open, "Exchanges the provider's code for a token.";
        POST "/v1/acl/logout" => issue::log_out::<Consul>, Open, "Deletes the caller's token, if it is from a login.";
    }
};
