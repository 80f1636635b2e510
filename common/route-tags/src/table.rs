//! The routing table: by host, then path, then service.
//!
//! Hosts are tried from the most to the least specific: the exact name, patterns, and routes without a
//! host. Within a host the longest path wins. Several services may share a path, and its requests are
//! distributed among them. But a host belongs to a single namespace, so that no team can get the
//! requests of another.

use crate::access::Access;
use crate::glob;
use crate::path::normalize;
use crate::route::{Redirect, Route, Rules, TagProblem};
use crate::service_tags::ServiceTags;
use crate::shares::{bounds, shares};
use crate::tag::Excerpt;
use imbl::OrdMap;
use model::namespace;
use regex::Regex;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

/// How paths are compared (fabio's `proxy.matcher`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Matcher {
    /// By prefix: `/foo` matches `/foo`, `/foo/bar` and `/fools`.
    #[default]
    Prefix,
    /// By prefix, ignoring case.
    IPrefix,
    /// The route's path is a pattern for the whole path.
    Glob,
}

/// The routing table. Cloning it copies only a few pointers.
#[derive(Clone, Debug, Default)]
pub struct Table {
    matcher: Matcher,
    /// The keys of each service's routes, to remove them when it changes.
    keys_by_service: OrdMap<String, Arc<BTreeSet<Key>>>,
    /// Routes by host name without port.
    hosts: OrdMap<String, Claims>,
    /// Hosts that are patterns, in the order in which they are tried.
    patterns: Arc<[(Regex, String)]>,
}

/// Routes for a host by namespace, sorted by [`rank`]. The first namespace owns the host.
type Claims = OrdMap<String, Ports>;

/// Routes by the port in their host, which is empty for none, or [`PASSTHROUGH`].
type Ports = OrdMap<String, Paths>;

type Paths = OrdMap<PathKey, Arc<RouteNode>>;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    host: String,
    path: String,
    is_passthrough: bool,
}

/// Takes the place of the port in passthrough routes. No request has this port.
const PASSTHROUGH: &str = "tls";

impl Key {
    /// The host without its port, and the port.
    fn parts(&self) -> (&str, &str) {
        if self.is_passthrough { (&self.host, PASSTHROUGH) } else { split_port(&self.host) }
    }

    fn name(&self) -> String {
        let scheme = match (self.is_passthrough, self.host.starts_with(':')) {
            (false, _) => "",
            (true, false) => "tls://",
            (true, true) => "tcp://",
        };
        format!("{scheme}{}{}", self.host, self.path)
    }
}

/// The path in the form in which it is compared.
type PathKey = String;

/// A host and path, with the services behind it.
#[derive(Clone, Debug)]
pub struct RouteNode {
    /// Host and path combined, as the label of its metrics; with `tls://` or `tcp://` for passthrough.
    pub name: Arc<str>,
    pub host: String,
    pub path: String,
    /// Routes by service.
    members: BTreeMap<String, Member>,
    pub targets: Vec<Target>,
    /// Upper bound of each target's range of numbers; empty if there is no target for requests.
    bounds: Vec<u32>,
    pattern: Option<Regex>,
}

#[derive(Clone, Debug, Default)]
struct Member {
    /// The rules and instances of each tag for this host and path.
    tags: Vec<(Arc<Rules>, Vec<crate::Instance>)>,
}

/// An instance as seen by one route.
#[derive(Clone, Debug)]
pub struct Target {
    pub service: Arc<str>,
    pub address: SocketAddr,
    pub rules: Arc<Rules>,
    /// Share of the route's requests, 0 to 1.
    pub share: f64,
}

/// The properties of a request that determine its route.
#[derive(Clone, Copy, Debug)]
pub struct RouteRequest<'a> {
    /// The `Host` header or authority.
    pub host: &'a str,
    /// The path as it was sent.
    pub path: &'a str,
    pub query: Option<&'a str>,
    /// Whether the client uses TLS, either with us or with a load balancer in front of us.
    pub is_secure: bool,
}

#[derive(Clone, Debug)]
pub enum RouteMatch {
    NotFound,
    Redirect {
        status: u16,
        location: String,
        route: Arc<RouteNode>,
    },
    /// The route may have no targets at the moment.
    Forward(Arc<RouteNode>),
}

impl Table {
    pub fn new(matcher: Matcher) -> Self {
        Self { matcher, ..Self::default() }
    }

