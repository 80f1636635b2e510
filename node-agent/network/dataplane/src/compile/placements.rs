//! An index of the services that have instances on each node, so that a lost node's are found without a search.

use imbl::ordmap::DiffItem;
use model::{NodeId, RoutedService, RoutedServices};
use std::collections::BTreeSet;
use std::sync::Arc;

#[derive(Clone, Debug, PartialEq, Default)]
pub(super) struct Placements {
    indexed: RoutedServices,
    by_node: BTreeSet<(NodeId, Arc<str>)>,
}

impl Placements {
    pub fn of(services: &RoutedServices) -> Self {
        let mut placements = Self::default();
        placements.update(services);
        placements
    }

    /// Reads only the services that have changed.
    pub fn update(&mut self, services: &RoutedServices) {
        for change in self.indexed.diff(services) {
            let (name, before, after) = match change {
                DiffItem::Add(name, new) => (name, BTreeSet::new(), nodes_of(new)),
                DiffItem::Update { old: (name, old), new: (_, new) } => (name, nodes_of(old), nodes_of(new)),
                DiffItem::Remove(name, old) => (name, nodes_of(old), BTreeSet::new()),
            };
            let name: Arc<str> = Arc::from(name.as_str());
            for node in before.difference(&after) {
                self.by_node.remove(&(*node, Arc::clone(&name)));
            }
            self.by_node.extend(after.difference(&before).map(|node| (*node, Arc::clone(&name))));
        }
        self.indexed = services.clone();
    }

    pub fn services_on(&self, node: NodeId) -> impl Iterator<Item = &str> {
        let from_node = self.by_node.range((node, Arc::from(""))..);
        from_node.take_while(move |(id, _)| *id == node).map(|(_, name)| &**name)
    }
}

fn nodes_of(service: &RoutedService) -> BTreeSet<NodeId> {
    service.instances.iter().map(|instance| instance.node_id).collect()
}
