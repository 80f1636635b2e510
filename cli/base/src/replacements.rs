//! Follows the services that a command takes off a node, so that its end does not hide one that has not come back.

use crate::client::{Endpoint, encode};
use nomad_api::Allocation;
use nomad_api::replies::{Cause, JobHealth};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(15);

/// The allocations that run on a node. Those that the token may not read are left out.
pub struct RunningAllocs {
    node: String,
    allocs: Vec<Allocation>,
}

impl RunningAllocs {
    pub fn on(endpoint: &Endpoint, node: &str) -> Self {
        let mut allocs: Vec<Allocation> =
            endpoint.get(&format!("/v1/node/{}/allocations", encode(node))).unwrap_or_default();
        allocs.retain(|alloc| alloc.client_status == "running");
        Self { node: node.to_owned(), allocs }
    }

    /// Waits a while for the jobs of those that have stopped since, and warns of each one that does not work by then.
    pub fn await_replacements(&self, endpoint: &Endpoint) {
        let remaining = Self::on(endpoint, &self.node).allocs;
        let stopped = self.allocs.iter().filter(|alloc| !remaining.iter().any(|other| other.id == alloc.id));
        let jobs: BTreeSet<_> = stopped.map(|alloc| (&alloc.namespace, &alloc.job_id)).collect();
        let deadline = Instant::now() + TIMEOUT;
        for (namespace, job) in jobs {
            if let Some(cause) = await_job(&endpoint.with_namespace(namespace), job, deadline) {
                let cause = usertext::escape::single_line(&cause);
                eprintln!("warning: job {job:?} is not healthy again yet: {cause}; see `meshctl job status {job}`");
            }
        }
    }
}

/// Whether the cause is a failed placement. An allocation that has a node can wait for a port, too.
pub fn finds_no_node(cause: &Cause) -> bool {
    ["constraint", "resources", "ports", "quota"].contains(&cause.kind.as_str()) && cause.node_name.is_empty()
}

/// Returns why the job is not healthy.
fn await_job(endpoint: &Endpoint, job: &str, deadline: Instant) -> Option<String> {
    loop {
        let health: JobHealth = endpoint.get(&format!("/v1/mesh/job/{}/health", encode(job))).ok()?;
        if health.healthy >= health.desired || ["Stopped", "Complete"].contains(&health.state.as_str()) {
            return None;
        }
        let has_no_node = health.causes.iter().any(finds_no_node);
        if has_no_node || Instant::now() >= deadline {
            return Some(health.causes.into_iter().next().map_or(health.state, |cause| cause.message));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
