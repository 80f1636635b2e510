//! The service mesh as allocations see it, so that they can run and be tested without its proxy.

use crate::datapath::AllocNetwork;
use drivers::TaskSpec;
use futures::future::BoxFuture;
use model::{AllocId, Allocation};
use std::path::PathBuf;

/// Tells the node's mesh proxy which allocations and tasks it serves.
pub trait MeshMembership: Send + Sync {
    /// Names the allocations that were on the node when the agent started. All others leave the mesh.
    fn adopt(&self, allocs: &[&Allocation]);

    /// Adds an allocation. One with `connect` blocks waits until it is ready, as it cannot work without the mesh.
    fn join<'a>(&'a self, alloc: &'a Allocation, network: &'a AllocNetwork) -> BoxFuture<'a, Result<(), JoinError>>;

    /// Waits until the first connection of a task would be encrypted, if the cluster asks for that. Fails only if some
    /// service is strict: otherwise the task's connections work without the mesh.
    fn wait_until_ready<'a>(&'a self, alloc: &'a Allocation) -> BoxFuture<'a, Result<(), JoinError>>;

    /// Applies a changed job.
    fn update(&self, alloc: &Allocation, network: &AllocNetwork);

    /// Creates the cgroup of a task in network mode `host` ahead of its supervisor, and waits until the process knows it.
    /// The task's first connections would otherwise be its node's, which intentions do not restrict. Returns the
    /// directory, which the caller removes if the task does not start.
    fn announce_task<'a>(&'a self, id: AllocId, spec: &'a TaskSpec) -> BoxFuture<'a, Option<PathBuf>>;

    /// Waits until the process knows the network of a container that is about to start, or that is adopted.
    fn announce_container<'a>(&'a self, id: AllocId, task: &'a str, network: &'a AllocNetwork) -> BoxFuture<'a, ()>;

    /// For tasks in network mode `host`.
    fn on_task_started(&self, id: AllocId, task: String, caller: TaskCaller);

    fn on_task_ended(&self, id: AllocId, task: &str);

    fn leave(&self, id: AllocId);
}

/// How the connections of a task in network mode `host` are told from the node's own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TaskCaller {
    /// The id of its version 2 cgroup, if it has one.
    Cgroup(Option<u64>),
    /// A container in its engine's network.
    Netns(PathBuf),
    /// A container that is attached to the overlay.
    Attached(AllocNetwork),
}

/// Why an allocation is not ready in the service mesh.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    /// The problem as the daemon reports it.
    #[error("service mesh: {0}")]
    Listeners(String),
    #[error("service mesh: no server has sent the intentions yet")]
    NoIntentions,
    #[error("service mesh: no server has signed a certificate for `{0}` yet")]
    NoCertificate(String),
    #[error("service mesh: timed out waiting for the daemon; see the agent's log")]
    TimedOut,
}
