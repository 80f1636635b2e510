//! Finds names that have no records, but names below them. NXDOMAIN would deny those, too (RFC 8020), and resolvers
//! that ask label by label (RFC 9156) would stop there.
//!
//! Where the exact answer would take a search of all services, a name is assumed to have names below it.

use super::locality::{Locality, splits};
use super::{KINDS, Labels};
use crate::zone::{Zone, is_listed};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum NonTerminal {
    /// Never a name of its own, such as `dc1` or `_tcp.service`.
    Suffix,
    /// A lookup that finds nothing, but is the end of one with dots: `n4.node` below which `rack1.n4.node` is.
    Lookup,
}

impl Labels {
    /// What the name is, given that it has no records. `None`: nothing is below it either.
    pub fn non_terminal(&self, zone: &Zone) -> Option<NonTerminal> {
        let labels = self.as_strs();
        splits(&labels, zone).into_iter().filter_map(|(front, locality)| classify(front, locality, zone)).max()
    }
}

fn classify(front: &[&str], locality: Locality<'_>, zone: &Zone) -> Option<NonTerminal> {
    let is_suffix = match front {
        [] => true,
        [label] => KINDS.contains(label) || locality.lacks(label) || label.starts_with('_'),
        [label, "service" | "query"] => label.starts_with('_'),
        _ => false,
    };
    let is_lookup = match front {
        [tag @ .., service, "service"] if !tag.is_empty() => ends_a_tag(&tag.join("."), service, locality, zone),
        [name @ .., "node"] if locality.is_default_namespace() => zone.ends_a_node_name(&name.join(".")),
        [name @ .., "query"] if !name.is_empty() && locality.is_default_namespace() => {
            let without_protocol = name.split_last().filter(|(last, _)| last.starts_with('_')).map(|(_, rest)| rest);
            [name].into_iter().chain(without_protocol).any(|name| zone.ends_a_query_name(&name.join(".")))
        }
        _ => false,
    };
    is_lookup.then_some(NonTerminal::Lookup).or(is_suffix.then_some(NonTerminal::Suffix))
}

fn ends_a_tag(end: &str, service: &str, locality: Locality<'_>, zone: &Zone) -> bool {
    let services = [Some(service), service.strip_suffix(super::SIDECAR_SUFFIX)].into_iter().flatten();
    let instances =
        services.filter_map(|name| zone.service(&locality.key(name, zone))).flat_map(|found| &found.instances);
    instances
        .filter(|instance| is_listed(instance))
        .filter(|instance| locality.datacenter.is_none_or(|name| instance.datacenter.eq_ignore_ascii_case(name)))
        .any(|instance| instance.tags.iter().any(|tag| super::is_below(tag, end)))
}
