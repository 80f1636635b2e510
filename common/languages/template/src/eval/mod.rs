//! The interpreter: executes a parsed template within a budget, with Go's values and formatting.

pub(crate) mod budget;
pub(crate) mod context;
pub(crate) mod exec;
pub(crate) mod format;
pub(crate) mod value;
