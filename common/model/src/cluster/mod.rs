//! TODO

pub mod ca;
pub mod quota;
pub mod region;
