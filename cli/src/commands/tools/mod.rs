//! TODO

pub(crate) mod compat;
pub(crate) mod doctor;
pub(crate) mod fmt;
