//! Which routes a load balancer may send past the ingress, and which more specific ones it has to tell from them.

use crate::ProxyReason;
use model::{HostPath, RoutedService, RoutingSnapshot, Slot};
use route_tags::{Access, Overrides, Route, RouteNode, ServiceTags, Table};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

/// The longest host or path pattern of an Application Load Balancer.
pub(crate) const PATTERN_BYTES_MAX: usize = 128;
/// The most exceptions of one route.
const EXCEPTIONS_MAX: usize = 32;

/// The ingress's table, kept up to date with a routing.
#[derive(Clone, Debug, Default)]
pub struct RouteTable {
    table: Table,
    routing: RoutingSnapshot,
    overrides: Overrides,
    /// The services that have a guard, with the addresses behind it; and the same by address.
    guarded: BTreeMap<String, BTreeSet<SocketAddr>>,
    guarded_addresses: BTreeSet<(SocketAddr, String)>,
}

impl RouteTable {
    /// Takes time only for the services that have changed.
    pub fn update(&mut self, routing: &RoutingSnapshot, overrides: &Overrides) {
        let mut names = BTreeSet::new();
        if self.overrides != *overrides {
            *self = Self { overrides: overrides.clone(), ..Self::default() };
            names.extend(overrides.services());
        }
        let before = std::mem::replace(&mut self.routing, routing.clone());
        let changed = before.services_changed(routing).filter_map(|(old, new)| new.or(old));
        names.extend(changed.map(|service| service.name.as_str()));
        for name in names {
            let service = routing.services.get(name).map(AsRef::as_ref);
            let tags = ServiceTags::of(name, service, overrides, None);
            self.update_guards(name, service, tags.as_ref());
            match tags {
                Some(tags) => self.table.update(&tags),
                None => self.table.remove(name),
            }
        }
    }

    fn update_guards(&mut self, name: &str, service: Option<&RoutedService>, tags: Option<&ServiceTags>) {
        for address in self.guarded.remove(name).unwrap_or_default() {
            self.guarded_addresses.remove(&(address, name.to_owned()));
        }
        let instances = || service.into_iter().flat_map(|service| &service.instances);
        // An invalid option may be a misspelt guard.
        let is_guard =
            |route: Route| !route.rules.is_ok_and(|rules| rules.auth.is_none() && rules.access == Access::Any);
        let has_guard = instances().any(|one| !one.balancing.allow.is_empty())
            || tags.is_some_and(|tags| {
                !tags.allow.is_empty() || tags.tags.keys().filter_map(|tag| Route::parse(tag)?.ok()).any(is_guard)
            });
        if has_guard {
            let targets = tags.into_iter().flat_map(|tags| tags.tags.values().flatten()).map(|target| target.address);
            let addresses: BTreeSet<_> = instances().map(|one| (one.address, one.port).into()).chain(targets).collect();
            self.guarded_addresses.extend(addresses.iter().map(|address| (*address, name.to_owned())));
            self.guarded.insert(name.to_owned(), addresses);
        }
    }

    pub fn routing(&self) -> &RoutingSnapshot {
        &self.routing
    }

    #[cfg(test)]
    pub(crate) fn table(&self) -> &Table {
        &self.table
    }

    /// The service's routes for requests, without those that pass connections through.
    pub(crate) fn routes_of(&self, service: &str) -> impl Iterator<Item = &Arc<RouteNode>> {
        self.table.routes_of_service(service).filter(|route| is_http(route))
    }

    pub(crate) fn route(&self, service: &str, at: &HostPath) -> Option<&Arc<RouteNode>> {
        self.routes_of(service).find(|route| route.host == at.host && route.path == at.path)
    }

    /// A guard keeps all routes to its instances on the ingress, whatever their service. Otherwise a client could reach the
    /// guarded path through another route, by a spelling that the balancer and the instance read differently.
    pub(crate) fn check_unguarded(&self, service: &str) -> Result<(), ProxyReason> {
        let is_guarded = |address: SocketAddr| {
            self.guarded_addresses.range((address, String::new())..).next().is_some_and(|(found, _)| *found == address)
        };
        let mut instances = self.routing.services.get(service).into_iter().flat_map(|service| &service.instances);
        if self.guarded.contains_key(service) || instances.any(|one| is_guarded((one.address, one.port).into())) {
            return Err(ProxyReason::Guard);
        }
        Ok(())
    }

