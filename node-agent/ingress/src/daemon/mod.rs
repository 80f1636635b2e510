//! TODO

pub(crate) mod admin;
pub(crate) mod coordinator;
pub(crate) mod health;
pub(crate) mod process;
pub(crate) mod protocol;
