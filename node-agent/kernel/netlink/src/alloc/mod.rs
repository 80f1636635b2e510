//! The networks of allocations: namespaces, and veth pairs with their addresses and routes.

pub(crate) mod isolated;
pub(crate) mod nat_container;
pub(crate) mod netns;
pub(crate) mod veth;
