//! Whole processes, with allocations that share their test's network namespace. They need root.

mod certificates;
mod compatibility;
mod explicit;
mod gateways;
mod harness;
mod http;
mod redirected;
