//! Enforces intentions on allocations, and holds back their tasks until the maps identify them as clients.

use super::{Stack, send_reply};
use crate::Reply;
use agent_core::datapath::{NetError, OwnServices};
use model::{AllocId, RoutingSnapshot};
use ordered::CollectMap;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

#[derive(Default)]
pub struct Enforcement {
    /// The veths of protected allocations. `None`: an earlier agent may have left others.
    attached: Option<BTreeSet<u32>>,
    waiting: Vec<Waiter>,
}

/// An allocation whose tasks wait for the servers' routing to list it.
struct Waiter {
    id: AllocId,
    services: OwnServices,
    reply: Reply<()>,
}

impl Enforcement {
    /// Makes the next publication compare the attached programs with those that are needed.
    pub fn forget_attached(&mut self) {
        self.attached = None;
    }

    pub fn wait(&mut self, id: AllocId, services: OwnServices, reply: Reply<()>) {
        self.waiting.push(Waiter { id, services, reply });
    }
}

impl Stack {
    /// Attaches the program that enforces intentions, strict ports, fences and allowlists, now that its tables are written.
    pub(super) fn attach_enforcement(&mut self) -> Result<(), NetError> {
        let Some(compilation) = self.publisher.compilation().filter(|compilation| compilation.knows_intentions())
        else {
            return Ok(());
        };
        let protected = self.allocs.all().filter(|alloc| compilation.protects_any_at(alloc.address));
        let mut desired: BTreeMap<_, _> = protected.map(|alloc| (alloc.ifindex, alloc.netns.clone())).collect_map();
        desired.extend(self.strict_namespaces());
        desired.extend(self.fenced_namespaces());
        desired.extend(self.namespaces_with_allowlists());
        let desired: BTreeMap<u32, &Path> =
            desired.iter().map(|(index, netns)| (*index, netns.as_path())).collect_map();
        let attached = desired.keys().copied().collect();
        if self.enforcement.attached.as_ref() != Some(&attached) {
            self.enforcement.attached = None;
            // If this fails, the next iteration retries.
            self.publisher.changed.intentions = true;
            self.datapath.enforce_intentions(&desired)?;
            self.publisher.changed.intentions = false;
            self.enforcement.attached = Some(attached);
        }
        Ok(())
    }

    fn namespaces_with_allowlists(&self) -> BTreeMap<u32, PathBuf> {
        let allowlists = &self.access.allowlists;
        let allocs = self.allocs.all().filter(|alloc| allowlists.restricts(alloc.address));
        let has_host = self.interfaces.own_addresses.iter().any(|address| allowlists.restricts(*address));
        let host = has_host.then(|| (bpf_loader::HOST_NETNS, super::OWN_NETNS.into()));
        allocs.map(|alloc| (alloc.ifindex, alloc.netns.clone())).chain(host).collect_map()
    }

    pub(super) fn check_intentions(&mut self) {
        if self.config.intentions.has_changed().unwrap_or(false) {
            self.config.intentions.mark_unchanged();
            self.publisher.changed.intentions = true;
        }
    }

    /// Replies for the allocations that are ready now.
    pub(super) fn release_waiters(&mut self) {
        let waiting = std::mem::take(&mut self.enforcement.waiting);
        let (ready, others) = waiting.into_iter().partition::<Vec<_>, _>(|waiter| self.is_ready(waiter));
        ready.into_iter().for_each(|waiter| send_reply(waiter.reply, Ok(())));
        self.enforcement.waiting = others.into_iter().filter(|waiter| !waiter.reply.is_closed()).collect();
    }

    fn is_ready(&self, waiter: &Waiter) -> bool {
        let is_guarded = waiter.services == OwnServices::Guarded;
        let Some(routing) = self.routing_of_servers() else {
            // The agent was restarted, and no server has answered yet: the maps are as they were.
            let own = self.allocs.get(&waiter.id.short());
            return !is_guarded || own.is_some_and(|own| self.datapath.enforces_intentions(own.ifindex));
        };
        let is_restricted = routing.mesh.policy.restrictions.apply;
        if waiter.services == OwnServices::None && !is_restricted {
            return true;
        }
        let is_settled = self.publisher.compilation().is_some_and(|compilation| compilation.knows_intentions());
        let is_needed = is_guarded || is_restricted || !routing.allocs.is_empty();
        let is_enforced = is_settled && self.enforcement.attached.is_some();
        (!is_needed || is_enforced && self.is_in_routing(routing, waiter.id))
            && (!routing.mesh.is_used() || is_enforced && self.is_in_mesh(routing, waiter.id))
    }

    fn is_in_mesh(&self, routing: &RoutingSnapshot, id: AllocId) -> bool {
        let own = self.allocs.get(&id.short()).map(|alloc| alloc.address);
        own.is_some() && own == routing.mesh.allocs.get(&id).and_then(|routed| routed.address)
    }

    /// Whether the routing has the allocation's present address, which may change when the machine restarts.
    fn is_in_routing(&self, routing: &RoutingSnapshot, id: AllocId) -> bool {
        let own = self.allocs.get(&id.short()).map(|alloc| alloc.address);
        own.is_some() && own == routing.allocs.get(&id).map(|routed| routed.address)
    }
}
