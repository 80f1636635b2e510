//! Whether the ports that a service's tags ask for lead to it on this node.

use super::state::IngressState;
use dataplane::KernelPort;
use model::Instance;
use route_tags::Route;
use route_tags::claim::refused_tag;
use route_tags::tag::Tag;
use std::collections::BTreeSet;

impl IngressState {
    /// A port that is closed here, although all these instances ask for it. A port that only some of them ask for comes or
    /// goes with an update, which must not take the node out of a load balancer.
    pub(super) fn closed_port(&self, instances: &[&Instance]) -> Option<u16> {
        let closed = |instance: &&Instance| -> BTreeSet<u16> {
            instance.tags.iter().filter_map(|tag| self.closed_port_of(tag)).collect()
        };
        let (first, others) = instances.split_first()?;
        closed(first).into_iter().find(|port| others.iter().all(|other| closed(other).contains(port)))
    }

    /// The services with a kernel port that has opened or closed since `previous`.
    pub(super) fn services_at_changed_ports<'a>(&'a self, previous: &'a Self) -> impl Iterator<Item = &'a str> {
        let has_changed = move |tag: &String| self.closed_port_of(tag) != previous.closed_port_of(tag);
        // A closed port is one that all active instances ask for, so the first of them shows it.
        let services = self.routing.services.values().filter(move |service| {
            service.instances.iter().find(|one| one.is_active()).is_some_and(|one| one.tags.iter().any(has_changed))
        });
        services.map(|service| service.name.as_str())
    }

    /// Whether these instances have routes, and none of them works on this node.
    pub(super) fn has_only_closed_routes(&self, instances: &[&Instance]) -> bool {
        let tags = instances.iter().flat_map(|instance| &instance.tags);
        let mut routes = tags.filter(|tag| Tag::parse(refused_tag(tag).unwrap_or(tag)).is_some()).peekable();
        routes.peek().is_some() && !routes.any(|tag| self.is_open_route(tag))
    }

    fn is_open_route(&self, tag: &str) -> bool {
        let needs_tls = |route: &Route| route.is_passthrough && !route.host.starts_with(':');
        let is_served = match Route::parse(tag) {
            Some(route) => route.is_ok_and(|route| route.rules.is_ok() && (self.has_tls || !needs_tls(&route))),
            None => dataplane::tags::parse(tag).is_some_and(|route| route.is_ok()),
        };
        is_served && self.closed_port_of(tag).is_none()
    }

    fn closed_port_of(&self, tag: &str) -> Option<u16> {
        let refused = refused_tag(tag);
        let tag = refused.unwrap_or(tag);
        let parsed = Tag::parse(tag)?;
        if parsed.is_for_ingress() {
            let port = parsed.target.strip_prefix(':')?.parse().ok()?;
            let is_passthrough = Route::parse(tag)?.ok()?.is_passthrough;
            return (is_passthrough && (refused.is_some() || !self.tcp_ports.contains(&port))).then_some(port);
        }

        // Which node has another address than its own, or one from a pool, says nothing about this one.
        let route = dataplane::tags::parse(tag)?.ok().filter(|_| route_tags::pools::named_pool(&parsed).is_none())?;
        let own = self.routing.nodes.get(self.own.id).map(|node| node.address);
        let is_here = route.address.is_none() || route.address == own;
        let is_open = |port: &KernelPort| self.open_ports.as_ref().is_none_or(|open| open.contains(port));
        (refused.is_some() || (is_here && !is_open(&route.port))).then_some(route.port.port)
    }
}
