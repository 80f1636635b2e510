//! Commands that run no server or agent, but need their code to examine a file or this machine.

pub mod doctor;
pub mod host_dns;
pub mod migrate_config;
pub mod snapshot;
