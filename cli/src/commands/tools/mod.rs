//! Commands that check or format local files, or check this machine.

pub mod compat;
pub mod config;
pub mod doctor;
pub mod fmt;
