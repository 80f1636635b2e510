//! Answers the traffic store's questions about what a report names.

use catalog::Catalog;
use model::AllocId;
use traffic::{Directory, Placement};

pub(super) struct CatalogDirectory(pub Catalog);

impl Directory for CatalogDirectory {
    fn has_namespace(&self, name: &str) -> bool {
        self.0.namespaces().contains(name)
    }

    fn placement(&self, id: AllocId) -> Option<Placement> {
        let alloc = self.0.allocs().get(id)?;
        Some(Placement { job: alloc.job_id().clone(), node: alloc.node_id, is_canary: alloc.is_canary() })
    }

    fn has_instance(&self, service: &str, id: AllocId) -> bool {
        self.0.services().instances_of_alloc(id).iter().any(|instance| instance.service == service)
    }
}
