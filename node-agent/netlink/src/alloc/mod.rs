//! TODO

pub(crate) mod isolated;
pub(crate) mod netns;
pub(crate) mod veth;
