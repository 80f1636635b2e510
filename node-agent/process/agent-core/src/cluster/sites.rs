//! Follows the routing with this node's [view](dataplane::sites) of other networks and regions.

use dataplane::sites::{Localizer, Plans, View};
use mesh_config::ConfigEntries;
use model::federation::RoutedFederation;
use model::{NodeId, RoutedMesh, RoutingSnapshot};
use std::sync::Arc;
use tokio::sync::watch;

/// Derives the view from one routing after another.
pub struct Viewer {
    node_id: NodeId,
    localizer: Localizer,
    datacenter: String,
    plans: Plans,
    /// What `plans` were made from.
    entries: ConfigEntries,
    mesh: RoutedMesh,
    federation: RoutedFederation,
}

/// The newest view, and those of its parts that others take for the routing.
#[derive(Clone)]
pub struct Views {
    pub whole: watch::Receiver<Option<View>>,
    pub regional: watch::Receiver<Option<RoutingSnapshot>>,
    pub balanced: watch::Receiver<Option<RoutingSnapshot>>,
}

impl Viewer {
    pub fn new(node_id: NodeId) -> Self {
        let (datacenter, plans, entries, mesh, federation) = Default::default();
        Self { node_id, localizer: Localizer::new(node_id), datacenter, plans, entries, mesh, federation }
    }

    pub fn view(&mut self, routing: &RoutingSnapshot) -> View {
        self.update_plans(routing);
        self.localizer.update(routing, &self.plans)
    }

    fn update_plans(&mut self, routing: &RoutingSnapshot) {
        if routing.federation.regions.is_empty() {
            (self.plans, self.federation) = Default::default();
            return;
        }
        let has_new_entries = self.mesh.entries != routing.mesh.entries;
        if has_new_entries {
            // The mesh daemon's reconciler reports entries that cannot be read.
            self.entries = ConfigEntries::from_mesh(&routing.mesh).0;
            self.mesh.entries = routing.mesh.entries.clone();
        }
        if has_new_entries || self.federation != routing.federation {
            if let Some(own) = routing.nodes.get(self.node_id) {
                self.datacenter.clone_from(&own.datacenter);
            }
            self.plans = Arc::new(self.entries.region_plans(routing, &self.datacenter));
            self.federation = routing.federation.clone();
        }
    }
}

/// The future updates the views for as long as the routing has a sender.
pub fn follow(
    node_id: NodeId,
    mut routing: watch::Receiver<Option<RoutingSnapshot>>,
) -> (Views, impl Future<Output = ()> + Send + 'static) {
    let (whole_tx, whole) = watch::channel(None);
    let (regional_tx, regional) = watch::channel(None);
    let (balanced_tx, balanced) = watch::channel(None);
    let task = async move {
        let mut viewer = Viewer::new(node_id);
        while routing.changed().await.is_ok() {
            let Some(newest) = routing.borrow_and_update().clone() else { continue };
            let view = viewer.view(&newest);
            regional_tx.send_replace(Some(view.regional.clone()));
            balanced_tx.send_replace(Some(view.balanced.clone()));
            whole_tx.send_replace(Some(view));
        }
    };
    (Views { whole, regional, balanced }, task)
}
