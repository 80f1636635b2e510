//! Certificates for the ingress of all nodes. Variables are the only store: users write some, the leader the others.
//!
//! ```text
//!  users ─────────────────────────────┐
//!  Vault's KV ──── vault (mirror) ────┤
//!  hosts ─> plan ─> issuance ─────────┴─> store (variables) ─> feed ─> nodes
//!                     ├─ vault (PKI)          ^
//!                     └─ acme ── orders ──────┘
//! ```
//!
//! The leader keeps nothing in memory that its successor needs: an order in progress and the time of the next attempt
//! are variables, too.

mod acme;
mod acme_http;
mod error;
pub mod feed;
mod hosts;
mod issuance;
mod plan;
mod store;
#[cfg(test)]
mod tests;
mod vault;

pub use store::{Source, SupplyError, check_supplied};

use ::vault::VaultConfig;
use acme::AcmeIssuer;
use feed::CertificateFeed;
use futures::future::BoxFuture;
use issuance::Issuance;
use pki::SealKey;
use server_core::auth::workload_identity::WorkloadKeys;
use server_core::raft::Replica;
use server_core::stats::duties::DutyStats;
use std::sync::Arc;
use store::Store;
use vault::{PkiIssuer, VaultSession};

/// The leader's duties for certificates, and what nodes are served from.
pub struct CertificateManager {
    pub feed: Arc<CertificateFeed>,
    store: Store,
    keys: Arc<WorkloadKeys>,
    stats: Arc<DutyStats>,
    config: config::Certificates,
    vault: Option<VaultConfig>,
}

impl CertificateManager {
    pub fn new(
        replica: Arc<Replica>,
        seal: SealKey,
        keys: Arc<WorkloadKeys>,
        stats: Arc<DutyStats>,
        config: config::Certificates,
        vault: Option<VaultConfig>,
    ) -> Self {
        let store = Store { replica, seal };
        Self { feed: Arc::new(CertificateFeed::new(store.clone())), store, keys, stats, config, vault }
    }

    /// Runs while this server leads. Certificates of a source that it lacks are left as they are.
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            tokio::join!(self.run_acme(), self.run_vault_kv(), self.run_vault_pki());
            std::future::pending().await
        })
    }

    async fn run_acme(&self) {
        let Some(acme) = &self.config.acme else { return };
        let issuer = AcmeIssuer::new(acme.clone(), self.store.clone(), Arc::clone(&self.feed));
        // Hosts that are meant for a private CA must not appear in the logs of a public one.
        let excluded = self.config.vault_pki.as_ref().map(|pki| pki.hosts.clone());
        let selection = hosts::Selection { included: acme.hosts.clone(), excluded };
        Issuance { source: Source::Acme, issuer, selection, store: &self.store, stats: &self.stats.acme }.run().await;
    }

    async fn run_vault_kv(&self) {
        let (Some(kv), Some(vault)) = (&self.config.vault_kv, &self.vault) else { return };
        let session = VaultSession::new(vault.clone(), kv.role.clone(), Arc::clone(&self.keys));
        vault::mirror(kv, &session, &self.store, &self.stats.vault_kv).await;
    }

    async fn run_vault_pki(&self) {
        let (Some(pki), Some(vault)) = (&self.config.vault_pki, &self.vault) else { return };
        let session = VaultSession::new(vault.clone(), pki.role.clone(), Arc::clone(&self.keys));
        let issuer = PkiIssuer { path: pki.path.clone(), session };
        let selection = hosts::Selection { included: pki.hosts.clone(), excluded: None };
        let stats = &self.stats.vault_pki;
        Issuance { source: Source::VaultPki, issuer, selection, store: &self.store, stats }.run().await;
    }
}

/// Unix time, in which certificates state their validity.
fn now_secs() -> u64 {
    server_core::clock::now().since(model::Timestamp::NEVER).as_secs()
}