    /// Applies a service's current routes. Only the nodes that it had or has are rebuilt.
    pub fn update(&mut self, tags: &ServiceTags) {
        let declared = self.read(tags);
        let previous = self.keys_by_service.get(&tags.service).cloned().unwrap_or_default();
        for key in previous.iter().filter(|key| !declared.contains_key(*key)) {
            self.change(key, &tags.service, None);
        }
        let keys: BTreeSet<Key> = declared.keys().cloned().collect();
        for (key, member) in declared {
            self.change(&key, &tags.service, Some(member));
        }
        if keys.is_empty() {
            self.keys_by_service.remove(&tags.service);
        } else {
            self.keys_by_service.insert(tags.service.clone(), Arc::new(keys));
        }
    }

    pub fn remove(&mut self, service: &str) {
        self.update(&ServiceTags { service: service.to_owned(), ..ServiceTags::default() });
    }

    pub fn services(&self) -> impl Iterator<Item = &String> {
        self.keys_by_service.keys()
    }

    /// All routes, sorted by host and path.
    pub fn routes(&self) -> impl Iterator<Item = &Arc<RouteNode>> {
        self.hosts.values().filter_map(owner_ports).flat_map(|ports| ports.values()).flat_map(|paths| paths.values())
    }

    pub fn is_empty(&self) -> bool {
        self.keys_by_service.is_empty()
    }

    pub fn find(&self, request: &RouteRequest<'_>) -> RouteMatch {
        let path = normalize(request.path);
        let host = normal_host(request.host, request.is_secure);
        let (bare, port) = split_port(&host);
        let port = if !port.is_empty() {
            port
        } else if request.is_secure {
            "443"
        } else {
            "80"
        };
        for route in self.paths(&host, bare, port).filter_map(|paths| self.longest(paths, &path)) {
            match route.redirect(&host, request) {
                Some((status, location)) => return RouteMatch::Redirect { status, location, route: Arc::clone(route) },
                // A redirect to the requested URL itself would be a loop; a less specific host may have a better
                // route.
                None if route.only_redirects() => {}
                None => return RouteMatch::Forward(Arc::clone(route)),
            }
        }
        RouteMatch::NotFound
    }

    /// The passthrough route for a TLS server name. `None` if the name has only HTTP routes, or none. As with requests,
    /// the most specific host decides.
    pub fn find_passthrough(&self, name: &str) -> Option<Arc<RouteNode>> {
        let name = name.to_lowercase();
        let patterns = self.patterns.iter().filter(|(pattern, _)| pattern.is_match(&name)).map(|(_, host)| host);
        let claims = [&name].into_iter().chain(patterns).find_map(|host| self.hosts.get(host))?;
        owner_ports(claims)?.get(PASSTHROUGH)?.values().next().cloned()
    }

    /// The passthrough route for a port.
    pub fn find_port(&self, port: u16) -> Option<Arc<RouteNode>> {
        owner_ports(self.hosts.get(&format!(":{port}"))?)?.get(PASSTHROUGH)?.values().next().cloned()
    }

    /// The candidates for a host. Routes with the request's port come before those without a port.
    fn paths<'a>(&'a self, whole: &'a str, host: &'a str, port: &'a str) -> impl Iterator<Item = &'a Paths> {
        let exact = Some(host).filter(|host| !host.is_empty()).and_then(|host| self.hosts.get(host));
        let fits = move |pattern: &&(Regex, String)| pattern.0.is_match(host) || pattern.0.is_match(whole);
        let patterns = self.patterns.iter().filter(fits).filter_map(|(_, host)| self.hosts.get(host));
        let ports = exact.into_iter().chain(patterns).chain(self.hosts.get("")).filter_map(owner_ports);
        ports.flat_map(move |ports| [port, ""].into_iter().filter_map(|port| ports.get(port)))
    }

