//! Commands that run no server or agent, but need their code to examine a file or this machine.

pub mod doctor;
mod doctor_jobs;
mod doctor_upgrade;
pub mod host_dns;
pub mod migrate_config;
pub mod snapshot;
