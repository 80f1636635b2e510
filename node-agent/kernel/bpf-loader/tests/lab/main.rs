//! Tests the data path with real sockets in network namespaces. Requires root.
//!
//! Each test has namespaces and maps of its own, so all of them may run at the same time. Most
//! use a [`common::lab::DatapathLab`].

#![expect(clippy::unwrap_used, clippy::panic, reason = "helpers of tests fail as tests do")]

#[path = "../common/mod.rs"]
mod common;
mod dns;
mod egress;
mod forwarding;
mod http;
mod mesh;
mod mtu;
mod traffic;
