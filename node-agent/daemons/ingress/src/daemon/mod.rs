//! The process's main thread: startup and handover, the agent's protocol, certificates, and the admin port with its
//! health checks and the routes page.

pub(crate) mod admin;
pub(crate) mod certificates;
pub(crate) mod coordinator;
pub(crate) mod health;
pub(crate) mod interfaces;
mod ledger;
pub(crate) mod pages;
pub(crate) mod process;
pub(crate) mod protocol;
pub(crate) mod routes_page;
pub mod standby;
