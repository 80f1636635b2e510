//! What keeps a caller from a service in every mode of the mesh: a closed namespace, or an intention that denies.

use crate::federation::caller::split_caller;
use crate::mesh::identity::is_infrastructure;
use crate::mesh::routed::{RoutedIntention, RoutedMesh};
use crate::namespace::split;
use crate::service::connect::ANY;
use scalar::matches_glob;
use std::collections::{BTreeMap, BTreeSet};

/// With this key and value in its `meta`, a namespace's metrics need no token.
pub const PUBLIC_METRICS: (&str, &str) = ("mesh.metrics", "public");

/// The restrictions that nodes enforce on services that have not asked for any.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Restrictions {
    /// Whether there is any. The routing then has all intentions, and all allocations with their namespaces.
    pub apply: bool,
    /// The namespaces that refuse some other one, each with the patterns of those that it admits.
    pub closed: BTreeMap<String, Vec<String>>,
    /// The namespaces whose metrics need a token that may read their jobs.
    pub private_metrics: BTreeSet<String>,
}

/// Why a caller may not connect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallRefusal<'a> {
    ClosedNamespace,
    Intention(&'a RoutedIntention),
}

/// Whether the job has opened a service's port to everybody, with a static port or a kernel port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Visibility {
    Namespace,
    Published,
}

impl Restrictions {
    /// `namespaces` are all that exist, each with the patterns of those that may call it.
    pub fn new(namespaces: &[(&str, &[String])], has_denial: bool) -> Self {
        let mut closed = BTreeMap::new();
        for (name, allowed) in namespaces {
            let is_refused = |(other, _): &(&str, &[String])| other != name && !is_listed(allowed, other);
            if !allowed.iter().any(|pattern| pattern == ANY) && namespaces.iter().any(is_refused) {
                closed.insert((*name).to_owned(), allowed.to_vec());
            }
        }
        Self { apply: has_denial || !closed.is_empty(), closed, private_metrics: BTreeSet::new() }
    }

    pub fn is_closed(&self, namespace: &str) -> bool {
        self.closed.contains_key(namespace)
    }

    /// Whether the unpublished service is out of reach for this identity because of their namespaces.
    ///
    /// An intention that names the service opens it to its source. `grants` says whether the intention from a source to
    /// this service allows anything, if there is one. Exports decide about callers from other regions.
    pub fn separates(&self, source: &str, service: &str, grants: impl Fn(&str) -> Option<bool>) -> bool {
        let namespace = split(service).0;
        let Some(allowed) = self.closed.get(namespace) else { return false };
        if split_caller(source).0.is_some() || is_infrastructure(source) {
            return false;
        }
        let own = split(source).0;
        own != namespace && !is_listed(allowed, own) && grants(source).or_else(|| grants(ANY)) != Some(true)
    }
}

fn is_listed(patterns: &[String], namespace: &str) -> bool {
    patterns.iter().any(|pattern| matches_glob(pattern, namespace))
}

/// An identity in the namespace that no intention can name. It also stands for a port that is no service's.
pub fn unnamed_in(namespace: &str) -> String {
    format!("@{namespace}")
}

/// The sentence that tells an operator why [`CallRefusal::ClosedNamespace`] applies, and what lifts it.
pub fn closed_namespace_advice(source: &str, service: &str) -> String {
    let from = split(source).0;
    let to = split(service).0;
    format!("namespace `{to}` is closed to `{from}`; `meshctl namespace allow {from} {to}` opens it")
}

impl RoutedIntention {
    /// Whether it refuses connections. One with permissions decides each request instead, which takes the mesh proxy.
    pub fn refuses_connections(&self) -> bool {
        !self.allow && self.permissions.is_empty()
    }
}

impl RoutedMesh {
    /// See [`Restrictions::separates`].
    pub fn separates(&self, source: &str, service: &str) -> bool {
        self.policy.restrictions.separates(source, service, |from| {
            let intention = self.intentions.get(&(from.to_owned(), service.to_owned()))?;
            Some(!intention.refuses_connections())
        })
    }

