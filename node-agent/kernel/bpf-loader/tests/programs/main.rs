//! Runs the loaded programs on single frames, by BPF_PROG_TEST_RUN, and tests how they are loaded
//! and replaced. No packet crosses a network; `tests/lab` has those tests. Requires root.

#![expect(clippy::unwrap_used, clippy::panic, reason = "helpers of tests fail as tests do")]

#[path = "../common/mod.rs"]
mod common;
mod forwarding_loops;
mod http;
mod ipv4;
mod ipv6;
mod machine;
mod redispatch;
mod spills;
mod table;
