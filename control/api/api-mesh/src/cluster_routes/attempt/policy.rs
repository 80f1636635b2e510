//! The step `policy`. The rules are evaluated, because a refusal does not say which of them has caused it.

use super::entry::{Plan, Way, joined};
use super::{Stop, Tracer};
use crate::cluster_routes::causes::is_outside_egress;
use model::mesh::restrictions::closed_namespace_advice;
use model::service::balancing::enforces_intentions;
use model::service::connect::ANY;
use model::{Allocation, Instance, InstanceNetwork, MtlsStage, Node, TaskDriver, TaskGroup, overlay_address};
use server::auth::connect::rules;
use std::net::IpAddr;

impl Tracer<'_> {
    /// Removes the entries from which the call cannot be tried.
    pub(super) fn check_policy(&self, plan: &mut Plan<'_>) -> Result<(), Stop> {
        let Some(&(instance, _)) = plan.instances.first() else { return Ok(()) };
        let key = &instance.service;
        let is_guarded = instance.connect_port.is_some() || enforces_intentions(&instance.meta);
        let is_in_mesh = instance.connect_port.is_some() || self.routing.mesh.policy.stage(key).encrypts();
        let is_restricted =
            self.routing.mesh.policy.restrictions.apply && instance.network != InstanceNetwork::External;
        let has_intentions = is_guarded || is_in_mesh || is_restricted;

        if let (Way::Inside, None, Some(client)) = (&plan.way, self.caller, self.request.client) {
            self.check_outside_client(client, instance, plan.entries[0].1.ip())?;
        }

        // `mesh.allow` judges the real client's address, which is known only from -from or -src.
        let allowed = &instance.balancing.allow;
        let is_listed = |client: IpAddr| allowed.is_empty() || allowed.iter().any(|range| range.contains(&client));
        let list = format!(
            "`mesh.allow` in the `meta` of `{key}` admits only {}",
            joined(allowed.iter().map(ToString::to_string))
        );
        let node = self.nodes[0].0;
        // A host port also admits the allocations of a listed node.
        let is_host_port = plan.entries.first().is_some_and(|(_, dialed)| *dialed == instance.advertised_addr());
        let is_judged_as_node = is_host_port && instance.advertised_addr.is_some() && is_listed(node.address);
        let of_caller =
            self.caller.map(|alloc| if is_judged_as_node { node.address } else { source_address(alloc, node) });
        match of_caller.or(self.request.client) {
            Some(client) if !is_listed(client) => {
                return Err(Stop::Failed("policy", format!("{list}, and the caller is {client}")));
            }
            None if !allowed.is_empty() => self.doubt("policy", format!("{list}; -src or -from checks a client")),
            _ => {}
        }
        plan.entries.retain(|(node, _)| is_listed(of_caller.unwrap_or(node.address)));

        let text = match self.caller.filter(|_| !matches!(plan.way, Way::Ingress(_))) {
            Some(caller) => {
                if is_outside_egress(caller, instance) {
                    return Err(Stop::Failed(
                        "policy",
                        format!("`mesh.egress` in the caller's `meta` does not list `{key}`"),
                    ));
                }
                // The kernel tells callers by their addresses. Only the mesh proxy knows a task that has the node's.
                let has_address = caller.address.is_some() || caller.attached_containers().next().is_some();
                let is_identified = has_address || is_in_mesh;
                if has_intentions && is_identified {
                    self.check_intentions(caller, key, is_guarded)?;
                }
                if has_intentions && !is_identified {
                    "outside the mesh, intentions and namespaces do not apply to a caller in the node's network"
                } else {
                    "no rule keeps the caller out"
                }
            }
            None if has_intentions && matches!(plan.way, Way::Inside) => {
                "intentions do not apply to nodes; -from tries it as a job"
            }
            None => "intentions do not apply",
        };
        self.passed("policy", text.to_owned());
        Ok(())
    }

    /// Nodes reach addresses that other machines do not.
    fn check_outside_client(&self, client: IpAddr, instance: &Instance, dialed: IpAddr) -> Result<(), Stop> {
        let is_in_overlay =
            |address| self.catalog.nodes().iter().flat_map(|node| &node.blocks).any(|block| block.contains(&address));
        if is_in_overlay(client) || self.catalog.nodes().iter().any(|node| node.address == client) {
            return Ok(());
        }
        let key = &instance.service;
        let is_vip = self.routing.services.get(key).is_some_and(|service| service.vip == dialed);
        let is_published =
            !instance.balancing.allow.is_empty() || instance.tags.iter().any(|tag| tag.starts_with("urlprefix-"));
        let cause = if is_vip && !self.nodes.iter().any(|(_, settings)| settings.admits_to_vips) {
            format!(
                "virtual addresses admit only nodes and allocations; list {client} in the nodes' `client.vip_clients`, or use a kernel port"
            )
        } else if self.routing.mesh.policy.stage(key) == MtlsStage::Strict && !is_published {
            format!("`{key}` is strict, so an outside client needs a `urlprefix-` tag or `mesh.allow`")
        } else {
            if is_in_overlay(dialed) {
                self.doubt(
                    "path",
                    format!(
                        "{dialed} is in the overlay, to which {client} may have no route; see `address_mode = \"host\"`"
                    ),
                );
            }
            return Ok(());
        };
        Err(Stop::Failed("policy", cause))
    }

    /// `has_default`: the cluster's default decides where no intention matches.
    fn check_intentions(&self, caller: &Allocation, key: &str, has_default: bool) -> Result<(), Stop> {
        let identities = caller.identities(self.nodes[0].0);
        if identities.iter().all(|source| self.catalog.separates(source, key)) {
            return Err(Stop::Failed("policy", closed_namespace_advice(&identities[0], key)));
        }
        if self.routing.mesh.policy.suspends_denials(key) {
            return Ok(());
        }
        let rules = rules(self.state.callers(), self.catalog);
        let judged = rules.judged(&identities, key);
        let mut cause = None;
        for source in judged {
            let Some((from, to)) = rules.denying(source, key) else { return Ok(()) };
            let intention = self.catalog.mesh().intention(from, to);
            if intention.is_none() && !has_default {
                return Ok(());
            }
            if intention.is_some_and(|intention| intention.permissions().is_some()) {
                self.doubt(
                    "policy",
                    format!("the intention `{from} => {to}` decides by path, and answers others with 403"),
                );
                return Ok(());
            }
            let advice = if model::mesh::identity::is_reserved(source) {
                "give the calling job a service, and allow that".to_owned()
            } else {
                format!("`meshctl intention create -replace {source} {key}` allows it")
            };
            cause.get_or_insert(match (from, to, intention) {
                (ANY, ANY, None) => format!("no intention allows this call; {advice}"),
                _ => format!("the intention `{from} => {to}` denies this call; {advice}"),
            });
        }
        cause.map_or(Ok(()), |cause| Err(Stop::Failed("policy", cause)))
    }

    pub(super) fn mention_egress(&self, name: &str) {
        if self.caller.and_then(Allocation::task_group).is_some_and(TaskGroup::has_egress_policy) {
            self.doubt("policy", format!("`mesh.egress` in the caller's `meta` has to list {name} and its port"));
        }
    }
}

/// The address that a service sees. A container in its engine's default network has its node's overlay address.
fn source_address(caller: &Allocation, node: &Node) -> IpAddr {
    let driver = caller.task_group().and_then(|group| group.tasks.first()).map(|task| &task.driver);
    let has_own_network = matches!(driver, Some(TaskDriver::Plugin(config))
        if config.text("image").is_some() && config.text("network_mode") != Some("host"));
    let of_container = overlay_address(&node.blocks).filter(|_| has_own_network);
    caller.address.or(of_container).unwrap_or(node.address)
}