    /// The routes that take requests from one of the service's, which the balancer must not send to its slot.
    pub(crate) fn exceptions(&self, service: &str, route: &RouteNode) -> Result<BTreeSet<HostPath>, ProxyReason> {
        check_plain(service, route)?;
        let mut exceptions = BTreeSet::new();
        for other in self.rivals(host_path(route)).filter(|other| check_plain(service, other).is_err()) {
            let has_same_host = other.host == route.host;
            let is_expressible_host =
                has_same_host || is_host_name(other.host.strip_prefix("*.").unwrap_or(&other.host));
            if !is_expressible_host || !is_expressible_path(&other.path) {
                return Err(ProxyReason::InexpressibleException);
            }
            exceptions.insert(host_path(other));
            if !has_same_host {
                // The ingress reads `example.com.` as `example.com`, and a balancer does not.
                exceptions.insert(HostPath { host: "*.".to_owned(), path: "/".to_owned() });
            }
            if exceptions.len() > EXCEPTIONS_MAX {
                return Err(ProxyReason::TooManyRules);
            }
        }
        Ok(exceptions)
    }

    /// Whether a request that may arrive at the slot now belongs to a route of another service.
    pub(crate) fn is_contested(&self, slot: &Slot) -> bool {
        let rivals = slot.assumed.routes.iter().flat_map(|at| self.rivals(at.clone()));
        let mut uncovered = rivals.filter(|other| !slot.assumed.exceptions.contains(&host_path(other)));
        uncovered.any(|other| other.tags().any(|(owner, _)| owner != slot.service))
    }

    /// The routes that get some of the requests for a host and path, including the one that has exactly those.
    fn rivals(&self, at: HostPath) -> impl Iterator<Item = &Arc<RouteNode>> {
        let on_same_host: Vec<_> = self.table.routes_of_host(&at.host).collect();
        let on_any_host = at.host.is_empty().then(|| self.table.routes_with_hosts()).into_iter().flatten();
        on_same_host.into_iter().chain(on_any_host).filter(move |other| {
            // Within a host the longer path wins. A route with a host, or with a port, wins whatever its path.
            let is_wider = other.host != at.host && at.path.starts_with(&other.path);
            is_http(other) && (other.path.starts_with(&at.path) || is_wider)
        })
    }
}

/// Checks that the route only forwards requests to the service, and that a rule can name it.
pub(crate) fn check_plain(service: &str, route: &RouteNode) -> Result<(), ProxyReason> {
    for (owner, rules) in route.tags() {
        if owner != service {
            return Err(ProxyReason::Shared);
        }
        // A new option needs the proxy until it is listed here.
        let mut options = rules.ok_or(ProxyReason::Guard)?.options.split_whitespace();
        if let Some(option) = options.find(|option| *option != "proto=http" && !option.starts_with("register=")) {
            return Err(ProxyReason::Option(option.split('=').next().unwrap_or(option).to_owned()));
        }
    }
    if route.is_starting {
        return Err(ProxyReason::Starting);
    }
    let is_expressible = (route.host.is_empty() || is_host_name(&route.host)) && is_expressible_path(&route.path);
    if is_expressible { Ok(()) } else { Err(ProxyReason::Inexpressible) }
}

pub(crate) fn host_path(route: &RouteNode) -> HostPath {
    HostPath { host: route.host.clone(), path: route.path.clone() }
}

fn is_http(route: &RouteNode) -> bool {
    !route.name.starts_with("tls://") && !route.name.starts_with("tcp://")
}

/// An Application Load Balancer requires a dot, and only letters after the last one. Two bytes are left for `*.`.
fn is_host_name(host: &str) -> bool {
    let Some((labels, last)) = host.rsplit_once('.') else { return false };
    host.len() <= PATTERN_BYTES_MAX - 2
        && !labels.is_empty()
        && labels.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        && !last.is_empty()
        && last.bytes().all(|byte| byte.is_ascii_alphabetic())
}

/// These characters mean nothing special to an Application Load Balancer, nor in HAProxy's configuration.
fn is_expressible_path(path: &str) -> bool {
    path.len() < PATTERN_BYTES_MAX
        && path.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/-_.~@:+".contains(&byte))
}
