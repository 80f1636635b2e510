//! One route: the instances and redirects that services have for a host and path.
//!
//! Tags with conditions form *groups*, which are routes of their own. A request goes to the most specific group whose
//! conditions it meets and that has an instance, or else to the instances without conditions. So a canary that fails
//! its checks loses its requests to the stable version.

use super::{RouteMatch, RouteRequest};
use crate::conditions::Condition;
use crate::filters::Sticky;
use crate::locality::{PreferredBy, local_shares};
use crate::redirect::Redirect;
use crate::route::{HostHeader, Rules, TagProblem};
use crate::service_tags::Instance;
use crate::shares::{bounds, shares};
use http_codec::Headers;
use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// A host and path, with the services behind it.
#[derive(Clone, Debug)]
pub struct RouteNode {
    /// Host and path combined, as the label of its metrics; with `tls://` or `tcp://` for passthrough, and followed by
    /// a group's conditions.
    pub name: Arc<str>,
    pub host: String,
    pub path: String,
    pub targets: Vec<Target>,
    /// Set if there is no target because a service is scaled to zero.
    pub sleeping: Option<Box<Sleeping>>,
    /// That of the first target with a sticky cookie.
    pub sticky: Option<Sticky>,
    /// Whether any target has filters.
    pub has_filters: bool,
    /// Whether any target can be ejected.
    pub has_ejection: bool,
    /// Whether it has neither groups nor redirects, and so forwards all requests.
    is_plain: bool,
    /// Whether any tag is for something else than a redirect. An invalid one counts, so that its route answers 503.
    forwards: bool,
    is_grpc: bool,
    /// Whether no instance of any of its tags has served yet.
    pub is_starting: bool,
    /// Upper bound of each target's range of numbers; empty if there is no target for requests.
    bounds: Vec<u32>,
    redirects: Vec<(Arc<str>, Arc<Rules>)>,
    /// Empty if all tags belong to groups.
    services: Vec<Arc<str>>,
    conditions: Vec<Condition>,
    overrides: Vec<String>,
    /// In the order in which they are tried.
    groups: Vec<Arc<RouteNode>>,
    /// What the route and its groups were built from, sorted by service. Empty in a group.
    members: Vec<Arc<Member>>,
}

/// An instance as seen by one route.
#[derive(Clone, Debug)]
pub struct Target {
    pub service: Arc<str>,
    pub address: SocketAddr,
    pub rules: Arc<Rules>,
    /// Share of the route's requests, 0 to 1.
    pub share: f64,
    /// Share of the requests that arrive at this node. Where it is 0, retries and sticky cookies still lead here.
    pub local_share: f64,
    /// The value of the sticky cookie that leads here; 0 unless the instance has a tag with `sticky=`.
    pub sticky_id: u64,
}

/// A service that a route's requests wake.
#[derive(Clone, Debug)]
pub struct Sleeping {
    /// It has no address. Its rules decide which requests may wake the service.
    pub target: Target,
    /// How long a request waits.
    pub timeout: Duration,
}

/// A service's tags for one route.
#[derive(Debug)]
pub(super) struct Member {
    pub service: Arc<str>,
    /// The route's name, host and path, as this service spells them.
    pub name: Arc<str>,
    pub host: String,
    pub path: String,
    /// The rules and instances of each tag; `None` if its options are invalid.
    pub tags: Vec<Option<(Arc<Rules>, Vec<Instance>)>>,
    /// For the instances of tags with a sticky cookie.
    pub sticky_ids: BTreeMap<SocketAddr, u64>,
    /// The override commands that have changed the tags.
    pub overrides: Vec<String>,
    /// Why the first invalid tag is invalid.
    pub problem: Option<TagProblem>,
    /// See [`crate::ServiceTags::wake_timeout`].
    pub wake_timeout: Option<Duration>,
    pub preferred: BTreeMap<SocketAddr, PreferredBy>,
    /// Whether all tags are in [`crate::ServiceTags::starting`].
    pub is_starting: bool,
}

/// A tag with its service.
type MemberTag<'a> = (&'a Member, Option<&'a (Arc<Rules>, Vec<Instance>)>);

impl Target {
    /// The `Host` header for a request that has arrived with `original`.
    #[inline]
    pub fn host_header<'a>(&'a self, original: &'a str) -> Cow<'a, str> {
        match &self.rules.host {
            HostHeader::Original if !original.is_empty() => Cow::Borrowed(original),
            HostHeader::Original | HostHeader::Destination => self.address.to_string().into(),
            HostHeader::Named(name) => name.into(),
        }
    }
}

impl RouteNode {
    /// A route to the instances of one service that no tag defines, and that is in no table.
    pub fn to_service(name: &str, service: &str, rules: Rules, instances: Vec<Instance>) -> Self {
        let member = Member {
            service: service.into(),
            name: name.into(),
            host: String::new(),
            path: String::new(),
            tags: vec![Some((Arc::new(rules), instances))],
            sticky_ids: BTreeMap::new(),
            overrides: Vec::new(),
            problem: None,
            wake_timeout: None,
            preferred: BTreeMap::new(),
            is_starting: false,
        };
        Self::of(&member, &[], &[(&member, member.tags[0].as_ref())])
    }

