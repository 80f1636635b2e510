//! Fetches images into real stores, from a scripted registry and from Debian's `docker-registry`. Needs root, for owners,
//! whiteouts and a small disk.

#![expect(clippy::unwrap_used, reason = "helpers of tests")]

mod access;
mod bad_input;
mod common;
mod layers;
mod lifecycle;
mod mock;
mod network;
mod protocol;
mod real_registry;
