//! Whether a node's kernel may hand the connections at a slot's port to its instances.

use crate::instances::is_forwardable;
use crate::table::{check_plain, host_path};
use crate::{ProxyReason, RouteTable};
use model::{Instance, NodeId, Slot};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Shortcut<'a> {
    /// New connections go to those of these instances that are active. The others keep the connections that they have.
    Open(Vec<&'a Instance>),
    /// New connections go to the ingress. Those of these instances are still routed rightly, and may move at leisure.
    Paused(Vec<&'a Instance>, ProxyReason),
    /// The port may get requests that the instances must not, so their connections have to end.
    Closed(ProxyReason),
}

/// The state of a slot's shortcut on one node.
pub fn shortcut<'a>(table: &'a RouteTable, slot: &Slot, node: NodeId) -> Shortcut<'a> {
    if let Err(reason) = check_assumed(table, slot) {
        return Shortcut::Closed(reason);
    }

    // An instance that has lost a tag must get no further request for it.
    let has_all_routes = |instance: &Instance| {
        let mut routes = slot.assumed.routes.iter().filter_map(|at| table.route(&slot.service, at));
        routes
            .all(|route| route.targets.iter().any(|target| target.address == (instance.address, instance.port).into()))
    };
    let service = table.routing().services.get(&slot.service);
    let instances = service.into_iter().flat_map(|service| &service.instances).map(AsRef::as_ref);
    let local = instances.filter(|one| one.node_id == node && is_forwardable(one));
    let local: Vec<&Instance> = local.filter(|one| !one.is_active() || has_all_routes(one)).collect();

    match check_new_connections(table, slot, node) {
        Ok(()) => Shortcut::Open(local),
        Err(reason) => Shortcut::Paused(local, reason),
    }
}

/// The port of the slot through which all nodes' kernels serve a service's route, or why the ingress has to.
pub fn explain(table: &RouteTable, service: &str, route_name: &str) -> Result<u16, ProxyReason> {
    table.check_unguarded(service)?;
    // A name with conditions begins with that of its route.
    let own_name = route_name.split(' ').next().unwrap_or_default();
    let route = table.routes_of(service).find(|route| *route.name == *own_name).ok_or(ProxyReason::Shared)?;
    check_plain(service, route)?;
    table.check_instances(service)?;

    table.exceptions(service, route)?;
    let slot = table.routing().slots.of_service(service).ok_or(ProxyReason::NoSlot)?;
    if slot.wanted.routes.is_empty() && !slot.has_foreign_rule {
        return Err(ProxyReason::NoSlot);
    }
    check_assumed(table, slot)?;
    if slot.wanted.routes.contains(&host_path(route)) { Ok(slot.port) } else { Err(ProxyReason::TooManyRules) }
}

/// Checks that the table gives every request that may arrive at the port to the slot's service, with no guard.
fn check_assumed(table: &RouteTable, slot: &Slot) -> Result<(), ProxyReason> {
    if slot.has_foreign_rule {
        return Err(ProxyReason::ForeignRule);
    }
    table.check_unguarded(&slot.service)?;
    for at in &slot.assumed.routes {
        let route = table.route(&slot.service, at).ok_or(ProxyReason::RulesChanging)?;
        if !table.exceptions(&slot.service, route)?.is_subset(&slot.assumed.exceptions) {
            return Err(ProxyReason::RulesChanging);
        }
    }
    // Without routes, the slot is about to go to another service.
    if slot.assumed.routes.is_empty() { Err(ProxyReason::NoSlot) } else { Ok(()) }
}

fn check_new_connections(table: &RouteTable, slot: &Slot, node: NodeId) -> Result<(), ProxyReason> {
    if slot.wanted.routes.is_empty() {
        return Err(ProxyReason::NoSlot);
    }
    // All nodes pause together. The ingress of one alone would spread its share over all instances a second time.
    let instances = table.check_instances(&slot.service)?;
    if instances.iter().any(|one| one.node_id == node) { Ok(()) } else { Err(ProxyReason::NoInstance) }
}
