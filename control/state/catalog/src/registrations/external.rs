//! External nodes with their services and checks, which users register through the catalog API.

use super::Registrations;
use crate::features;
use crate::refusals::invalid;
use crate::secondary_index::remove_member;
use crate::{ApplyContext, Catalog, Cluster};
use cluster_state::store::key_problem;
use cluster_state::{ExternalChange, ExternalCheck, ExternalId, ExternalRecord, Refusal, Table};
use imbl::OrdMap;
use model::discovery::external::external_instance_id;
use model::discovery::node_service::worst_health;
use model::discovery::validation::CHECK_BYTES_MAX;
use model::{AllocId, CatalogEntry, ExternalNode, ExternalService, Health, Index, Instance, Verbatim, validation};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Limits that stop a runaway client before it fills every server's memory.
const NODES_MAX: usize = 1 << 14;
const META_BYTES_MAX: usize = 16 << 10;
const CHECKS_MAX: usize = 1 << 15;

pub(super) fn keyed(check: ExternalCheck) -> ((String, String), Arc<ExternalCheck>) {
    ((check.node.clone(), check.check.id.clone()), Arc::new(check))
}

impl Registrations {
    /// All external nodes, ordered by name.
    pub fn external_nodes(&self) -> impl Iterator<Item = &Arc<ExternalNode>> {
        self.external_nodes.values()
    }

    pub fn external_node(&self, name: &str) -> Option<&Arc<ExternalNode>> {
        self.external_nodes.get(name)
    }

    /// The registration behind an instance; `None` unless the instance is external.
    pub fn external_service(&self, instance: &Instance) -> Option<&Arc<ExternalService>> {
        self.external_services.get(&instance.alloc_id)
    }

    /// The instance ids of an external node's services.
    pub fn external_services_on(&self, node: &str) -> impl Iterator<Item = AllocId> {
        self.external_by_node.get(node).into_iter().flatten().copied()
    }

    /// The checks of an external node and of its services, ordered by id.
    pub fn external_checks<'a>(&'a self, node: &'a str) -> impl Iterator<Item = &'a Arc<ExternalCheck>> {
        let from_here = self.external_checks.range((node.to_owned(), String::new())..);
        from_here.map(|(_, check)| check).take_while(move |check| check.node == node)
    }

    pub fn external_check(&self, node: &str, id: &str) -> Option<&Arc<ExternalCheck>> {
        self.external_checks.get(&(node.to_owned(), id.to_owned()))
    }

    pub(crate) fn external_node_table(&self) -> &OrdMap<String, Arc<ExternalNode>> {
        &self.external_nodes
    }

    pub(crate) fn external_service_by_id(&self, instance_id: AllocId) -> Option<&Arc<ExternalService>> {
        self.external_services.get(&instance_id)
    }

    pub(crate) fn all_external_services(&self) -> impl Iterator<Item = &Arc<ExternalService>> {
        self.external_services.values()
    }

    pub(crate) fn all_external_checks(&self) -> impl Iterator<Item = &Arc<ExternalCheck>> {
        self.external_checks.values()
    }

    /// The worst result among the checks of the service and of its node.
    pub(crate) fn external_health(&self, external: &ExternalService) -> Health {
        let Some(CatalogEntry { node, id, .. }) = &external.catalog_entry else { return Health::Passing };
        let applies = |check: &&Arc<ExternalCheck>| check.service_id.is_empty() || check.service_id == *id;
        worst_health(self.external_checks(node).filter(applies).map(|check| &check.check))
    }

    /// The health of all services on external nodes.
    pub(crate) fn external_health_by_id(&self) -> BTreeMap<AllocId, Health> {
        let all = BTreeSet::from([String::new()]);
        self.external_by_node.keys().flat_map(|node| self.external_health_on(node, &all)).collect()
    }

    /// The result of [`Self::external_health`] for each of these services of the node; an empty id means all of them. A
    /// node may have thousands of services and checks, so this reads the checks only once.
    fn external_health_on(&self, node: &str, service_ids: &BTreeSet<String>) -> Vec<(AllocId, Health)> {
        // A check of the node itself has an empty service id, and counts for every service.
        let mut worst: BTreeMap<&str, Health> = BTreeMap::new();
        for check in self.external_checks(node) {
            let existing = worst.entry(check.service_id.as_str()).or_insert(Health::Passing);
            *existing = check.check.health.max(*existing);
        }
        let health = |service_id: &str| worst.get(service_id).copied().unwrap_or(Health::Passing);

        let ids: Vec<AllocId> = if service_ids.contains("") {
            self.external_services_on(node).collect()
        } else {
            service_ids.iter().map(|id| external_instance_id(node, id)).collect()
        };
        let with_health = |id: AllocId| {
            let entry = self.external_services.get(&id)?.catalog_entry.as_ref()?;
            Some((id, health("").max(health(&entry.id))))
        };
        ids.into_iter().filter_map(with_health).collect()
    }

