//! The scheduler's view of the cluster: the state kept between evaluations, its index, and one plan's changes to it.

pub(crate) mod capacity_index;
pub(crate) mod proposed;
pub(crate) mod state;
