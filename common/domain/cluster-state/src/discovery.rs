//! Changes of external services, nodes and checks, and of prepared queries. The cluster does not run external checks;
//! programs such as consul-esm write the results into the catalog.

use model::{AllocId, CatalogEntry, ExternalNode, ExternalService, Index, NodeCheck, PreparedQuery, QueryId};
use std::fmt;
use std::sync::Arc;

/// A check of an external node or of a service on it, with the result that an external monitor reported.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExternalCheck {
    pub node: String,
    /// The id of the service on the node. Empty for a node-level check.
    pub service_id: String,
    /// Its id is unique on the node.
    pub check: NodeCheck,
    /// What to probe, as a JSON object. Only the program that does so reads it.
    pub definition: String,
    pub created_at_index: Index,
    pub modified_at_index: Index,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExternalChange {
    /// Replaces an instance with the same service, address and port, or with the same catalog entry.
    Register(ExternalService),
    Deregister {
        id: AllocId,
    },
    /// Adds or replaces a node.
    SetNode(ExternalNode),
    /// Also deregisters the node's services and checks.
    RemoveNode {
        name: String,
    },
    /// Adds or replaces a check.
    SetCheck(ExternalCheck),
    RemoveCheck {
        node: String,
        id: String,
    },
}

/// Identifies an external node, service or check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExternalId {
    Node { name: String },
    Service { node: String, id: String },
    Check { node: String, id: String },
}

/// A transaction's operation on an external node, service or check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExternalOp {
    /// If `cas` is set, refused unless the record last changed at this index; 0: it must not exist.
    Change { change: ExternalChange, cas: Option<Index> },
    /// Fails unless it is registered.
    Get(ExternalId),
}

/// The record that an operation read or wrote, as it was at that point.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExternalRecord {
    Node(Arc<ExternalNode>),
    Service {
        service: Arc<ExternalService>,
        modified_at_index: Index,
    },
    Check {
        check: Arc<ExternalCheck>,
        /// `None` for a node-level check.
        service: Option<Arc<ExternalService>>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QueryChange {
    /// Adds or replaces a query.
    Set(Box<PreparedQuery>),
    Delete {
        id: QueryId,
    },
}

impl fmt::Display for ExternalId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ExternalId::Node { name } => write!(f, "node {name:?}"),
            ExternalId::Service { node, id } => write!(f, "service {id:?} on node {node:?}"),
            ExternalId::Check { node, id } => write!(f, "check {id:?} on node {node:?}"),
        }
    }
}

impl ExternalChange {
    /// What the change adds or replaces, if that has a name; `None` for a removal.
    pub fn written_id(&self) -> Option<ExternalId> {
        Some(match self {
            ExternalChange::SetNode(node) => ExternalId::Node { name: node.name.clone() },
            ExternalChange::Register(service) => {
                let CatalogEntry { node, id, .. } = service.catalog_entry.as_ref()?;
                ExternalId::Service { node: node.clone(), id: id.clone() }
            }
            ExternalChange::SetCheck(ExternalCheck { node, check, .. }) => {
                ExternalId::Check { node: node.clone(), id: check.id.clone() }
            }
            ExternalChange::Deregister { .. }
            | ExternalChange::RemoveNode { .. }
            | ExternalChange::RemoveCheck { .. } => {
                return None;
            }
        })
    }
}
