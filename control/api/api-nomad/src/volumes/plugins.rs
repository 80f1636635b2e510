//! CSI plugins, whose state is aggregated from the nodes that run them.

use crate::allocations::to_alloc_stub;
use acl::{Capability, Permission};
use api_core::request::AppState;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, blocking_query};
use axum::extract::{Path, State};
use catalog::Catalog;
use cluster_state::Table;
use model::{Allocation, CsiController, CsiNode, CsiPlugin, CsiRole, Node, NodeId};
use nomad_api::VolumeTopology;
use nomad_api::replies;
use ordered::CollectMap;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A plugin with all nodes that run it.
#[derive(Default)]
pub(crate) struct Plugin<'a> {
    pub provider: &'a str,
    pub version: &'a str,
    pub nodes: Vec<(&'a Node, &'a CsiNode)>,
    pub controllers: Vec<(&'a Node, CsiController)>,
}

impl<'a> Plugin<'a> {
    fn all(catalog: &'a Catalog) -> BTreeMap<&'a str, Plugin<'a>> {
        let mut plugins: BTreeMap<&str, Plugin<'_>> = BTreeMap::new();
        for node in catalog.nodes().iter().filter(|node| node.status.is_reachable()) {
            for (id, local) in &node.inventory.plugins {
                plugins.entry(id.as_str()).or_default().add(node, local);
            }
        }
        plugins
    }

    pub fn of(catalog: &'a Catalog, id: &str) -> Plugin<'a> {
        let mut plugin = Plugin::default();
        for node in catalog.nodes().iter().filter(|node| node.status.is_reachable()) {
            if let Some(local) = node.inventory.plugins.get(id) {
                plugin.add(node, local);
            }
        }
        plugin
    }

    fn add(&mut self, node: &'a Node, local: &'a CsiPlugin) {
        self.provider = &local.provider;
        self.version = &local.version;
        self.nodes.extend(local.node.as_ref().map(|part| (node, part)));
        self.controllers.extend(local.controller.map(|part| (node, part)));
    }

    pub fn needs_controller(&self) -> bool {
        self.nodes.iter().any(|(_, node)| node.has_controller)
    }

    pub fn healthy_nodes(&self) -> usize {
        self.nodes.iter().filter(|(_, node)| node.healthy).count()
    }

    pub fn healthy_controllers(&self) -> usize {
        self.controllers.iter().filter(|(_, controller)| controller.healthy).count()
    }

    pub fn exists(&self) -> bool {
        self.hosts().next().is_some()
    }

    /// The nodes that run a part of the plugin. Those with both parts come twice.
    fn hosts(&self) -> impl Iterator<Item = &'a Node> {
        self.nodes.iter().map(|(node, _)| *node).chain(self.controllers.iter().map(|(node, _)| *node))
    }

    fn to_stub(&self, id: &str) -> replies::CsiPlugin {
        replies::CsiPlugin {
            id: id.to_owned(),
            provider: self.provider.to_owned(),
            version: self.version.to_owned(),
            controller_required: self.needs_controller(),
            controllers_healthy: self.healthy_controllers(),
            controllers_expected: self.controllers.len(),
            nodes_healthy: self.healthy_nodes(),
            nodes_expected: self.nodes.len(),
            create_index: self.hosts().map(|node| node.created_at_index.0).min().unwrap_or(0),
            modify_index: self.hosts().map(|node| node.modified_at_index.0).max().unwrap_or(0),
            ..replies::CsiPlugin::default()
        }
    }
}

/// A plugin as shown in lists.
pub(crate) fn to_plugin(catalog: &Catalog, id: &str) -> replies::CsiPlugin {
    Plugin::of(catalog, id).to_stub(id)
}

pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Nodes], |catalog| {
        let plugins = Plugin::all(catalog);
        let listed = plugins.iter().filter(|(id, _)| options.matches_prefix(id));
        Ok(listed.map(|(id, plugin)| plugin.to_stub(id)).collect::<Vec<_>>())
    })
    .await
}