    /// Selects a target for a random number, according to the shares. `None` if there is no target for
    /// requests.
    #[inline]
    pub fn pick(&self, number: u32) -> Option<usize> {
        let number = number.min(u32::MAX - 1);
        Some(self.bounds.partition_point(|bound| *bound <= number)).filter(|found| *found < self.bounds.len())
    }

    pub fn services(&self) -> impl Iterator<Item = &str> {
        self.services.iter().map(|service| &**service)
    }

    /// The service and the rules of each tag, also of those in groups. An invalid tag has no rules.
    pub fn tags(&self) -> impl Iterator<Item = (&str, Option<&Rules>)> {
        self.members.iter().flat_map(|member| {
            member.tags.iter().map(|tag| (&*member.service, tag.as_ref().map(|(rules, _)| &**rules)))
        })
    }

    /// The service for which a request is counted if no instance is chosen for it.
    pub fn first_service(&self) -> Option<&Arc<str>> {
        self.services.first()
    }

    /// The target that the request's sticky cookie names.
    #[inline]
    pub fn sticky_target(&self, request: &Headers) -> Option<&Target> {
        self.sticky.as_ref()?.find(&self.targets, request)
    }

    pub(crate) fn overrides(&self) -> &[String] {
        &self.overrides
    }

    pub(crate) fn problem(&self) -> Option<&TagProblem> {
        self.members.iter().find_map(|member| member.problem.as_ref())
    }

    pub(crate) fn forwards(&self) -> bool {
        self.forwards
    }

    /// The redirects, with their services.
    pub fn redirects(&self) -> impl Iterator<Item = (&str, &Redirect, &Rules)> {
        self.redirects.iter().filter_map(|(service, rules)| Some((&**service, rules.redirect.as_ref()?, &**rules)))
    }

    /// The route after a change of one service; `None` if no service has a tag for it any more.
    pub(super) fn rebuild(previous: Option<&Self>, service: &str, member: Option<Member>) -> Option<Self> {
        let mut members = previous.map(|route| route.members.clone()).unwrap_or_default();
        members.retain(|other| &*other.service != service);
        let index = members.partition_point(|other| &*other.service < service);
        if let Some(member) = member {
            members.insert(index, Arc::new(member));
        }
        let first = members.first()?;

        // Tags without conditions make the route itself; each set of conditions makes a group.
        let mut by_conditions: BTreeMap<&[Condition], Vec<MemberTag<'_>>> = BTreeMap::new();
        for member in &members {
            for tag in member.tags.iter().map(Option::as_ref) {
                let conditions = tag.map(|(rules, _)| rules.conditions.as_slice()).unwrap_or_default();
                by_conditions.entry(conditions).or_default().push((member, tag));
            }
        }
        let route = Self::of(first, &[], &by_conditions.remove::<[Condition]>(&[]).unwrap_or_default());
        let groups = by_conditions.iter().map(|(conditions, tags)| Arc::new(Self::of(first, conditions, tags)));
        let mut groups: Vec<_> = groups.collect();
        groups.sort_by_key(|group| Reverse(group.specificity()));
        Some(Self { is_plain: route.is_plain && groups.is_empty(), groups, members, ..route })
    }

    /// The route itself, unless all of its tags have conditions, and its groups.
    pub(crate) fn with_groups(self: &Arc<Self>) -> impl Iterator<Item = &Arc<Self>> {
        Some(self).filter(|route| !route.services.is_empty()).into_iter().chain(&self.groups)
    }

    pub(super) fn addresses(&self) -> BTreeSet<SocketAddr> {
        let groups = self.groups.iter().flat_map(|group| &group.targets);
        self.targets.iter().chain(groups).map(|target| target.address).collect()
    }

    /// Whether any of its tags, also in groups, has `proto=grpc` or `proto=grpcs`.
    pub(super) fn is_grpc(&self) -> bool {
        self.is_grpc || self.groups.iter().any(|group| group.is_grpc)
    }

    /// Whether the route has a tag whose conditions the request meets.
    #[inline]
    pub(crate) fn applies_to(&self, headers: &Headers) -> bool {
        self.is_plain || !self.services.is_empty() || self.groups.iter().any(|group| group.matches(headers))
    }

    /// What becomes of a request. `None` if there are only redirects to where it is already.
    #[inline]
    pub(super) fn resolve<'a>(self: &'a Arc<Self>, request: &RouteRequest<'_>) -> Option<RouteMatch<&'a Arc<Self>>> {
        if self.is_plain { Some(RouteMatch::Forward(self)) } else { self.resolve_groups(request) }
    }

