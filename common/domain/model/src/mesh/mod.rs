//! What nodes need to know of the service mesh: identities, mTLS stages, config entries and connection rules.

pub mod entry;
pub mod guard;
pub mod identity;
pub mod mtls;
pub mod restrictions;
pub mod routed;
pub mod rules;
pub mod scope;