    pub(super) fn insert_external(&mut self, external: ExternalService) {
        let id = external.id();
        self.remove_external(id);
        if let Some(entry) = &external.catalog_entry {
            self.external_by_node.entry(entry.node.clone()).or_default().insert(id);
        }
        self.external_services.insert(id, Arc::new(external));
    }

    fn remove_external(&mut self, id: AllocId) -> Option<Arc<ExternalService>> {
        let removed = self.external_services.remove(&id)?;
        if let Some(entry) = &removed.catalog_entry {
            remove_member(&mut self.external_by_node, &entry.node, id);
        }
        Some(removed)
    }

    fn validate_external(&self, cluster: &Cluster, external: &ExternalService) -> Result<(), Refusal> {
        let ExternalService { service, address, port, vip_port, weights, .. } = external;
        let refuse = |reason: &str| Err(invalid(&format!("{address}:{port}"), reason));
        validation::name(service).map_err(|reason| invalid(service, reason.as_str()))?;
        // A registration that is stored as given may have an address that cannot be routed.
        if let Some(verbatim) = external.verbatim() {
            super::verbatim::check_size(verbatim).map_err(|reason| invalid(service, reason.as_str()))?;
        } else if let Some(reason) = cluster.unroutable(*address) {
            return refuse(reason);
        } else if *port == 0 || *vip_port == 0 {
            return refuse("the port and the VIP port must be from 1 to 65535");
        }
        if let Some(entry) = &external.catalog_entry {
            self.validate_catalog_entry(entry)?;
        }
        if weights.passing == 0 { refuse("the weight must be from 1 to 65535") } else { Ok(()) }
    }

    fn validate_catalog_entry(&self, entry: &CatalogEntry) -> Result<(), Refusal> {
        if let Some(problem) = key_problem(&entry.id) {
            return Err(invalid(&entry.id, problem));
        }
        if !self.external_nodes.contains_key(&entry.node) {
            return Err(invalid(&entry.id, "Missing node registration; register the node first"));
        }
        if entry_bytes(entry) > META_BYTES_MAX {
            return Err(invalid(&entry.id, "metadata exceeds the limit of 16 KiB"));
        }
        Ok(())
    }
}

impl Catalog {
    /// The record with this id, as transactions read it. A registration at an agent takes precedence over an external
    /// one.
    pub(crate) fn external_record(&self, id: &ExternalId) -> Option<ExternalRecord> {
        if let Some(record) = self.agent_record(id) {
            return Some(record);
        }
        let service =
            |node: &str, id: &str| self.registrations.external_services.get(&external_instance_id(node, id)).cloned();
        Some(match id {
            ExternalId::Node { name } => ExternalRecord::Node(self.registrations.external_node(name)?.clone()),
            ExternalId::Service { node, id } => {
                let modified_at_index =
                    self.services.instances_of_alloc(external_instance_id(node, id)).first()?.modified_at_index;
                ExternalRecord::Service { service: service(node, id)?, modified_at_index }
            }
            ExternalId::Check { node, id } => {
                let check = self.registrations.external_check(node, id)?.clone();
                ExternalRecord::Check { service: service(node, &check.service_id), check }
            }
        })
    }

    /// The name of the record that the change writes, and the index at which that record last changed, if it exists.
    pub(crate) fn last_external_change(&self, change: &ExternalChange) -> (String, Option<Index>) {
        let service =
            |id: AllocId| self.services.instances_of_alloc(id).first().map(|instance| instance.modified_at_index);
        let modified = |id: ExternalId| {
            self.external_record(&id).map(|record| match record {
                ExternalRecord::Node(node) => node.modified_at_index,
                ExternalRecord::Service { modified_at_index, .. } => modified_at_index,
                ExternalRecord::Check { check, .. } => check.modified_at_index,
            })
        };
        let check = |node: &String, id: &String| modified(ExternalId::Check { node: node.clone(), id: id.clone() });
        match change {
            ExternalChange::Register(external) => {
                (external.service.clone(), change.written_id().map_or_else(|| service(external.id()), modified))
            }
            ExternalChange::Deregister { id } => (id.to_string(), service(*id)),
            ExternalChange::SetNode(ExternalNode { name, .. }) | ExternalChange::RemoveNode { name } => {
                (name.clone(), modified(ExternalId::Node { name: name.clone() }))
            }
            ExternalChange::SetCheck(one) => (one.check.id.clone(), check(&one.node, &one.check.id)),
            ExternalChange::RemoveCheck { node, id } => (id.clone(), check(node, id)),
        }
    }

