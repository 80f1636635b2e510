//! The routing table: by host, then path, then service.
//!
//! Hosts are tried from the most to the least specific: the exact name, patterns, and routes without a
//! host. Within a host the longest path wins. Several services may share a path, and its requests are
//! distributed among them. But a host belongs to a single namespace, so that no team can get the
//! requests of another.
//!
//! Neither a lookup nor an update takes longer with more routes: names are hashed, paths and patterns are in radix
//! trees, and all of these are persistent. A lookup allocates only for a redirect or an unusual spelling.

mod candidates;
mod glob_map;
mod host;
mod node;
mod trie;

pub(crate) use candidates::{Candidate, Obstacle};
pub use node::{RouteNode, Sleeping, Target};

use crate::access::Access;
use crate::glob;
use crate::path::normalize;
use crate::route::{Route, Rules, TagProblem};
use crate::service_tags::ServiceTags;
use crate::tag::Excerpt;
use glob_map::GlobMap;
use host::Host;
use http_codec::{Headers, name};
use model::namespace;
use node::Member;
use serde::{Deserialize, Serialize};
use std::borrow::{Borrow, Cow};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hash;
use std::net::SocketAddr;
use std::sync::Arc;

/// Clients cannot add keys, so the hash need not withstand them.
type HashMap<K, V> = imbl::GenericHashMap<K, V, foldhash::fast::FixedState, imbl::shared_ptr::DefaultSharedPtr>;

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
    /// Routes by host name without port. Passthrough ports have names such as `:5432`.
    hosts: HashMap<Arc<str>, Host>,
    /// Those of `hosts` whose names are patterns.
    patterns: GlobMap<Host>,
    /// Routes without a host.
    any_host: Host,
    /// Number of gRPC routes. Without any, no request is searched for `dsthost`.
    grpc_routes: usize,
    /// The keys of each service's routes, to remove them when it changes.
    keys_by_service: HashMap<Arc<str>, Arc<[Key]>>,
    /// Number of routes with each address, and with each name.
    addresses: HashMap<SocketAddr, u32>,
    names: HashMap<Arc<str>, u32>,
}

/// Where a route is in the table.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    host: String,
    port: Port,
    /// In the form in which it is compared.
    path: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Port {
    Any,
    Number(u16),
    /// Takes the place of the port in passthrough routes.
    Passthrough,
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
    pub headers: &'a Headers,
}

/// The result of a lookup, with a route that is owned or borrowed from the table.
#[derive(Clone, Debug)]
pub enum RouteMatch<R = Arc<RouteNode>> {
    NotFound,
    Redirect {
        status: u16,
        location: String,
        route: R,
        /// Those of the redirect's tag.
        rules: Arc<Rules>,
    },
    /// The route may have no targets at the moment.
    Forward(R),
}

impl Table {
    pub fn new(matcher: Matcher) -> Self {
        Self { matcher, ..Self::default() }
    }

    /// A table with the routes of these services.
    pub fn of(matcher: Matcher, services: impl IntoIterator<Item = impl Borrow<ServiceTags>>) -> Self {
        let mut table = Self::new(matcher);
        for tags in services {
            table.update(tags.borrow());
        }
        table
    }

    pub fn matcher(&self) -> Matcher {
        self.matcher
    }

    /// Applies a service's current routes. Only the nodes that it had or has are rebuilt.
    pub fn update(&mut self, tags: &ServiceTags) {
        let service: Arc<str> = tags.service.as_str().into();
        let declared = self.read(&service, tags);
        let previous = if declared.is_empty() {
            self.keys_by_service.remove(&service)
        } else {
            self.keys_by_service.insert(service.clone(), declared.keys().cloned().collect())
        };
        for key in previous.unwrap_or_default().iter().filter(|key| !declared.contains_key(*key)) {
            self.change(key, &service, None);
        }
        for (key, member) in declared {
            self.change(&key, &service, Some(member));
        }
    }

    pub fn remove(&mut self, service: &str) {
        self.update(&ServiceTags { service: service.to_owned(), ..ServiceTags::default() });
    }

    /// All routes, sorted by host and path, each followed by its groups.
    pub fn routes(&self) -> impl Iterator<Item = &Arc<RouteNode>> {
        let mut routes: Vec<_> = self.hosts.values().chain([&self.any_host]).flat_map(Host::routes).collect();
        routes.sort_unstable_by_key(|route| (&route.host, &route.path, &route.name));
        routes.into_iter().flat_map(RouteNode::with_groups)
    }

