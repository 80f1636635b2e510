//! Which routes a load balancer may send past the ingress, and which more specific ones it has to tell from them.

use crate::ProxyReason;
use model::{HostPath, RoutingSnapshot};
use route_tags::{Access, Overrides, RouteNode, ServiceTags, Table};
use std::collections::BTreeSet;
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
}

impl RouteTable {
    /// Takes time only for the services that have changed.
    pub fn update(&mut self, routing: &RoutingSnapshot, overrides: &Overrides) {
        let mut names = BTreeSet::new();
        if self.overrides != *overrides {
            *self = Self { overrides: overrides.clone(), ..Self::default() };
            names.extend(overrides.services());
        }
        let changed = self.routing.services_changed(routing).filter_map(|(old, new)| new.or(old));
        names.extend(changed.map(|service| service.name.as_str()));
        for name in names {
            match ServiceTags::of(name, routing.services.get(name).map(AsRef::as_ref), overrides, None) {
                Some(tags) => self.table.update(&tags),
                None => self.table.remove(name),
            }
        }
        self.routing = routing.clone();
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

    /// A guard keeps all routes of its service on the ingress. Otherwise a client could reach the guarded path through
    /// another route, by a spelling that the balancer and the instance read differently.
    pub(crate) fn check_unguarded(&self, service: &str) -> Result<(), ProxyReason> {
        let mut own = self.routes_of(service).flat_map(|route| route.tags()).filter(|(owner, _)| *owner == service);
        let is_open = own.all(|(_, rules)| {
            rules.is_some_and(|rules| {
                rules.auth.is_none() && rules.access == Access::Any && rules.service_access == Access::Any
            })
        });
        if is_open { Ok(()) } else { Err(ProxyReason::Guard) }
    }

    /// The routes that take requests from one of the service's, which the balancer must not send to its slot.
    pub(crate) fn exceptions(&self, service: &str, route: &RouteNode) -> Result<BTreeSet<HostPath>, ProxyReason> {
        check_plain(service, route)?;
        let on_same_host = self.table.routes_of_host(&route.host);
        let on_any_host = route.host.is_empty().then(|| self.table.routes_with_hosts()).into_iter().flatten();

        let mut exceptions = BTreeSet::new();
        for other in on_same_host.chain(on_any_host).filter(|other| is_http(other)) {
            // Within a host the longer path wins. A route with a host, or with a port, wins whatever its path.
            let has_same_host = other.host == route.host;
            let overlaps = other.path.starts_with(&route.path) || !has_same_host && route.path.starts_with(&other.path);
            if !overlaps || check_plain(service, other).is_ok() {
                continue;
            }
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