    pub(crate) fn change_external(&mut self, at: ApplyContext, change: &ExternalChange) -> Result<(), Refusal> {
        match change {
            ExternalChange::Register(external) => self.register_external_service(at, external)?,
            ExternalChange::Deregister { id } => {
                let removed = self.registrations.remove_external(*id);
                self.refresh_instances(at, *id);
                if let Some(removed) = removed
                    && let Some(entry) = &removed.catalog_entry
                {
                    self.remove_checks(at, &entry.node, |check| check.service_id == entry.id);
                }
            }
            ExternalChange::SetNode(node) => self.set_external_node(at, node)?,
            ExternalChange::SetCheck(check) => self.set_external_check(at, check)?,
            ExternalChange::RemoveCheck { node, id } => self.remove_checks(at, node, |check| check.check.id == *id),
            ExternalChange::RemoveNode { name } => self.remove_external_node(at, name),
        }
        Ok(())
    }

    fn register_external_service(&mut self, at: ApplyContext, external: &ExternalService) -> Result<(), Refusal> {
        // If the node's agent has registered a service with this id, the write can change only its tags.
        let entry = external.catalog_entry.as_ref();
        if let Some(of_agent) = entry.and_then(|entry| self.agent_service(&entry.node, &entry.id)).cloned() {
            return self.override_tags(at, &of_agent, &external.tags);
        }

        self.registrations.validate_external(&self.cluster, external)?;
        let id = external.id();
        let existing = self.registrations.external_services.get(&id);
        let is_changed = existing.is_some_and(|existing| **existing != *external);
        if existing.is_none() {
            let room = self.check_room(1, std::iter::once(external.service.as_str()));
            room.map_err(|reason| invalid(&external.service, reason.as_str()))?;
        }

        self.assign_vips_to([external.service.as_str().into()].into())?;
        self.registrations.insert_external(external.clone());
        self.refresh_instances(at, id);
        // Some of its fields are not part of the instance, but blocking queries have to see them change.
        if is_changed && external.verbatim().is_some() {
            self.services.bump_health_index(at, id);
        }
        Ok(())
    }

    pub(super) fn remove_external_node(&mut self, at: ApplyContext, name: &str) {
        let ids: Vec<AllocId> = self.registrations.external_services_on(name).collect();
        for id in ids {
            self.registrations.remove_external(id);
            self.refresh_instances(at, id);
        }
        self.remove_checks(at, name, |_| true);
        if self.registrations.external_nodes.remove(name).is_some() {
            self.on_external_nodes_changed(at);
            self.invalidate_sessions_of_external_node(at, name);
        }
    }

    fn set_external_node(&mut self, at: ApplyContext, node: &ExternalNode) -> Result<(), Refusal> {
        let name = &node.name;
        validation::name(name).map_err(|reason| invalid(name, reason.as_str()))?;
        if node_bytes(node) > META_BYTES_MAX {
            return Err(invalid(name, "metadata exceeds the limit of 16 KiB"));
        }
        if self.nodes.named(name).is_some() && !self.keeps_verbatim_registrations() {
            return Err(invalid(name, "this node has an agent and cannot be registered through the catalog"));
        }
        let existing = self.registrations.external_nodes.get(name);
        if existing.is_none() && self.registrations.external_nodes.len() >= NODES_MAX {
            return Err(invalid(name, "reached the limit of 16384 external nodes"));
        }

        let created_at_index = existing.map_or(at.index, |existing| existing.created_at_index);
        let node = ExternalNode { created_at_index, modified_at_index: at.index, ..node.clone() };
        // Tools re-register unchanged nodes all the time, and every change of a node wakes the scheduler.
        if existing.is_some_and(|existing| {
            ExternalNode { modified_at_index: at.index, ..ExternalNode::clone(existing) } == node
        }) {
            return Ok(());
        }

        self.registrations.external_nodes.insert(name.clone(), Arc::new(node));
        self.on_external_nodes_changed(at);

        // Services that are stored as given take their datacenter, and possibly their address, from the node.
        if self.keeps_verbatim_registrations() {
            let all_services = BTreeSet::from([String::new()]);
            self.refresh_external_health(at, name, &all_services);
        }
        Ok(())
    }

    fn on_external_nodes_changed(&mut self, at: ApplyContext) {
        self.indexes.touch(Table::Nodes, at);
        if self.routes_external_nodes() {
            self.indexes.routing = at.index;
        }
    }

    pub(crate) fn routes_external_nodes(&self) -> bool {
        self.feature_level >= features::ROUTED_EXTERNAL_NODES
    }

