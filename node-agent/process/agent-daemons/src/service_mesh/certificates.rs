//! Relays the mesh proxy's signing requests to the servers.

use super::feed::{Feed, identities_of};
use super::members::Members;
use agent_core::cluster::client::ServerClient;
use connect::Status;
use futures::StreamExt;
use ordered::SharedSort;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// When a cluster is switched on, all nodes ask for all their certificates at once.
const CONCURRENT_MAX: usize = 8;
/// The pause between two requests for one identity. While the CA is replaced, the process may ask again at once.
const REQUEST_INTERVAL: Duration = Duration::from_millis(900);

#[derive(Default)]
pub(super) struct Signer {
    asked_at: BTreeMap<String, Instant>,
}

impl Signer {
    /// Returns the signed certificates by identity. The process requests the others again.
    pub async fn sign(
        &mut self,
        servers: &ServerClient,
        (members, feed): (&Members, &Feed),
        status: &Status,
    ) -> BTreeMap<String, String> {
        self.asked_at.retain(|_, at| at.elapsed() < REQUEST_INTERVAL);
        // Each call would take seconds to fail, and hold up the updates.
        if status.requests.is_empty() || !servers.has_session() {
            return BTreeMap::new();
        }
        let mut holders = BTreeMap::new();
        let mut joined: Vec<_> = members.joined().map(|member| &member.alloc).collect();
        // The newest one counts: the servers may already take an older one for ended.
        joined.shared_sort_by_key(|alloc| alloc.created_at_index);
        for alloc in joined {
            let identities = feed.listeners(&alloc.id.to_string()).into_iter().flat_map(identities_of);
            holders.extend(identities.map(|identity| (identity, alloc.id)));
        }
        let mut calls = Vec::new();
        for (identity, request) in &status.requests {
            let holder = holders.get(identity).copied();
            if (holder.is_some() || model::is_infrastructure(identity)) && !self.asked_at.contains_key(identity) {
                self.asked_at.insert(identity.clone(), Instant::now());
                calls
                    .push(async move { (identity, servers.sign_service_certificate(holder, identity, request).await) });
            }
        }
        let mut replies = futures::stream::iter(calls).buffer_unordered(CONCURRENT_MAX);
        let mut signed = BTreeMap::new();
        while let Some((identity, reply)) = replies.next().await {
            match reply {
                Ok(certificate) => drop(signed.insert(identity.clone(), certificate)),
                Err(error) => {
                    tracing::warn!(identity, %error, "failed to get a service certificate signed; will retry")
                }
            }
        }
        signed
    }
}