    fn longest<'a>(&self, paths: &'a Paths, path: &str) -> Option<&'a Arc<RouteNode>> {
        match self.matcher {
            Matcher::Prefix => longest_prefix(paths, path),
            Matcher::IPrefix => longest_prefix(paths, &path.to_lowercase()),
            Matcher::Glob => {
                let fits = |route: &&Arc<RouteNode>| match &route.pattern {
                    Some(pattern) => pattern.is_match(path),
                    None => route.path == path,
                };
                paths.values().filter(fits).max_by_key(|route| route.path.len())
            }
        }
    }

    fn read(&self, tags: &ServiceTags) -> BTreeMap<Key, Member> {
        let mut members: BTreeMap<Key, Member> = BTreeMap::new();
        let service_access = match tags.allow.as_slice() {
            [] => Access::Any,
            allow => Access::Allow(allow.to_vec()),
        };
        for (tag, instances) in &tags.tags {
            let Some(Ok(Route { host, path, is_passthrough, rules })) = Route::parse(tag) else { continue };
            let member = members.entry(Key { host, path, is_passthrough }).or_default();
            let rules = rules.ok().map(|rules| Rules { service_access: service_access.clone(), ..rules });
            member.tags.extend(rules.map(|rules| (Arc::new(rules), instances.clone())));
        }
        members
    }

    fn change(&mut self, key: &Key, service: &str, member: Option<Member>) {
        let path = if self.matcher == Matcher::IPrefix { key.path.to_lowercase() } else { key.path.clone() };
        let (host, port) = key.parts();
        let mut claims = self.hosts.get(host).cloned().unwrap_or_default();
        let is_new_host = claims.is_empty();
        let mut ports = claims.get(rank(service)).cloned().unwrap_or_default();
        let mut paths = ports.get(port).cloned().unwrap_or_default();
        let previous = paths.get(&path).map(|route| route.members.clone()).unwrap_or_default();
        match RouteNode::of(key, with(previous, service, member), self.matcher) {
            Some(route) => drop(paths.insert(path, Arc::new(route))),
            None => drop(paths.remove(&path)),
        }
        if paths.is_empty() {
            ports.remove(port);
        } else {
            ports.insert(port.to_owned(), paths);
        }
        if ports.is_empty() {
            claims.remove(rank(service));
        } else {
            claims.insert(rank(service).to_owned(), ports);
        }
        let is_gone = claims.is_empty();
        if is_gone {
            self.hosts.remove(host);
        } else {
            self.hosts.insert(host.to_owned(), claims);
        }
        if is_new_host != is_gone && glob::is_pattern(host) {
            self.patterns = patterns(self.hosts.keys());
        }
    }
}

/// Sort key of a service's namespace: `default` comes first, then all others by name.
fn rank(service: &str) -> &str {
    Some(namespace::split(service).0).filter(|name| *name != namespace::DEFAULT).unwrap_or_default()
}

fn owner_ports(claims: &Claims) -> Option<&Ports> {
    claims.get_min().map(|(_, ports)| ports)
}

/// Tags that have no effect because their host belongs to another namespace, by service.
pub fn host_conflicts(services: &[ServiceTags]) -> BTreeMap<&str, Vec<(Excerpt, TagProblem)>> {
    let hosts_of = |tags: &'_ ServiceTags| -> Vec<(String, String)> {
        let host = |tag: &String| {
            let Route { host, path, is_passthrough, .. } = Route::parse(tag)?.ok()?;
            Some(Key { host, path, is_passthrough }.parts().0.to_owned())
        };
        tags.tags.keys().filter_map(|tag| Some((host(tag)?, tag.clone()))).collect()
    };
    let mut owners: BTreeMap<String, &str> = BTreeMap::new();
    for tags in services {
        for (host, _) in hosts_of(tags) {
            let owner = owners.entry(host).or_insert(&tags.service);
            *owner = if rank(&tags.service) < rank(owner) { &tags.service } else { owner };
        }
    }
    let mut conflicts: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for tags in services {
        for (host, tag) in hosts_of(tags) {
            let owner = namespace::split(owners[&host]).0;
            if namespace::split(&tags.service).0 != owner {
                let problem = TagProblem::HostOwned(Excerpt::of(owner));
                conflicts.entry(&tags.service).or_default().push((Excerpt::of(&tag), problem));
            }
        }
    }
    conflicts
}

fn with(mut members: BTreeMap<String, Member>, service: &str, member: Option<Member>) -> BTreeMap<String, Member> {
    match member {
        Some(member) => members.insert(service.to_owned(), member),
        None => members.remove(service),
    };
    members
}

/// Compiles host patterns, those with the most specific ending first: `*.a.example.com` before
/// `*.example.com`.
fn patterns<'a>(hosts: impl Iterator<Item = &'a String>) -> Arc<[(Regex, String)]> {
    let mut found: Vec<&String> = hosts.filter(|host| glob::is_pattern(host)).collect();
    found.sort_by_cached_key(|host| Reverse(host.chars().rev().collect::<String>()));
    found.into_iter().filter_map(|host| Some((glob::compile(host)?, host.clone()))).collect()
}