pub(crate) async fn read(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Nodes, Table::Allocs], |catalog| {
        let plugin = Plugin::of(catalog, &id);
        if !plugin.exists() {
            return Err(HttpError::not_found("plugin not found"));
        }

        // Find the allocations that run the plugin, as far as the caller may read their jobs.
        let hosts: BTreeSet<NodeId> = plugin.hosts().map(|node| node.id).collect();
        let is_readable = |alloc: &&Arc<Allocation>| {
            options
                .may(Permission::Namespace { namespace: alloc.job_id().namespace(), capability: Capability::ReadJob })
        };
        let allocs = hosts.into_iter().flat_map(|node| catalog.allocs().of_node(node)).filter(is_readable);
        let allocs: Vec<&Allocation> = allocs.map(Arc::as_ref).filter(|alloc| runs(alloc, &id, |_| true)).collect();

        let details = Details { id: &id, plugin: &plugin, allocs: &allocs };
        Ok(replies::CsiPlugin {
            nodes: Some(plugin.nodes.iter().map(|(node, part)| details.node(node, part)).collect_map()),
            controllers: Some(
                plugin.controllers.iter().map(|(node, part)| details.controller(node, *part)).collect_map(),
            ),
            node_jobs: Some(details.jobs(CsiRole::mounts)),
            controller_jobs: Some(details.jobs(CsiRole::controls)),
            allocations: Some(allocs.iter().map(|alloc| to_alloc_stub(catalog, alloc)).collect()),
            ..plugin.to_stub(&id)
        })
    })
    .await
}

/// Selects the tasks that are a plugin's node part, or its controller.
type HasRole = fn(CsiRole) -> bool;

/// A plugin with those of its allocations that the caller may see.
struct Details<'a> {
    id: &'a str,
    plugin: &'a Plugin<'a>,
    allocs: &'a [&'a Allocation],
}

impl Details<'_> {
    fn node(&self, node: &Node, part: &CsiNode) -> (String, replies::CsiInfo) {
        let node_info = Some(replies::CsiNodeInfo {
            id: part.name.clone(),
            max_volumes: part.volumes_max,
            accessible_topology: VolumeTopology::of(&part.topology),
            ..replies::CsiNodeInfo::default()
        });
        (node.id.to_string(), replies::CsiInfo { node_info, ..self.info(node, part.healthy, CsiRole::mounts) })
    }

    fn controller(&self, node: &Node, part: CsiController) -> (String, replies::CsiInfo) {
        let controller_info = Some(replies::CsiControllerInfo {
            supports_attach_detach: part.attaches,
            supports_create_delete: part.creates,
            supports_read_only_attach: part.attaches_read_only,
            ..replies::CsiControllerInfo::default()
        });
        (node.id.to_string(), replies::CsiInfo { controller_info, ..self.info(node, part.healthy, CsiRole::controls) })
    }

    fn info(&self, node: &Node, healthy: bool, has_role: HasRole) -> replies::CsiInfo {
        let alloc = self.allocs.iter().find(|alloc| alloc.node_id == node.id && runs(alloc, self.id, has_role));
        replies::CsiInfo {
            plugin_id: self.id.to_owned(),
            node_name: node.name.clone(),
            alloc_id: alloc.map(|alloc| alloc.id.to_string()).unwrap_or_default(),
            healthy,
            health_description: if healthy { "healthy" } else { "unhealthy" }.to_owned(),
            provider: self.plugin.provider.to_owned(),
            provider_version: self.plugin.version.to_owned(),
            requires_controller_plugin: self.plugin.needs_controller(),
            requires_topologies: self.plugin.nodes.iter().any(|(_, part)| !part.topology.is_empty()),
            update_time: nomad_api::rfc3339(alloc.map_or(node.status_changed_at, |alloc| alloc.modified_at)),
            ..replies::CsiInfo::default()
        }
    }

    fn jobs(&self, has_role: HasRole) -> replies::CsiJobs {
        let mut jobs = replies::CsiJobs::new();
        for job in self.allocs.iter().filter(|alloc| runs(alloc, self.id, has_role)).map(|alloc| alloc.job_id()) {
            let namespace = job.namespace().to_owned();
            let id = job.name().to_owned();
            let of_namespace = jobs.entry(namespace.clone()).or_default();
            of_namespace.entry(id.clone()).or_insert(replies::CsiJob { id, namespace, expected: 0 }).expected += 1;
        }
        jobs
    }
}

fn runs(alloc: &Allocation, plugin: &str, has_role: HasRole) -> bool {
    let tasks = alloc.task_group().filter(|_| alloc.is_live()).into_iter().flat_map(|group| &group.tasks);
    tasks.filter_map(|task| task.csi.as_ref()).any(|csi| csi.plugin == plugin && has_role(csi.role))
}
