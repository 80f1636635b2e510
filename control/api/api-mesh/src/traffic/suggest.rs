//! The intentions that observed traffic needs before the default can be to deny.
//!
//! Nothing is suggested that an operator has ruled out, or that was only ever refused: a caller must not get an
//! intention by trying.

use super::access::Access;
use catalog::Catalog;
use cluster_state::Intention;
use model::service::connect::ANY;
use model::{AllocId, namespace, validation};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;
use traffic::api::{IntentionSuggestions, ObservedCalls, Peer, PeerKind};
use traffic::{Caller, Counters, NO_SERVICE, PathKey, Source, View};

pub(super) struct Query<'a> {
    pub access: &'a Access,
    /// The only destination that is wanted.
    pub service: Option<&'a str>,
    pub may_read_intentions: &'a dyn Fn(&str) -> bool,
    pub window: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Need {
    Covered,
    Missing,
    Denied,
    Unnamed,
}

#[derive(Default)]
struct Rules<'a> {
    intentions: HashMap<(&'a str, &'a str), &'a Intention>,
    /// For each service, the services of its allocations. An allocation may connect if one of its services may.
    groups: HashMap<&'a str, BTreeSet<Vec<&'a str>>>,
}

pub(super) fn build(view: &View, catalog: &Catalog, query: &Query<'_>) -> IntentionSuggestions {
    let is_wanted = |key: &str| query.service.is_none_or(|only| only == key) && query.access.lists_service(key);

    let (edges, measured) = view.count_paths(query.window, |path| {
        (is_subject_to_intentions(path) && is_wanted(&path.service))
            .then(|| (path.service.clone(), path.caller.clone()))
    });

    // Decide what each edge needs. Hidden callers merge into one entry, which cannot be named in an intention.
    let rules = Rules::new(catalog);
    let policy = catalog.mesh().policy();
    let mut withheld = BTreeSet::new();
    let mut listed = BTreeMap::<_, (Need, Counters)>::new();
    let window_seconds = query.window.as_secs();
    let measured_seconds = measured.min(query.window).as_secs();
    let mut reply = IntentionSuggestions { window_seconds, measured_seconds, ..IntentionSuggestions::default() };
    for ((service, caller), counters) in edges.iter().filter(|(_, counters)| has_calls(counters)) {
        if !(query.may_read_intentions)(service) {
            withheld.insert(service);
            continue;
        }
        let source = query.access.caller(caller);
        let need = match rules.need(caller, service, counters) {
            Need::Covered => {
                reply.covered += 1;
                continue;
            }
            _ if source.kind == PeerKind::Hidden => Need::Unnamed,
            need => need,
        };
        let (_, total) = listed.entry((service, source)).or_insert((need, Counters::default()));
        total.add(counters);
    }

    // Sort the entries into the reply's lists, and say for each whether its destination enforces intentions already.
    for ((service, source), (need, counters)) in listed {
        let mut instances = catalog.services().instances_of(service);
        let is_enforced =
            policy.stage(service).encrypts() || instances.any(|one| one.network != model::InstanceNetwork::External);
        let Counters { denied, would_deny, .. } = counters;
        let destination = Peer::of_service(service);
        let calls = counters.calls();
        let list = match need {
            Need::Missing => &mut reply.missing,
            Need::Denied => &mut reply.denied,
            Need::Unnamed | Need::Covered => &mut reply.unnamed,
        };
        list.push(ObservedCalls { source, destination, calls, denied, would_deny, is_enforced });
    }
    IntentionSuggestions { withheld: withheld.len(), ..reply }
}

/// Nodes and the ingress may always connect, and outside clients have no identity.
fn is_subject_to_intentions(path: &PathKey) -> bool {
    let has_identity = matches!(path.caller, Caller::Service(_) | Caller::Job(_) | Caller::Other);
    has_identity && path.source != Source::Ingress && &*path.service != NO_SERVICE
}

/// Refused certificates and addresses prove nothing about the caller that they claim.
fn has_calls(counters: &Counters) -> bool {
    [counters.calls(), counters.bytes_in, counters.bytes_out, counters.denied, counters.would_deny] != [0; 5]
}

/// A denied request is a 403 to its caller, and a denied connection may have had a request without a response.
fn was_only_refused(counters: &Counters) -> bool {
    let failed = [counters.connections_failed, counters.unavailable, counters.status_4xx];
    counters.denied > 0
        && counters.would_deny == 0
        && counters.calls() <= failed.into_iter().fold(0, u64::saturating_add)
}

/// Nodes choose the names in their reports, and a suggestion is meant to be run by a shell.
fn is_valid_name(key: &str) -> bool {
    let (namespace, name) = namespace::split(key);
    namespace::check_name(namespace).is_ok() && validation::service_name(name).is_ok()
}

impl<'a> Rules<'a> {
    fn new(catalog: &'a Catalog) -> Self {
        let mut by_alloc = BTreeMap::<AllocId, Vec<&str>>::new();
        for instance in catalog.services().instances() {
            by_alloc.entry(instance.alloc_id).or_default().push(&instance.service);
        }
        Self::of(catalog.mesh().intentions().map(AsRef::as_ref), by_alloc.into_values())
    }

    fn of(intentions: impl Iterator<Item = &'a Intention>, allocs: impl Iterator<Item = Vec<&'a str>>) -> Self {
        let mut groups = HashMap::<&str, BTreeSet<Vec<&str>>>::new();
        for services in allocs {
            for service in &services {
                groups.entry(service).or_default().insert(services.clone());
            }
        }
        Self { intentions: intentions.map(|one| ((&*one.source, &*one.destination), one)).collect(), groups }
    }