    /// What keeps a caller with these identities from the service. It may connect if one of them may.
    pub fn refusal<T: AsRef<str>>(
        &self,
        identities: &[T],
        service: &str,
        visibility: Visibility,
    ) -> Option<CallRefusal<'_>> {
        if !self.policy.restrictions.apply {
            return None;
        }
        let mut first = None;
        for source in self.judged(identities, service) {
            let refusal = self.refusal_of(source.as_ref(), service, visibility)?;
            first.get_or_insert(refusal);
        }
        first
    }

    fn refusal_of(&self, source: &str, service: &str, visibility: Visibility) -> Option<CallRefusal<'_>> {
        if visibility == Visibility::Namespace && self.separates(source, service) {
            return Some(CallRefusal::ClosedNamespace);
        }
        // Intentions are about services, and leave the other ports of an allocation alone.
        if split(service).1.is_empty() || self.policy.suspends_denials(service) {
            return None;
        }
        let intention = self.intention(source, service)?;
        intention.refuses_connections().then_some(CallRefusal::Intention(intention))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{MeshPolicy, MeshScope};
    use std::sync::Arc;

    fn restrictions(namespaces: &[(&str, &[&str])], has_denial: bool) -> Restrictions {
        let lists: Vec<Vec<String>> =
            namespaces.iter().map(|(_, allowed)| allowed.iter().map(|name| (*name).to_owned()).collect()).collect();
        let names = namespaces.iter().map(|(name, _)| *name);
        Restrictions::new(&Vec::from_iter(names.zip(lists.iter().map(Vec::as_slice))), has_denial)
    }

    fn mesh(intentions: &[(&str, &str, bool)]) -> RoutedMesh {
        let restrictions = restrictions(&[("default", &[]), ("shop", &["ci-*"]), ("ci-7", &["*"])], true);
        let policy = MeshPolicy { restrictions: Arc::new(restrictions), ..MeshPolicy::default() };
        let mut mesh = RoutedMesh { policy: Arc::new(policy), ..RoutedMesh::default() };
        for (source, destination, allow) in intentions {
            let intention = RoutedIntention {
                source: (*source).to_owned(),
                destination: (*destination).to_owned(),
                allow: *allow,
                permissions: String::new(),
            };
            mesh.intentions.insert((intention.source.clone(), intention.destination.clone()), Arc::new(intention));
        }
        mesh
    }

    fn admits(mesh: &RoutedMesh, source: &str, service: &str) -> bool {
        mesh.refusal(&[source], service, Visibility::Namespace).is_none()
    }

    #[test]
    fn nothing_applies_while_every_namespace_admits_the_others() {
        assert_eq!(restrictions(&[("default", &[])], false), Restrictions::default());
        assert_eq!(restrictions(&[("default", &["shop"]), ("shop", &["*"])], false), Restrictions::default());
        assert!(restrictions(&[("default", &[])], true).apply);
    }

    #[test]
    fn a_namespace_admits_itself_those_that_it_lists_and_the_nodes() {
        let mesh = mesh(&[]);
        for (source, service, expected) in [
            ("web@shop", "db@shop", true),
            ("web@ci-7", "db@shop", true),
            ("web", "db@shop", false),
            ("web@shop", "db", false),
            ("web@shop", "db@ci-7", true),
            ("_job.report", "db@shop", false),
            ("_ingress", "db@shop", true),
            ("eu/web", "db@shop", true),
            ("@", "db", false),
        ] {
            assert_eq!(admits(&mesh, source, service), expected, "{source} to {service}");
        }
        assert_eq!(mesh.refusal(&["web"], "db@shop", Visibility::Published), None);
    }

    #[test]
    fn only_an_intention_that_names_the_service_opens_it() {
        let mesh = mesh(&[("web", "db@shop", true), ("*", "api@shop", true), ("cron", "*", true), ("*", "*", true)]);
        assert!(admits(&mesh, "web", "db@shop") && admits(&mesh, "cron", "api@shop"));
        assert!(!admits(&mesh, "web", "cache@shop") && !admits(&mesh, "cron", "db@shop"));
    }

    #[test]
    fn an_audit_suspends_intentions_but_opens_no_namespace() {
        let mut mesh = mesh(&[("*", "db@shop", false)]);
        assert!(!admits(&mesh, "web@shop", "db@shop"));
        assert!(admits(&mesh, "web@shop", &unnamed_in("shop")));
        Arc::make_mut(&mut mesh.policy).audit.set(MeshScope::Cluster, Some(true));
        assert!(admits(&mesh, "web@shop", "db@shop") && !admits(&mesh, "web", "db@shop"));
    }
}