    /// The routes that are served for a host's name or pattern, whatever their ports, without their groups. Those without
    /// a host have the empty name.
    pub fn routes_of_host(&self, name: &str) -> impl Iterator<Item = &Arc<RouteNode>> {
        self.host(name).into_iter().flat_map(Host::routes)
    }

    /// The routes of all hosts that have a name or pattern, in no order and without their groups.
    pub fn routes_with_hosts(&self) -> impl Iterator<Item = &Arc<RouteNode>> {
        self.hosts.values().flat_map(Host::routes)
    }

    /// The routes that are served and for which the service has a tag, without their groups.
    pub fn routes_of_service(&self, service: &str) -> impl Iterator<Item = &Arc<RouteNode>> {
        self.keys_by_service.get(service).into_iter().flat_map(|keys| keys.iter()).filter_map(move |key| {
            let host = self.host(&key.host).filter(|host| host.owner_rank() == Some(rank(service)))?;
            host.get(rank(service), key)
        })
    }

    fn host(&self, name: &str) -> Option<&Host> {
        if name.is_empty() { Some(&self.any_host) } else { self.hosts.get(name) }
    }

    pub fn is_empty(&self) -> bool {
        self.keys_by_service.is_empty()
    }

    /// Whether any route has a target with this address.
    pub fn has_address(&self, address: SocketAddr) -> bool {
        self.addresses.contains_key(&address)
    }

    /// Whether a route has this [name](RouteNode::name).
    pub fn has_route(&self, name: &str) -> bool {
        self.names.contains_key(name)
    }

    #[inline]
    pub fn find(&self, request: &RouteRequest<'_>) -> RouteMatch {
        match self.lookup(request) {
            RouteMatch::NotFound => RouteMatch::NotFound,
            RouteMatch::Redirect { status, location, route, rules } => {
                RouteMatch::Redirect { status, location, route: Arc::clone(route), rules }
            }
            RouteMatch::Forward(route) => RouteMatch::Forward(Arc::clone(route)),
        }
    }

    /// Like [`find`](Self::find), but without writing to the route's reference count, which all threads share.
    pub fn lookup(&self, request: &RouteRequest<'_>) -> RouteMatch<&Arc<RouteNode>> {
        let path = normalize(request.path);
        if self.grpc_routes > 0
            && let Some(found) = self.lookup_dsthost(request, &path)
        {
            return found;
        }
        let whole = lowercase(without_default_port(request.host, request.is_secure));
        let (name, port) = split_port(&whole);
        let port = port_or_default(port, request.is_secure);
        // A route declines if it only redirects to the requested URL itself. A less specific host may have a better one.
        let accept = |route| RouteNode::resolve(route, request);
        let found =
            self.find_host(name, &whole, |host| host.find((port, &path), self.matcher, request.headers, &accept));
        let found = found.or_else(|| self.any_host.find((port, &path), self.matcher, request.headers, &accept));
        match found {
            Some(RouteMatch::Forward(route)) if route.is_starting => {
                self.lookup_established(request).unwrap_or(RouteMatch::Forward(route))
            }
            found => found.unwrap_or(RouteMatch::NotFound),
        }
    }

    /// What a request gets if routes that have not served yet are left out.
    #[cold]
    fn lookup_established(&self, request: &RouteRequest<'_>) -> Option<RouteMatch<&Arc<RouteNode>>> {
        let reachable = self.candidates(request).into_iter().filter(|candidate| candidate.obstacle.is_none());
        let mut matches = reachable.filter_map(|candidate| candidate.node.resolve(request));
        matches.find(|found| !matches!(found, RouteMatch::Forward(route) if route.is_starting))
    }

    /// The passthrough route for a TLS server name. `None` if the name has only HTTP routes, or none. As with requests,
    /// the most specific host decides.
    pub fn find_passthrough(&self, name: &str) -> Option<Arc<RouteNode>> {
        let name = lowercase(name);
        self.find_host(&name, &name, Some)?.passthrough().cloned()
    }

    /// Whether a TLS connection for the name in this `Host` header would be passed through.
    pub fn is_passthrough_host(&self, host: &str) -> bool {
        self.find_passthrough(split_port(host).0).is_some()
    }

    /// The namespace that owns the most specific host for a TLS server name in lower case. `None` if only routes
    /// without a host match it.
    pub fn host_owner(&self, name: &str) -> Option<&str> {
        let rank = self.find_host(name, name, Host::owner_rank)?;
        Some(if rank.is_empty() { namespace::DEFAULT } else { rank })
    }