    /// The intention between all services is the default, which is about to change.
    fn deciding(&self, source: &str, destination: &str) -> Option<&'a Intention> {
        let sides = [(source, destination), (ANY, destination), (source, ANY)];
        sides.iter().filter(|sides| **sides != (ANY, ANY)).find_map(|sides| self.intentions.get(sides).copied())
    }

    fn need(&self, caller: &Caller, destination: &str, counters: &Counters) -> Need {
        // Of the intentions, only those from `*` apply to a caller that is not a service.
        let source = if let Caller::Service(key) = caller { key } else { ANY };
        let allows = |source: &&str| self.deciding(source, destination).is_some_and(|one| one.allow);
        let of_all_allocs = |groups: &BTreeSet<Vec<&str>>| groups.iter().all(|services| services.iter().any(allows));
        if allows(&source) || self.groups.get(source).is_some_and(of_all_allocs) {
            return Need::Covered;
        }

        match self.deciding(source, destination) {
            // A plain intention would open every path.
            Some(one) if one.permissions().is_some() => {
                if counters.denied == 0 && counters.would_deny == 0 {
                    Need::Covered
                } else {
                    Need::Denied
                }
            }
            // An operator has denied this caller by name.
            Some(one) if one.source != ANY => Need::Denied,
            _ if was_only_refused(counters) => Need::Denied,
            _ if is_valid_name(source) && is_valid_name(destination) => Need::Missing,
            _ => Need::Unnamed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::mesh::intention::IntentionDetails;
    use model::ids::IntentionId;
    use model::{Index, JobId, Timestamp};
    use traffic::FlowKey;

    fn intention(source: &str, destination: &str, allow: bool) -> Intention {
        Intention {
            source: source.to_owned(),
            destination: destination.to_owned(),
            allow,
            description: String::new(),
            details: None,
            created_at_index: Index(1),
            modified_at_index: Index(1),
        }
    }

    fn connected() -> Counters {
        Counters { connections: 5, ..Counters::default() }
    }

    fn need(intentions: &[Intention], source: &str, counters: Counters) -> Need {
        let allocs = [vec!["admin", "web"], vec!["batch", "web"], vec!["batch"]];
        Rules::of(intentions.iter(), allocs.into_iter()).need(&Caller::Service(source.into()), "db", &counters)
    }

    #[test]
    fn only_what_a_default_of_deny_would_break_is_missing() {
        for (existing, expected) in [
            (("other", "db", true), Need::Missing),
            (("*", "*", true), Need::Missing),
            (("*", "db", false), Need::Missing),
            (("web", "db", true), Need::Covered),
            (("*", "db", true), Need::Covered),
            (("web", "*", true), Need::Covered),
            (("web", "db", false), Need::Denied),
            (("web", "*", false), Need::Denied),
        ] {
            let intentions = [intention(existing.0, existing.1, existing.2)];
            assert_eq!(need(&intentions, "web", connected()), expected, "{existing:?}");
        }
    }

    #[test]
    fn another_service_of_the_same_allocations_can_cover_a_caller() {
        let of_web = [intention("web", "db", true)];
        assert_eq!(["admin", "batch"].map(|source| need(&of_web, source, connected())), [Need::Covered, Need::Missing]);
    }

    #[test]
    fn a_caller_gets_no_intention_by_trying() {
        let refused = Counters { connections_failed: 5, denied: 5, ..connected() };
        assert_eq!(need(&[], "web", refused), Need::Denied);
        let forbidden = Counters { requests: 5, status_4xx: 5, denied: 4, bytes_out: 99, ..Counters::default() };
        assert_eq!(need(&[], "web", forbidden), Need::Denied);
        assert_eq!(need(&[], "web", Counters { connections: 6, ..refused }), Need::Missing, "it worked before");
        assert_eq!(need(&[], "web", Counters { denied: 0, ..refused }), Need::Missing, "the service was down");
        assert!(!has_calls(&traffic::MeshRefusal::WrongIdentity.counters(1)));
    }

    #[test]
    fn permissions_are_never_widened() {
        let details = IntentionDetails {
            id: IntentionId::from_random(1),
            meta: BTreeMap::new(),
            permissions: r#"[{"Action":"allow","HTTP":{"PathPrefix":"/api"}}]"#.to_owned(),
            created_at: Timestamp::NEVER,
            updated_at: Timestamp::NEVER,
        };
        let by_path = [Intention { details: Some(details), ..intention("*", "db", false) }];
        assert_eq!(need(&by_path, "web", connected()), Need::Covered);
        assert_eq!(need(&by_path, "web", Counters { would_deny: 1, ..connected() }), Need::Denied);
    }

    #[test]
    fn callers_without_a_valid_name_are_listed_but_not_suggested() {
        assert_eq!(need(&[], "web; reboot", connected()), Need::Unnamed);
        let job = Caller::Job(JobId::in_default("report"));
        assert_eq!(Rules::default().need(&job, "db", &connected()), Need::Unnamed);
        let for_all = [intention("*", "db", true)];
        assert_eq!(Rules::of(for_all.iter(), std::iter::empty()).need(&job, "db", &connected()), Need::Covered);
        let is_subject = |source, caller| is_subject_to_intentions(&FlowKey::new(source, caller, "db").path());
        assert!(is_subject(Source::Kernel, job.clone()) && !is_subject(Source::Ingress, job));
        assert!(!is_subject(Source::Kernel, Caller::Node) && !is_subject(Source::Kernel, Caller::Outside));
    }
}
