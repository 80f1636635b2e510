//! TODO

pub mod chunked_restore;
pub mod command;
pub mod gc;
pub mod image;
pub mod outcome;
