//! The networks of allocations: namespaces, and veth pairs with their addresses and routes.

pub(crate) mod container;
pub(crate) mod isolated;
pub(crate) mod netns;
pub(crate) mod veth;
