//! What a server does for nodes and the jobs that run on them. Each subsystem gets the handles that it needs from
//! `server`, which also starts its tasks.
//!
//! The modules do not import each other:
//!
//! | module | owns |
//! |---|---|
//! | [`scheduling`] | evaluations to plans; periodic and parameterized jobs |
//! | [`nodes`] | agent sessions, routing data, tunnels, node status, CSI volumes |
//! | [`certificates`] | the ingress's certificates: variables, Vault, ACME |
//! | [`mod@traffic`] | the metrics that nodes report, and their copies on the other servers |
//!
//! As in `server-core`, long-running tasks return a `BoxFuture`, so that they are compiled in this crate.

pub mod autoscaling;
pub mod certificates;
pub mod nodes;
pub mod pushed_images;
pub mod scheduling;
pub mod traffic;
pub mod volume_moves;
