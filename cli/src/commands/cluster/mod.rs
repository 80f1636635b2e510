//! TODO

pub(crate) mod node;
pub(crate) mod operator;
pub(crate) mod region;
pub(crate) mod status;
pub(crate) mod top;
pub(crate) mod ui;
