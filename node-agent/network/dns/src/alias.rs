//! Aliases for the HTTP ingress, from `register=` in `urlprefix-` tags. fabio registers itself under these names, so
//! that clients find it by a route's host. Here an alias resolves to the queried node, unless its ingress is disabled.

use crate::standby::listed_tags;
use crate::zone::{Zone, lower};
use imbl::OrdSet;
use model::{RoutedNode, RoutedService, namespace};
use route_tags::Route;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Names in lower case, in the form of services' names, each with a service that registers it.
pub(crate) type Aliases = OrdSet<(Arc<str>, Arc<str>)>;

/// Applies a change of one service.
pub(crate) fn update(aliases: &mut Aliases, old: Option<&RoutedService>, new: Option<&RoutedService>) {
    let Some(name) = old.or(new).map(|service| Arc::<str>::from(service.name.as_str())) else { return };
    let before = registered_by(old);
    let now = registered_by(new);
    for removed in before.difference(&now) {
        aliases.remove(&(Arc::clone(removed), Arc::clone(&name)));
    }
    for added in now.difference(&before) {
        aliases.insert((Arc::clone(added), Arc::clone(&name)));
    }
}

/// The aliases that a service registers, which are in its own namespace.
fn registered_by(service: Option<&RoutedService>) -> BTreeSet<Arc<str>> {
    let of = |service: &RoutedService| {
        // Few tags have such a name, and parsing them all would take long.
        let tags = listed_tags(service).filter(|tag| tag.contains("register="));
        let names = tags.filter_map(|tag| Route::parse(tag)?.ok()?.rules.ok()?.register);
        let namespace = namespace::split(&service.name).0;
        names.map(|name| namespace::key(namespace, &lower(&name)).into_owned().into()).collect()
    };
    service.map(of).unwrap_or_default()
}

impl Zone {
    /// The node whose ingress has this name: the server's own one.
    pub(crate) fn ingress_named(&self, name: &str) -> Option<&RoutedNode> {
        let from = (Arc::<str>::from(name), Arc::<str>::from(""));
        self.aliases.range(from..).next().filter(|(alias, _)| **alias == *name)?;
        self.own_node().filter(|_| self.has_ingress)
    }

    /// The node whose ingress leads from `<service>.ingress` to the service: the server's own one, if the service has an
    /// HTTP route for that host or for all hosts.
    pub(crate) fn ingress_of(&self, service: &str) -> Option<&RoutedNode> {
        let host = format!("{}.ingress.", namespace::split(service).1);
        let is_for_host = |route: Route| {
            !route.is_passthrough && route.rules.is_ok() && (route.host.is_empty() || route.host.starts_with(&host))
        };
        let tags: BTreeSet<&String> = listed_tags(self.service(service)?).collect();
        let has_route = tags.into_iter().filter_map(|tag| Route::parse(tag)?.ok()).any(is_for_host);
        self.own_node().filter(|_| self.has_ingress && has_route)
    }
}