    fn set_external_check(&mut self, at: ApplyContext, check: &ExternalCheck) -> Result<(), Refusal> {
        let ExternalCheck { node, service_id, check: node_check, definition, .. } = check;
        let refuse = |reason: &str| Err(invalid(&node_check.id, reason));
        model::discovery::validation::node_check(node_check)
            .map_err(|reason| invalid(&node_check.id, reason.as_str()))?;
        if !self.registrations.external_nodes.contains_key(node) {
            return refuse("Missing node registration; register the node first");
        }
        if !service_id.is_empty()
            && !self.registrations.external_services.contains_key(&external_instance_id(node, service_id))
        {
            return refuse("Missing service registration; register the service on the node first");
        }
        if self.agent_check(node, &node_check.id).is_some() {
            return refuse("is registered with the node's agent; change it there");
        }
        if definition.len() > CHECK_BYTES_MAX {
            return refuse("the check definition exceeds the limit of 4 KiB");
        }
        let existing = self.registrations.external_check(node, &node_check.id);
        if existing.is_none() && self.registrations.external_checks.len() >= CHECKS_MAX {
            return refuse("reached the limit of 32768 external checks");
        }

        let created_at_index = existing.map_or(at.index, |existing| existing.created_at_index);
        let check = ExternalCheck { created_at_index, modified_at_index: at.index, ..check.clone() };
        // Monitors often write an unchanged result.
        if existing.is_some_and(|existing| {
            ExternalCheck { modified_at_index: at.index, ..ExternalCheck::clone(existing) } == check
        }) {
            return Ok(());
        }

        // The check may have belonged to another service before.
        let mut service_ids = BTreeSet::from([service_id.clone()]);
        if let Some(existing) = existing {
            service_ids.insert(existing.service_id.clone());
        }
        let (key, check) = keyed(check);
        self.registrations.external_checks.insert(key, check);
        self.refresh_external_health(at, node, &service_ids);
        if node_check.health == Health::Critical {
            self.invalidate_sessions_of_external_node(at, node);
        }
        Ok(())
    }

    /// Removes the node's checks for which `is_gone` is true. A caller that also removes their services should do that
    /// first, so that the health of those services is not derived in vain.
    fn remove_checks(&mut self, at: ApplyContext, node: &str, is_gone: impl Fn(&ExternalCheck) -> bool) {
        let gone = self.registrations.external_checks(node).filter(|check| is_gone(check));
        let gone: Vec<Arc<ExternalCheck>> = gone.cloned().collect();
        if gone.is_empty() {
            return;
        }

        for check in &gone {
            self.registrations.external_checks.remove(&(check.node.clone(), check.check.id.clone()));
        }
        let service_ids: BTreeSet<String> = gone.iter().map(|check| check.service_id.clone()).collect();
        self.refresh_external_health(at, node, &service_ids);
        self.invalidate_sessions_of_external_node(at, node);
    }

    /// Derives the health of these services of the node again, after their checks have changed. An empty service id
    /// means all of the node's services.
    fn refresh_external_health(&mut self, at: ApplyContext, node: &str, service_ids: &BTreeSet<String>) {
        for (id, health) in self.registrations.external_health_on(node, service_ids) {
            let mut derived = self
                .registrations
                .external_services
                .get(&id)
                .map(|external| self.external_instance(external, health, at.index));
            if self.feature_level() >= features::CHECKS_KEEP_REFUSED_TAGS {
                self.mark_refused_tags(derived.as_mut_slice());
            }
            let ports = derived.iter().flat_map(crate::route_owners::ports_of).collect();
            self.services.replace_instances(at, &mut self.indexes, id, derived.into_iter().collect());
            self.pass_on_ports(at, &ports);
            self.services.bump_health_index(at, id);
        }
        self.services.bump_checks_index(at);
    }
}

/// The bytes of the texts in the record that may be long.
pub(crate) fn record_bytes(record: &ExternalRecord) -> usize {
    match record {
        ExternalRecord::Node(node) => node_bytes(node),
        ExternalRecord::Service { service, .. } => service_bytes(service),
        ExternalRecord::Check { check, service } => {
            check.definition.len() + check.check.output.len() + service.as_deref().map_or(0, service_bytes)
        }
    }
}

fn node_bytes(node: &ExternalNode) -> usize {
    node.id.len() + node.address.len() + node.datacenter.len() + size(&node.meta) + size(&node.tagged_addresses)
}

fn service_bytes(service: &ExternalService) -> usize {
    let tags: usize = service.tags.iter().map(String::len).sum();
    tags + service.catalog_entry.as_ref().map_or(0, entry_bytes) + service.verbatim().map_or(0, Verbatim::bytes)
}

fn entry_bytes(entry: &CatalogEntry) -> usize {
    let tagged = entry.tagged_addresses.iter().map(|(name, tagged)| name.len() + tagged.address.len());
    size(&entry.meta) + tagged.sum::<usize>()
}

fn size(meta: &BTreeMap<String, String>) -> usize {
    meta.iter().map(|(key, value)| key.len() + value.len()).sum()
}
