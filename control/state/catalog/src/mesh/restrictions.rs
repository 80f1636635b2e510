//! The restrictions that follow from namespaces and intentions, and the settings that keep an upgraded cluster's calls working.

use super::settings::SCOPES_MAX;
use crate::features;
use crate::{ApplyContext, Catalog};
use cluster_state::{ALLOW_FROM_MAX, Intention, MeshSettings, Namespace, Table};
use model::federation::caller::split_caller;
use model::mesh::restrictions::PUBLIC_METRICS;
use model::namespace::DEFAULT;
use model::service::balancing::enforces_intentions;
use model::service::connect::ANY;
use model::{Allocation, ClientStatus, MeshScope, Restrictions, RoutedAlloc, TaskGroup, Visibility};
use std::collections::BTreeSet;
use std::sync::Arc;

impl Catalog {
    pub fn restrictions(&self) -> &Arc<Restrictions> {
        &self.mesh.restrictions
    }

    /// Whether the service is unpublished, and its namespace is closed to this identity.
    pub fn separates(&self, source: &str, service: &str) -> bool {
        let grants =
            |from: &str| self.mesh.intention(from, service).map(|one| one.allow || one.permissions().is_some());
        let is_published = |instance| route_tags::edge::visibility(instance) == Visibility::Published;
        self.mesh.restrictions.separates(source, service, grants)
            && !self.services.instances_of(service).any(is_published)
    }

    /// Follows a command that has led from `before` to this state.
    pub(crate) fn update_restrictions(&mut self, before: &Catalog) {
        let is_unchanged = self.feature_level == before.feature_level
            && self.namespaces.table().ptr_eq(before.namespaces.table())
            && self.mesh.intentions.ptr_eq(&before.mesh.intentions);
        if is_unchanged {
            return;
        }
        self.derive_restrictions();
        if self.mesh.restrictions != before.mesh.restrictions {
            self.indexes.routing = self.index;
        }
    }

    pub(crate) fn derive_restrictions(&mut self) {
        if self.feature_level < features::CLOSED_BY_DEFAULT {
            return;
        }
        let namespaces = self.namespaces.all();
        let lists: Vec<_> = namespaces.iter().map(|one| (one.name.as_str(), one.allowed_callers())).collect();
        let has_denial = self.mesh.intentions().any(|intention| is_local_denial(intention));
        let (key, value) = PUBLIC_METRICS;
        let private =
            namespaces.iter().filter(|one| one.name != DEFAULT && one.meta.get(key).is_none_or(|set| set != value));
        let private_metrics = private.map(|one| one.name.clone()).collect();
        self.mesh.restrictions = Arc::new(Restrictions { private_metrics, ..Restrictions::new(&lists, has_denial) });
    }

    /// Whether allocations are part of the routing data. Agents need them as long as any caller may be refused.
    pub(crate) fn routes_allocs(&self) -> bool {
        self.allocs.has_guarded() || self.mesh.restrictions.apply
    }

    /// The allocation as agents know it while [`Self::routes_allocs`].
    pub(crate) fn routed_alloc(&self, alloc: &Allocation) -> Vec<RoutedAlloc> {
        let is_routed = if self.mesh.restrictions.apply {
            // A lost allocation may still serve clients, and then has to be known to the services that it calls.
            alloc.is_live() || alloc.client == ClientStatus::Lost
        } else {
            alloc.is_live() && alloc.task_group().is_some_and(|group| group.all_services().next().is_some())
        };
        let mut routed = if is_routed { alloc.routed() } else { Vec::new() };
        if self.mesh.restrictions.apply && alloc.is_live() {
            routed.extend(alloc.routed_in_node());
        }
        routed
    }

    /// Writes the settings by which calls that worked at the level `before` go on working.
    pub(crate) fn keep_calls_working(&mut self, at: ApplyContext, before: u32) {
        if (before + 1..=self.feature_level).contains(&features::CLOSED_BY_DEFAULT) {
            self.open_namespaces_to_each_other();
            self.audit_unenforced_denials();
            self.indexes.touch(Table::Cluster, at);
        }
    }

    /// Their metrics stay public too.
    fn open_namespaces_to_each_other(&mut self) {
        let all = self.namespaces.all();
        for namespace in all.iter().filter(|_| all.len() > 1) {
            let others = all.iter().filter(|other| other.name != namespace.name).map(|other| other.name.clone());
            let allowed = if all.len() > ALLOW_FROM_MAX { vec![ANY.to_owned()] } else { others.collect() };
            let mut opened = Namespace { allow_from: Some(allowed), ..Namespace::clone(namespace) };
            if opened.name != DEFAULT {
                opened.meta.insert(PUBLIC_METRICS.0.to_owned(), PUBLIC_METRICS.1.to_owned());
            }
            self.namespaces.record(opened);
        }
    }

    /// Starts an audit for each service whose denials had no effect. That needs the cluster's audits to suspend denials, which
    /// must not happen to an audit that is under way.
    fn audit_unenforced_denials(&mut self) {
        let mut settings = MeshSettings::clone(self.mesh.settings());
        if settings.audit_keeps_denials && settings.audit.contains(true) {
            return;
        }
        let denials = self.mesh.intentions().filter(|intention| is_local_denial(intention));
        let denied: BTreeSet<&str> = denials.map(|intention| intention.destination.as_str()).collect();
        if denied.is_empty() {
            return;
        }

        let policy = self.mesh.policy();
        let guarded = self.services_that_ask_for_intentions();
        let unenforced = self.services.vip_table().keys().filter(|service| {
            (denied.contains(ANY) || denied.contains(service.as_str()))
                && !policy.stage(service).encrypts()
                && !guarded.contains(*service)
        });
        for service in unenforced.take(SCOPES_MAX.saturating_sub(settings.audit.values().count())) {
            settings.audit.set(MeshScope::Service(service.clone()), Some(true));
            settings.audit_keeps_denials = false;
        }
        if settings != **self.mesh.settings() {
            self.mesh.state.settings = Arc::new(settings);
            self.indexes.routing = self.index;
        }
    }

    /// By their jobs too, because a service may have no instance just now.
    fn services_that_ask_for_intentions(&self) -> BTreeSet<String> {
        let mut services = BTreeSet::new();
        for job in self.jobs.records().flat_map(|record| &record.versions) {
            for service in job.groups.iter().flat_map(TaskGroup::all_services) {
                if service.is_guarded() || service.connect.is_some() {
                    services.insert(model::namespace::key(job.id.namespace(), &service.name).into_owned());
                }
            }
        }
        for instance in self.services.instances() {
            if instance.mesh_port().is_some() || enforces_intentions(&instance.meta) {
                services.insert(instance.service.clone());
            }
        }
        services
    }
}

fn is_local_denial(intention: &Intention) -> bool {
    !intention.allow && intention.permissions().is_none() && split_caller(&intention.source).0.is_none()
}
