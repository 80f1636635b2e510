//! `acl {}`: access control of both APIs.

use crate::{AclConfig, ConsulTokens};
use document::Reader;
use document::Section;
use model::acl::{ConsulAclMode, check_secret};

pub(crate) fn acl(top: &mut Section, reader: &mut Reader<'_>) -> AclConfig {
    let Some(mut section) = reader.section(top, "acl") else { return AclConfig::default() };
    let mut acl = AclConfig {
        nomad: reader.flag(&mut section, "enabled"),
        loopback_bootstrap: reader.flag(&mut section, "loopback_bootstrap"),
        store_secrets: reader.flag(&mut section, "store_secrets"),
        token_ttl_min: reader.duration(&mut section, "token_min_expiration_ttl"),
        token_ttl_max: reader.duration(&mut section, "token_max_expiration_ttl"),
        ..AclConfig::default()
    };
    if acl.token_ttl_min.zip(acl.token_ttl_max).is_some_and(|(min, max)| min > max) {
        reader.problem(section.at, "`token_min_expiration_ttl` is above `token_max_expiration_ttl`", None);
    }
    if let Some(mut consul) = reader.section(&mut section, "consul") {
        acl.consul = consul_mode(&mut consul, reader, acl.nomad);
        acl.persist_tokens = reader.flag(&mut consul, "enable_token_persistence");
        acl.tokens = tokens(&mut consul, reader);
        reader.finish(consul, &[]);
    }
    reader.finish(section, &[]);
    acl
}

/// `None` if neither key is set, so that Consul's API follows `acl.enabled`.
fn consul_mode(consul: &mut Section, reader: &mut Reader<'_>, nomad: Option<bool>) -> Option<ConsulAclMode> {
    let enabled = reader.flag(consul, "enabled");
    let policy = reader.one_of(consul, "default_policy", &["allow", "deny"]);
    if enabled.is_none() && policy.is_none() {
        return None;
    }
    Some(match (enabled.or(nomad), policy.as_deref()) {
        (Some(false), _) => ConsulAclMode::Disabled,
        (_, Some("allow")) => ConsulAclMode::Allow,
        _ => ConsulAclMode::Deny,
    })
}

fn tokens(consul: &mut Section, reader: &mut Reader<'_>) -> ConsulTokens {
    let Some(mut section) = reader.section(consul, "tokens") else { return ConsulTokens::default() };
    let tokens = ConsulTokens {
        initial_management: secret(reader, &mut section, "initial_management"),
        default: secret(reader, &mut section, "default"),
        agent: secret(reader, &mut section, "agent"),
        agent_recovery: secret(reader, &mut section, "agent_recovery"),
        dns: secret(reader, &mut section, "dns"),
    };
    reader.finish(section, &[]);
    tokens
}

fn secret(reader: &mut Reader<'_>, section: &mut Section, key: &'static str) -> Option<String> {
    reader.checked(section, key, |text| check_secret(text).map(|()| text.to_owned()))
}
