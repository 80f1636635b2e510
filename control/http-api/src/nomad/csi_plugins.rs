//! CSI plugins, whose state is aggregated from the nodes that run them.

use crate::request::AppState;
use crate::request::params::QueryOptions;
use crate::response::{ApiResult, HttpError, blocking_query};
use axum::extract::{Path, State};
use catalog::Catalog;
use model::{CsiController, CsiNode, CsiPlugin, Node, Table};
use nomad_api::VolumeTopology;
use nomad_api::replies;
use std::collections::BTreeMap;

/// A plugin with all nodes that run it.
#[derive(Default)]
pub(super) struct Plugin<'a> {
    pub provider: &'a str,
    pub version: &'a str,
    pub nodes: Vec<(&'a Node, &'a CsiNode)>,
    pub controllers: Vec<(&'a Node, CsiController)>,
}

impl<'a> Plugin<'a> {
    fn all(catalog: &'a Catalog) -> BTreeMap<&'a str, Plugin<'a>> {
        let mut plugins: BTreeMap<&str, Plugin<'_>> = BTreeMap::new();
        for node in catalog.nodes().filter(|node| node.status.is_reachable()) {
            for (id, local) in &node.inventory.plugins {
                plugins.entry(id.as_str()).or_default().add(node, local);
            }
        }
        plugins
    }

    pub fn of(catalog: &'a Catalog, id: &str) -> Plugin<'a> {
        let mut plugin = Plugin::default();
        let nodes = catalog.nodes().filter(|node| node.status.is_reachable());
        let local = nodes.filter_map(|node| Some((node, node.inventory.plugins.get(id)?)));
        local.for_each(|(node, local)| plugin.add(node, local));
        plugin
    }

    fn add(&mut self, node: &'a Node, local: &'a CsiPlugin) {
        (self.provider, self.version) = (&local.provider, &local.version);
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
            nodes: None,
            controllers: None,
        }
    }
}

/// A plugin as shown in lists.
pub(super) fn to_plugin(catalog: &Catalog, id: &str) -> replies::CsiPlugin {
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
    blocking_query(&state, &options, &[Table::Nodes], |catalog| {
        let plugin = Plugin::of(catalog, &id);
        if plugin.nodes.is_empty() && plugin.controllers.is_empty() {
            return Err(HttpError::not_found("plugin not found"));
        }
        let info = |node: &Node, healthy| replies::CsiInfo {
            plugin_id: id.clone(),
            node_name: node.name.clone(),
            healthy,
            ..replies::CsiInfo::default()
        };
        let node = |(node, part): &(&Node, &CsiNode)| {
            let node_info = Some(replies::CsiNodeInfo {
                id: part.name.clone(),
                max_volumes: part.volumes_max,
                accessible_topology: VolumeTopology::of(&part.topology),
            });
            (node.id.to_string(), replies::CsiInfo { node_info, ..info(node, part.healthy) })
        };
        let controller = |(node, part): &(&Node, CsiController)| {
            let controller_info = Some(replies::CsiControllerInfo {
                supports_attach_detach: part.attaches,
                supports_create_delete: part.creates,
            });
            (node.id.to_string(), replies::CsiInfo { controller_info, ..info(node, part.healthy) })
        };
        Ok(replies::CsiPlugin {
            nodes: Some(plugin.nodes.iter().map(node).collect()),
            controllers: Some(plugin.controllers.iter().map(controller).collect()),
            ..plugin.to_stub(&id)
        })
    })
    .await
}
