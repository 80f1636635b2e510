//! The duty that gets certificates from one CA and renews them: it carries out what `plan` decides.

use super::error::SourceError;
use super::hosts::{RoutedHosts, Selection, SuppliedNames};
use super::now_secs;
use super::plan::{Plan, plan};
use super::store::{PEM_BYTES_MAX, Source, Store, StoreError, Stored, problem_text};
use catalog::Routing;
use cluster_state::Table;
use futures::future::join_all;
use pki::external::leaf::Leaf;
use server_core::state::watch::Topic;
use server_core::stats::duties::CertificateStats;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Orders in progress at the same time.
const CONCURRENT_MAX: usize = 8;
/// The pause between two passes. It grows with the time that one takes, so that this duty uses a small share of a core.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_FACTOR: u32 = 20;
/// Time alone changes the plan too, and the wall clock may jump.
const IDLE_SECS_MAX: u64 = 60;

/// A certificate with its chain, and its key, in PEM.
pub(super) struct Issued {
    pub cert: String,
    pub key: String,
}

/// A certificate authority.
pub(super) trait Issuer: Sync {
    /// When this changes, all certificates are replaced.
    fn id(&self) -> &str;

    fn issue(&self, host: &str) -> impl Future<Output = Result<Issued, SourceError>> + Send;

    /// Forgets the unfinished orders of all other hosts.
    fn retain_orders(&self, hosts: &BTreeSet<String>) -> impl Future<Output = Result<(), StoreError>> + Send;
}

pub(super) struct Issuance<'a, I> {
    pub source: Source,
    pub issuer: I,
    pub selection: Selection,
    pub store: &'a Store,
    pub stats: &'a CertificateStats,
}

impl<I: Issuer> Issuance<'_, I> {
    pub async fn run(self) {
        let topics =
            vec![Topic::Routing, Topic::Table(Table::Variables), Topic::Keys(route_tags::Overrides::KEY.to_owned())];
        let changes = self.store.replica.watches().subscribe(topics);
        let mut routing = Routing::default();
        loop {
            let started = Instant::now();
            let plan;
            (routing, plan) = self.plan(routing).await;
            let pause = PAUSE_MIN.max(started.elapsed() * PAUSE_FACTOR);
            if let Err(error) = self.carry_out(&plan).await {
                tracing::warn!(source = self.source.as_str(), %error, "failed to store certificates; will retry");
            }
            sleep(pause).await;
            let idle = plan.next_at.map_or(IDLE_SECS_MAX, |at| at.saturating_sub(now_secs()).min(IDLE_SECS_MAX));
            let _ = timeout(Duration::from_secs(idle), changes.changed()).await;
        }
    }

    /// Reads every route and every certificate, and so runs on a thread of its own.
    async fn plan(&self, mut routing: Routing) -> (Routing, Plan) {
        let store = self.store.clone();
        let selection = self.selection.clone();
        let source = self.source;
        let issuer = self.issuer.id().to_owned();
        let planned = tokio::task::spawn_blocking(move || {
            let catalog = store.replica.snapshot();
            let now = now_secs();
            routing.update(&catalog);
            let routed = RoutedHosts::of(&catalog, routing.state());
            let wanted = selection.wanted(&routed, &SuppliedNames::of(&catalog, &store.seal, now));
            let records = store.records(&catalog, source);
            (routing, plan(&wanted, &records, &issuer, selection.included.certificates_max, now))
        });
        match planned.await {
            Ok(planned) => planned,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The server is stopping.
            Err(_) => std::future::pending().await,
        }
    }

    async fn carry_out(&self, plan: &Plan) -> Result<(), StoreError> {
        self.issuer.retain_orders(&plan.pending).await?;
        for host in &plan.remove {
            self.store.delete_record(self.source, host).await?;
        }
        let problem = plan.over_limit.first().map(|host| {
            let limit = self.selection.included.certificates_max;
            let count = plan.over_limit.len();
            format!("no certificate for {host} ({count} in all), as {limit} exist already; raise `max_certificates`")
        });
        self.store.set_problem(self.source, problem).await?;
        join_all(plan.order.iter().take(CONCURRENT_MAX).map(|host| self.order(host))).await.into_iter().collect()
    }

    async fn order(&self, host: &str) -> Result<(), StoreError> {
        let Stored { index, value } = self.store.record(self.source, host);
        let record = value.attempted(self.issuer.id(), now_secs());
        let index = self.store.put_record(self.source, &record, index).await?;
        let source = self.source.as_str();
        let issued = self.issuer.issue(host).await;
        let record = match issued.and_then(|issued| Ok((check(&issued, host)?, issued))) {
            Ok((leaf, Issued { cert, key })) => {
                tracing::info!(source, host, expires_at = leaf.expires_at(), "got a certificate for the ingress");
                self.stats.updates.fetch_add(1, Ordering::Relaxed);
                record.issued(cert, key, &leaf, now_secs())
            }
            Err(error) => {
                let reason = problem_text(&error);
                tracing::warn!(source, host, reason, "failed to get a certificate for the ingress; will retry");
                self.stats.failures.fetch_add(1, Ordering::Relaxed);
                record.failed(reason, error.retry(), now_secs())
            }
        };
        self.store.put_record(self.source, &record, index).await.map(drop)
    }
}

impl Issued {
    pub fn leaf(&self) -> Result<Leaf, SourceError> {
        if self.cert.len() + self.key.len() > PEM_BYTES_MAX {
            return Err(SourceError::TooLarge);
        }
        Ok(Leaf::from_pem(&self.cert, &self.key)?)
    }
}

fn check(issued: &Issued, host: &str) -> Result<Leaf, SourceError> {
    let leaf = issued.leaf()?;
    if leaf.covers(host) && leaf.expires_at() > now_secs() { Ok(leaf) } else { Err(SourceError::WrongCertificate) }
}
