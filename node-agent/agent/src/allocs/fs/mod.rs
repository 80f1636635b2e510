//! TODO

pub(crate) mod browse;
pub mod logs;