/// Finds the longest key that is a prefix of `path`. If the greatest key up to `path` is not a prefix
/// of it, none can be longer than what both have in common, so the search continues with that.
fn longest_prefix<'a>(paths: &'a Paths, path: &str) -> Option<&'a Arc<RouteNode>> {
    let mut rest = path;
    loop {
        let (key, route) = paths.get_prev(rest)?;
        if rest.starts_with(key.as_str()) {
            return Some(route);
        }
        rest = &rest[..common(rest, key)];
    }
}

/// Length of the common beginning, in bytes, without splitting characters.
fn common(one: &str, other: &str) -> usize {
    let same = one.char_indices().zip(other.chars()).find(|((_, a), b)| a != b);
    same.map_or(one.len().min(other.len()), |((at, _), _)| at)
}

/// The host in lower case, without the default port.
fn normal_host(host: &str, is_secure: bool) -> Cow<'_, str> {
    let default = if is_secure { ":443" } else { ":80" };
    let host = host.strip_suffix(default).unwrap_or(host);
    if host.bytes().any(|byte| byte.is_ascii_uppercase()) {
        Cow::Owned(host.to_lowercase())
    } else {
        Cow::Borrowed(host)
    }
}

/// Splits a host into name and port; the port is empty if there is none.
fn split_port(host: &str) -> (&str, &str) {
    match host.rsplit_once(':') {
        Some((bare, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) && !bare.ends_with(':') => (bare, port),
        _ => (host, ""),
    }
}

impl RouteNode {
    /// Builds the node; `None` if no service has a route there any more.
    fn of(key: &Key, members: BTreeMap<String, Member>, matcher: Matcher) -> Option<Self> {
        if members.is_empty() {
            return None;
        }
        let mut targets = targets(&members);
        let weights: Vec<_> = targets.iter().map(|(target, weight)| (target.rules.weight, *weight)).collect();
        let shares = shares(&weights);
        targets.iter_mut().zip(&shares).for_each(|((target, _), share)| target.share = *share);
        let pattern = (matcher == Matcher::Glob && glob::is_pattern(&key.path)).then(|| glob::compile(&key.path));
        Some(Self {
            name: key.name().into(),
            host: key.host.clone(),
            path: key.path.clone(),
            members,
            targets: targets.into_iter().map(|(target, _)| target).collect(),
            bounds: bounds(&shares),
            pattern: pattern.flatten(),
        })
    }

    /// Selects a target for a random number, according to the shares. `None` if there is no target for
    /// requests.
    pub fn pick(&self, number: u32) -> Option<usize> {
        let number = number.min(u32::MAX - 1);
        Some(self.bounds.partition_point(|bound| *bound <= number)).filter(|found| *found < self.bounds.len())
    }

    pub fn services(&self) -> impl Iterator<Item = &String> {
        self.members.keys()
    }

    /// The redirects, with their services.
    pub fn redirects(&self) -> impl Iterator<Item = (&String, &Redirect, &Rules)> {
        let tags =
            self.members.iter().flat_map(|(service, member)| member.tags.iter().map(move |tag| (service, &tag.0)));
        tags.filter_map(|(service, rules)| Some((service, rules.redirect.as_ref()?, &**rules)))
    }

    fn only_redirects(&self) -> bool {
        let mut rules = self.members.values().flat_map(|member| &member.tags).peekable();
        rules.peek().is_some() && rules.all(|(rules, _)| rules.redirect.is_some())
    }

    /// The first redirect that leads to another URL.
    fn redirect(&self, host: &str, request: &RouteRequest<'_>) -> Option<(u16, String)> {
        let scheme = if request.is_secure { "https" } else { "http" };
        self.redirects().find_map(|(_, redirect, rules)| {
            let location = redirect.location(request.host, &rules.path(request.path), request.query);
            let is_here = location.split('?').next() == Some(&*format!("{scheme}://{host}{}", request.path));
            (!is_here).then_some((redirect.status, location))
        })
    }
}

fn targets(members: &BTreeMap<String, Member>) -> Vec<(Target, u16)> {
    let mut targets = Vec::new();
    for (service, member) in members {
        let service: Arc<str> = service.as_str().into();
        let forwarding = member.tags.iter().filter(|(rules, _)| rules.redirect.is_none());
        for (rules, instance) in forwarding.flat_map(|(rules, instances)| instances.iter().map(move |one| (rules, one)))
        {
            let (service, rules) = (Arc::clone(&service), Arc::clone(rules));
            targets.push((Target { service, address: instance.address, rules, share: 0.0 }, instance.weight));
        }
    }
    targets
}
