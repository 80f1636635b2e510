//! TODO

pub(crate) mod capacity_index;
pub(crate) mod proposed;
pub(crate) mod state;
