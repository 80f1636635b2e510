//! Tests complete servers in one process, with real Raft, real TLS on loopback, and simulated agents that run nothing.
//!
//! They are one program, because each program has to link the server and its HTTP API.

#![expect(clippy::unwrap_used, reason = "a test fails where it unwraps")]

mod access;
mod api;
mod fixtures;
mod mesh_rollout;
mod nodes;
mod regions;
mod resume;
mod scheduling;
mod servers;
#[path = "../support/mod.rs"]
mod support;