    fn resolve_groups<'a>(self: &'a Arc<Self>, request: &RouteRequest<'_>) -> Option<RouteMatch<&'a Arc<Self>>> {
        let mut unavailable = None;
        for route in self.groups.iter().filter(|group| group.matches(request.headers)).chain([self]) {
            for (_, rules) in &route.redirects {
                let Some(redirect) = &rules.redirect else { continue };
                if let Some(location) = redirect.location(rules, request) {
                    return Some(RouteMatch::Redirect {
                        status: redirect.status,
                        location,
                        route,
                        rules: rules.clone(),
                    });
                }
            }
            if !route.bounds.is_empty() || route.sleeping.is_some() {
                return Some(RouteMatch::Forward(route));
            }
            unavailable = unavailable.or(route.forwards.then_some(route));
        }
        unavailable.map(RouteMatch::Forward)
    }

    pub(crate) fn matches(&self, headers: &Headers) -> bool {
        self.conditions.iter().all(|condition| condition.holds(headers))
    }

    pub(crate) fn specificity(&self) -> (usize, usize) {
        (self.conditions.len(), self.conditions.iter().filter(|condition| condition.has_value()).count())
    }

    fn of(spelling: &Member, conditions: &[Condition], tags: &[MemberTag<'_>]) -> Self {
        let mut name = spelling.name.clone();
        for condition in conditions {
            name = format!("{name} {condition}").into();
        }

        let mut services = Vec::with_capacity(tags.len());
        let mut overrides = Vec::new();
        let mut seen_overrides = BTreeSet::new();
        let mut redirects = Vec::new();
        let mut is_grpc = false;
        for (member, tag) in tags {
            services.push(Arc::clone(&member.service));
            for command in &member.overrides {
                if seen_overrides.insert(command) {
                    overrides.push(command.clone());
                }
            }
            let Some((rules, _)) = tag else { continue };
            is_grpc |= rules.upstream.is_http2();
            if rules.redirect.is_some() {
                redirects.push((Arc::clone(&member.service), Arc::clone(rules)));
            }
        }
        services.dedup();

        let (targets, bounds) = targets(tags);
        let filters = || targets.iter().filter_map(|target| target.rules.filters.as_deref());
        Self {
            name,
            host: spelling.host.clone(),
            path: spelling.path.clone(),
            sticky: filters().find_map(|filters| filters.sticky.clone()),
            has_filters: filters().next().is_some(),
            has_ejection: filters().any(|filters| filters.ejection.is_some()),
            is_plain: redirects.is_empty(),
            forwards: redirects.len() < tags.len(),
            is_grpc,
            is_starting: tags.iter().all(|(member, _)| member.is_starting),
            sleeping: if targets.is_empty() { tags.iter().find_map(sleeping) } else { None },
            targets,
            bounds,
            redirects,
            services,
            conditions: conditions.to_vec(),
            overrides,
            groups: Vec::new(),
            members: Vec::new(),
        }
    }
}

fn sleeping((member, tag): &MemberTag<'_>) -> Option<Box<Sleeping>> {
    let timeout = member.wake_timeout?;
    let (rules, _) = tag.filter(|(rules, _)| rules.redirect.is_none())?;
    let target = Target {
        service: Arc::clone(&member.service),
        address: (std::net::Ipv4Addr::UNSPECIFIED, 0).into(),
        rules: Arc::clone(rules),
        share: 0.0,
        local_share: 0.0,
        sticky_id: 0,
    };
    Some(Box::new(Sleeping { target, timeout }))
}

/// The targets, and the bounds for picking one.
fn targets(tags: &[MemberTag<'_>]) -> (Vec<Target>, Vec<u32>) {
    let mut instances = Vec::new();
    let mut pool_sizes: BTreeMap<u32, f64> = BTreeMap::new();
    for (member, tag) in tags {
        let Some((rules, of_tag)) = tag else { continue };
        if rules.redirect.is_some() {
            continue;
        }
        for instance in of_tag {
            instances.push((member, rules, instance));
            if let Some(pool) = rules.weight_pool {
                *pool_sizes.entry(pool).or_default() += 1.0;
            }
        }
    }

    // The instances of a pool divide its fixed weight among them.
    let mut weights = Vec::with_capacity(instances.len());
    for (_, rules, instance) in &instances {
        let pool_size = rules.weight_pool.map_or(1.0, |pool| pool_sizes[&pool]);
        weights.push((rules.weight.map(|fixed| fixed / pool_size), instance.weight));
    }
    let shares = shares(&weights);

    let preferred = instances.iter().map(|(member, _, one)| member.preferred.get(&one.address).copied());
    let with_preference: Vec<_> = shares.iter().copied().zip(preferred).collect();
    let local = local_shares(&with_preference);
    let local = local.as_ref().unwrap_or(&shares);

    let targets = instances.iter().enumerate().map(|(index, (member, rules, instance))| Target {
        service: Arc::clone(&member.service),
        sticky_id: member.sticky_ids.get(&instance.address).copied().unwrap_or_default(),
        address: instance.address,
        rules: Arc::clone(rules),
        share: shares.get(index).copied().unwrap_or_default(),
        local_share: local.get(index).copied().unwrap_or_default(),
    });
    (targets.collect(), bounds(local))
}
