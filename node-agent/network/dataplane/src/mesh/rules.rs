//! The rules of this node's ports: which of the node's allocations may connect, and which plain connections a strict
//! port accepts.

use super::ports::{Claims, LocalService};
use super::{IntentionVerdict, MeshInput, RulePrefix};
use crate::compile::be32;
use crate::image::MAPPED_LEN;
use abi::mesh::{RULE_BITS, RULE_CALLER, RULE_PUBLISHED, RULE_RESTRICTED, RULE_SOURCE, VERDICT_ALLOW};
use abi::{Be32, Ip6, MeshRuleKey};
use ipnet::IpNet;
use model::mesh::restrictions::unnamed_in;
use model::service::connect::ANY;
use std::collections::{BTreeMap, BTreeSet};

/// `None` while a port needs the cluster's default intention, and that is not known.
pub(super) fn compile(input: &MeshInput<'_>, claims: &Claims) -> Option<BTreeMap<RulePrefix, u32>> {
    let mesh = &input.routing.mesh;
    let callers = local_callers(input);
    let denying = mesh.intentions.values().filter(|intention| !intention.allow);
    let denying: BTreeSet<&str> = denying.map(|intention| intention.destination.as_str()).collect();

    let mut rules = BTreeMap::new();
    for ((port, _), mut services) in claims.local() {
        if input.rules.is_none() && services.iter().any(|service| service.is_enforced) {
            return None;
        }
        let mut add = |kind, subject, len: u8, value| {
            let key = MeshRuleKey { addr: port.addr, port: port.port, kind, subject };
            rules.insert((key, RULE_BITS as u8 + len), value);
        };

        // A strict port accepts plain connections that come by a published kernel port, or from clients outside the
        // cluster that `mesh.allow` lists.
        for service in &services {
            for kernel_port in &service.published {
                add(RULE_PUBLISHED, [u32::from(*kernel_port), 0, 0, 0], 32, VERDICT_ALLOW);
            }
            for (range, len) in service.allow.iter().map(subject_of) {
                add(RULE_SOURCE, range, len, VERDICT_ALLOW);
            }
        }

        // Anybody can register a service at a job's port, which must not get callers past the job's intentions.
        if services.iter().any(|service| !service.is_registered) {
            services.retain(|service| !service.is_registered);
        }

        // Without an entry a caller may connect, so a port that can deny nobody needs no more rules.
        let default = verdict(input, &[&unnamed_in("")], &services);
        let may_deny = denying.contains(ANY) || services.iter().any(|service| denying.contains(service.name.as_str()));
        if default == IntentionVerdict::Allow && !may_deny {
            continue;
        }

        // Write the port's default verdict, and the local callers for which it does not hold.
        add(RULE_RESTRICTED, [0; 4], 0, VERDICT_ALLOW);
        add(RULE_CALLER, [0; 4], 0, default.word());
        for (address, identities) in &callers {
            let own = verdict(input, identities, &services);
            if own != default {
                add(RULE_CALLER, [address.raw(), 0, 0, 0], 32, own.word());
            }
        }
    }
    Some(rules)
}

/// The identities of this node's allocations, by address. Before the servers know that an address was reassigned, two
/// allocations may claim it: then those that both have.
fn local_callers<'a>(input: &MeshInput<'a>) -> BTreeMap<Be32, Vec<&'a str>> {
    let mut callers: BTreeMap<Be32, Vec<&str>> = BTreeMap::new();
    for alloc in input.routing.mesh.allocs.values().filter(|alloc| alloc.node_id == input.node_id) {
        let Some(address) = alloc.address.and_then(be32) else { continue };
        let known = callers.entry(address).or_insert_with(|| alloc.identities.iter().map(String::as_str).collect());
        known.retain(|identity| alloc.identities.iter().any(|own| own == identity));
    }
    callers.retain(|_, identities| !identities.is_empty());
    callers
}

/// A caller may connect if one of its identities may connect to one of the port's services.
fn verdict(input: &MeshInput<'_>, sources: &[&str], services: &[&LocalService]) -> IntentionVerdict {
    let mesh = &input.routing.mesh;
    let of_pair = |source: &str, service: &str| {
        let is_published = services.iter().any(|other| other.name == service && other.is_published);
        if !is_published && mesh.separates(source, service) {
            return IntentionVerdict::Deny;
        }
        let is_audited = mesh.policy.audits(service);
        // Only some of a service's claims know that it asks for the default.
        let is_enforced = services.iter().any(|other| other.name == service && other.is_enforced);
        let intention = mesh.intention(source, service).map(|intention| intention.allow);
        let is_allowed = intention
            .unwrap_or_else(|| !is_enforced || input.rules.as_ref().is_some_and(|rules| rules.allow(source, service)));
        match intention {
            Some(true) => IntentionVerdict::Allow,
            _ if is_audited && (is_allowed || !mesh.policy.audit_keeps_denials) => IntentionVerdict::Audit,
            _ if is_allowed => IntentionVerdict::Allow,
            _ => IntentionVerdict::Deny,
        }
    };
    let mut best = IntentionVerdict::Deny;
    for service in services {
        for source in mesh.judged(sources, &service.name) {
            best = best.min(of_pair(source, &service.name));
        }
    }
    best
}

fn subject_of(range: &IpNet) -> ([u32; 4], u8) {
    let Ip6 { high, low } = range.network().into();
    let len = range.prefix_len() + if range.addr().is_ipv4() { MAPPED_LEN } else { 0 };
    ([high as u32, (high >> 32) as u32, low as u32, (low >> 32) as u32], len)
}
