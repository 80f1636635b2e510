//! Ends the direct connections of tasks in the node's own network when intentions come to deny them.
//!
//! While no intention denies anybody, such a task reaches an instance on its node without this process. Only the cgroup
//! of its socket tells whose connection that is, so the agent, which goes by addresses, cannot end it.

use crate::shared::Shared;
use crate::tables::{IntentionVerdict, LocalTarget, Tables};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use traffic::MeshRefusal;

/// The identities of the tasks in the node's network, by their cgroups.
type Callers = BTreeMap<u64, Vec<String>>;

#[derive(Default)]
pub struct Revocations {
    /// The cgroups and addresses that were denied at the last update. Listing sockets is slow, so that is done only when
    /// there are further ones.
    denied: BTreeSet<(u64, SocketAddr)>,
}

impl Revocations {
    pub fn update(&mut self, shared: &Shared, tables: &Tables, callers: &Callers) {
        let mut denied = BTreeSet::new();
        for address in tables.local.addresses() {
            let is_denied = |identities| revoking_target(tables, identities, address).is_some();
            denied.extend(callers.iter().filter(|(_, names)| is_denied(names)).map(|(cgroup, _)| (*cgroup, address)));
        }
        let has_new = !denied.is_subset(&self.denied);
        self.denied = denied;
        if !has_new {
            return;
        }

        let closed = bpf_loader::close_outgoing(|cgroup, peer| {
            let Some(identities) = callers.get(&cgroup) else { return false };
            let Some(target) = revoking_target(tables, identities, peer.into()) else { return false };
            let service = &target.protection.service;
            shared.refusals.lock().record(
                &identities[0],
                service,
                MeshRefusal::Denied,
                None,
                "an open connection was closed",
            );
            true
        });
        if let Err(error) = closed {
            daemon::log_warning!("failed to close connections that no intention allows: {error}");
        }
    }
}

/// A service at this address, if all that are there deny the caller, and end open connections then.
fn revoking_target<'a>(tables: &'a Tables, identities: &[String], address: SocketAddr) -> Option<&'a LocalTarget> {
    let revokes = |target: &LocalTarget| {
        let service = &target.protection.service;
        let is_denied = |source: &String| {
            tables.verdict(source, &target.protection) == IntentionVerdict::Deny
                && !tables.has_path_intention(source, service)
        };
        tables.services.get(service).is_some_and(|entry| entry.service.close_denied) && identities.iter().all(is_denied)
    };
    let first = tables.local.targets_at(address).next().filter(|_| !identities.is_empty())?;
    tables.local.targets_at(address).all(|target| revokes(target)).then_some(first)
}