    /// The passthrough route for a port.
    pub fn find_port(&self, port: u16) -> Option<Arc<RouteNode>> {
        self.hosts.get(format!(":{port}").as_str())?.passthrough().cloned()
    }

    /// The route for a gRPC call that names its host in the metadata `dsthost`, as with fabio. Only gRPC routes are
    /// considered, so that the header opens no way to other hosts past a load balancer that filters by `Host`.
    fn lookup_dsthost(&self, request: &RouteRequest<'_>, path: &str) -> Option<RouteMatch<&Arc<RouteNode>>> {
        request.headers.get(name::CONTENT_TYPE).filter(|kind| kind.starts_with(b"application/grpc"))?;
        let mut values = request.headers.get_all("dsthost");
        let (Some(value), None) = (values.next(), values.next()) else { return None };
        let whole = lowercase(without_default_port(str::from_utf8(value).ok()?, request.is_secure));
        let (name, port) = split_port(&whole);
        let port = port_or_default(port, request.is_secure);
        let accept = |route| Some(route).filter(|route: &&Arc<RouteNode>| route.is_grpc())?.resolve(request);
        self.find_host(name, &whole, |host| host.find((port, path), self.matcher, request.headers, &accept))
    }

    /// Offers `accept` the host with this name, then those whose patterns match it without or with its port.
    #[inline]
    fn find_host<'a, T>(&'a self, name: &str, whole: &str, accept: impl Fn(&'a Host) -> Option<T>) -> Option<T> {
        if let Some(found) = self.hosts.get(name).and_then(&accept) {
            return Some(found);
        }
        // A fully qualified name is the same host.
        if let Some(name) = name.strip_suffix('.').filter(|name| !name.ends_with('.')) {
            return self.find_host(name, name, accept);
        }
        if self.patterns.is_empty() {
            return None;
        }
        let spellings = &[name, whole][..if name.len() == whole.len() { 1 } else { 2 }];
        let mut entry = self.patterns.next_match(spellings, None)?;
        loop {
            if let Some(found) = accept(&entry.value) {
                return Some(found);
            }
            entry = self.patterns.next_match(spellings, Some(entry))?;
        }
    }

    fn read(&self, service: &Arc<str>, tags: &ServiceTags) -> BTreeMap<Key, Member> {
        let mut members: BTreeMap<Key, Member> = BTreeMap::new();
        let service_access = match tags.allow.as_slice() {
            [] => Access::Any,
            allow => Access::Allow(allow.to_vec()),
        };
        for (tag, instances) in &tags.tags {
            let Some(Ok(route)) = Route::parse(tag) else { continue };
            let is_starting = tags.starting.contains(tag);
            // These would take effect without an instance.
            if is_starting && (route.is_passthrough || route.rules.as_ref().is_ok_and(|rules| rules.redirect.is_some()))
            {
                continue;
            }
            let member = members.entry(Key::of(&route, self.matcher)).or_insert_with(|| Member {
                service: Arc::clone(service),
                name: route.name().into(),
                host: route.host.clone(),
                path: route.path.clone(),
                tags: Vec::new(),
                sticky_ids: BTreeMap::new(),
                overrides: tags.overrides.get(&route.name()).cloned().unwrap_or_default(),
                problem: None,
                wake_timeout: tags.wake_timeout,
                preferred: tags.preferred.clone(),
                is_starting,
            });
            member.is_starting &= is_starting;
            match route.rules {
                Ok(rules) => {
                    if rules.is_sticky() {
                        for instance in instances {
                            member.sticky_ids.insert(instance.address, tags.sticky_id(instance.address));
                        }
                    }
                    let rules = Rules { service_access: service_access.clone(), ..rules };
                    member.tags.push(Some((Arc::new(rules), instances.clone())));
                }
                Err(problem) => {
                    member.problem.get_or_insert(problem);
                    member.tags.push(None);
                }
            }
        }
        members
    }

    fn change(&mut self, key: &Key, service: &str, member: Option<Member>) {
        let host = self.host(&key.host).cloned().unwrap_or_default();
        let previous = host.get(rank(service), key);
        let route = RouteNode::rebuild(previous.map(|route| &**route), service, member).map(Arc::new);
        self.recount([previous, route.as_ref()]);
        self.set_host(&key.host, host.with(rank(service), key, route, self.matcher));
    }

    fn set_host(&mut self, name: &str, host: Host) {
        if glob::is_pattern(name) {
            // The most specific ending comes first: `*.a.example.com` before `*.example.com`.
            let rank: String = name.chars().rev().collect();
            self.patterns.set(name, &rank, (!host.is_empty()).then(|| host.clone()));
        }
        if name.is_empty() {
            self.any_host = host;
        } else if host.is_empty() {
            self.hosts.remove(name);
        } else {
            self.hosts.insert(name.into(), host);
        }
    }

    /// Updates the counters for a route before and after its change.
    fn recount(&mut self, versions: [Option<&Arc<RouteNode>>; 2]) {
        recount(&mut self.names, versions.map(names_with_groups));
        recount(&mut self.addresses, versions.map(|route| route.map(|route| route.addresses()).unwrap_or_default()));
        let [was_grpc, is_grpc] = versions.map(|route| route.is_some_and(|route| route.is_grpc()));
        self.grpc_routes = self.grpc_routes + usize::from(is_grpc) - usize::from(was_grpc);
    }
}

impl Key {
    fn of(route: &Route, matcher: Matcher) -> Self {
        let (host, port) = match split_port(&route.host) {
            _ if route.is_passthrough => (route.host.as_str(), Port::Passthrough),
            (host, port) => (host, port.parse().map_or(Port::Any, Port::Number)),
        };
        let path = if matcher == Matcher::IPrefix { route.path.to_lowercase() } else { route.path.clone() };
        Self { host: host.to_owned(), port, path }
    }
}

/// Tags that have no effect because their host belongs to another namespace, by service.
pub fn host_conflicts(services: &[ServiceTags]) -> BTreeMap<&str, Vec<(Excerpt, TagProblem)>> {
    let mut owners: BTreeMap<String, &str> = BTreeMap::new();
    for tags in services {
        for tag in tags.tags.keys() {
            let Some(host) = host_of(tag) else { continue };
            let owner = owners.entry(host).or_insert(&tags.service);
            if rank(&tags.service) < rank(owner) {
                *owner = &tags.service;
            }
        }
    }
    let mut conflicts: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for tags in services {
        for tag in tags.tags.keys() {
            let Some(host) = host_of(tag) else { continue };
            let owner = namespace::split(owners[&host]).0;
            if namespace::split(&tags.service).0 != owner {
                let problem = TagProblem::HostOwned(Excerpt::of(owner));
                conflicts.entry(&tags.service).or_default().push((Excerpt::of(tag), problem));
            }
        }
    }
    conflicts
}

fn host_of(tag: &str) -> Option<String> {
    let route = Route::parse(tag)?.ok()?;
    Some(Key::of(&route, Matcher::Prefix).host)
}

/// Sort key of a service's namespace: `default` comes first, then all others by name.
fn rank(service: &str) -> &str {
    Some(namespace::split(service).0).filter(|name| *name != namespace::DEFAULT).unwrap_or_default()
}

fn names_with_groups(route: Option<&Arc<RouteNode>>) -> BTreeSet<Arc<str>> {
    let Some(route) = route else { return BTreeSet::new() };
    route.with_groups().map(|route| route.name.clone()).collect()
}

fn recount<K: Clone + Ord + Hash>(counts: &mut HashMap<K, u32>, [before, after]: [BTreeSet<K>; 2]) {
    for key in after.difference(&before) {
        counts.insert(key.clone(), counts.get(key).map_or(1, |count| count + 1));
    }
    for key in before.difference(&after) {
        match counts.get(key).copied() {
            Some(count @ 2..) => counts.insert(key.clone(), count - 1),
            _ => counts.remove(key),
        };
    }
}

#[inline]
fn lowercase(host: &str) -> Cow<'_, str> {
    // Without an early exit, the compiler checks many bytes at once.
    let has_uppercase = host.bytes().fold(false, |found, byte| found | byte.is_ascii_uppercase());
    if has_uppercase { Cow::Owned(host.to_lowercase()) } else { Cow::Borrowed(host) }
}

#[inline]
pub(crate) fn without_default_port(host: &str, is_secure: bool) -> &str {
    if is_secure { host.strip_suffix(":443") } else { host.strip_suffix(":80") }.unwrap_or(host)
}

fn port_or_default(port: &str, is_secure: bool) -> &str {
    match port {
        "" if is_secure => "443",
        "" => "80",
        port => port,
    }
}

/// Splits a host into name and port; the port is empty if there is none.
#[inline]
pub(crate) fn split_port(host: &str) -> (&str, &str) {
    let (rest, port) = host.split_at(host.len() - host.bytes().rev().take_while(u8::is_ascii_digit).count());
    rest.strip_suffix(':').filter(|name| !name.ends_with(':')).map_or((host, ""), |name| (name, port))
}
