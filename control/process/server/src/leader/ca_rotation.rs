//! Rotation of the cluster's certificate authority without failed handshakes.
//!
//! Every server follows the replicated state (`auth::renewal`): it first trusts all CAs listed there, then gets its own
//! certificate from the active one. Agents are notified through their sessions. The leader proposes each stage of the
//! rotation once everybody has completed the previous one; a new leader checks that again. Nodes that are offline are
//! not waited for: cross-certificates lead them from the CA that they know to the new one.

use crate::cluster::membership::Membership;
use axum::http::StatusCode;
use cluster_state::{CaChange, CaRotation, CertificateAuthority, Command, RotationStage, Table};
use futures::future::join_all;
use http_util::HttpError;
use model::NodeStatus;
use server_core::auth::Pki;
use server_core::auth::ca::{self, CaError};
use server_core::clock;
use server_core::raft::{ProposeError, ReadUnavailable, Replica};
use server_core::state::watch::Topic;
use server_core::util::ErrorChain;
use server_nodes::sessions::Sessions;
use std::sync::Arc;
use std::time::Duration;
use wire::pb;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Rotates the certificate authority.
pub struct CaRotator {
    replica: Arc<Replica>,
    pki: Arc<Pki>,
    membership: Arc<Membership>,
    sessions: Arc<Sessions>,
}

#[derive(Debug, thiserror::Error)]
pub enum RotateError {
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Read(#[from] ReadUnavailable),
    #[error(transparent)]
    Ca(#[from] CaError),
    #[error(transparent)]
    Sign(#[from] pki::SignError),
    #[error(transparent)]
    Seal(#[from] pki::SealError),
}

#[derive(Debug, thiserror::Error)]
pub enum RetireError {
    #[error("no CA rotation is in progress; start one with `meshctl operator ca rotate`")]
    NoRotation,
    #[error("the old CA is still used by: {0}; try again when they have renewed their certificates, or are removed")]
    Pending(String),
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

/// The progress of servers and nodes in a rotation. Only the leader is connected to all of them.
pub struct Progress {
    /// Servers and nodes that have not completed the current step.
    pub pending: Vec<String>,
    /// The longest validity of the certificates that any server issues.
    validity_max: Duration,
}

impl CaRotator {
    pub(crate) fn new(
        replica: Arc<Replica>,
        pki: Arc<Pki>,
        membership: Arc<Membership>,
        sessions: Arc<Sessions>,
    ) -> Self {
        Self { replica, pki, membership, sessions }
    }

    /// Starts the rotation of the authority.
    pub async fn start(&self) -> Result<(), RotateError> {
        self.replica.read_barrier().await?;
        let next = self.pki.authority().await?.successor()?;
        let cross_certificate_der = next.cross_certificate_der().map(|der| der.to_vec()).unwrap_or_default();
        let sealed_key = self.pki.seal().seal(next.key_der())?;
        let next = CertificateAuthority { certificate_der: next.certificate_der().to_vec(), sealed_key };
        self.replica.propose(Command::ChangeCa(CaChange::Announce { next, cross_certificate_der })).await?;
        tracing::warn!("CA rotation started");
        Ok(())
    }

    /// Advances a rotation. Runs while this server leads.
    pub(crate) async fn run(&self) {
        let changes = self.replica.watches().subscribe(vec![Topic::Table(Table::Cluster)]);
        loop {
            // Without a rotation, wait until one starts, or until the trust in a lost cluster's CA runs out.
            let inherited_for = self.expire_predecessor().await;
            let Some(rotation) = self.replica.snapshot().cluster().ca_state().rotation.clone() else {
                let _ = tokio::time::timeout(inherited_for, changes.changed()).await;
                continue;
            };

            // The progress of servers and nodes is not in the catalog, so it is polled.
            if let Some(change) = self.next_step(&rotation).await {
                match self.replica.propose(Command::ChangeCa(change.clone())).await {
                    Ok(_) => tracing::warn!(step = step_name(&change), "CA rotation advanced"),
                    Err(error) => tracing::warn!(%error, "failed to advance the CA rotation; will retry"),
                }
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Retires the CAs of a lost cluster when their time is over. Returns when to look again.
    async fn expire_predecessor(&self) -> Duration {
        let state = Arc::clone(self.replica.snapshot().cluster().ca_state());
        let Some(predecessor) = state.predecessor.as_ref().filter(|lost| lost.is_trusted()) else {
            return Duration::MAX;
        };
        let left = predecessor.trusted_until.since(clock::now());
        if left.is_zero()
            && let Err(error) = self.retire_predecessor().await
        {
            tracing::warn!(%error, "failed to retire the lost cluster's CA; will retry");
        }
        left.max(CHECK_INTERVAL)
    }

    async fn retire_predecessor(&self) -> Result<(), ProposeError> {
        self.replica.propose(Command::ChangeCa(CaChange::RetirePredecessor)).await?;
        tracing::warn!("retired the lost cluster's CA; its nodes' records are no longer taken over");
        Ok(())
    }

    async fn next_step(&self, rotation: &CaRotation) -> Option<CaChange> {
        let announced_at = rotation.announced_at;
        if let RotationStage::Settled { old_until } = rotation.stage {
            return (old_until <= clock::now()).then_some(CaChange::Retire { announced_at });
        }

        // Every other stage ends when all have completed it. The old CA then stays trusted until the last certificate
        // that it may have issued has expired.
        let progress = self.progress(rotation).await;
        let stage = match rotation.stage {
            _ if !progress.pending.is_empty() => return None,
            RotationStage::Announced => RotationStage::Issuing,
            _ => RotationStage::Settled { old_until: clock::now().plus(progress.validity_max) },
        };
        Some(CaChange::Advance { announced_at, stage })
    }

    /// Ends trust in the previous authority early. This is rejected while a server or a connected node still needs it;
    /// otherwise the authority is retired when all of its certificates have expired.
    ///
    /// Without a rotation, this ends trust in the CA of a lost cluster. That is never rejected, because it may be compromised.
    pub async fn retire(&self) -> Result<(), RetireError> {
        let catalog = self.replica.snapshot();
        if catalog.cluster().ca_state().rotation.is_none() && !catalog.cluster().inherited_authorities().is_empty() {
            return Ok(self.retire_predecessor().await?);
        }

        let rotation = catalog.cluster().ca_state().rotation.clone().ok_or(RetireError::NoRotation)?;
        let pending = self.progress(&rotation).await.pending;
        if !pending.is_empty() {
            return Err(RetireError::Pending(pending.join(", ")));
        }
        let change = CaChange::Retire { announced_at: rotation.announced_at };
        Ok(self.replica.propose(Command::ChangeCa(change)).await.map(drop)?)
    }

    /// Which servers and nodes have not completed the current stage.
    pub async fn progress(&self, rotation: &CaRotation) -> Progress {
        let catalog = self.replica.snapshot();
        let next = ca::digest(&rotation.next);

        // Servers report their stage in their hellos. One that does not respond counts as pending.
        let hellos = catalog.cluster().servers().map(|server| async move {
            if server.id == self.replica.id() {
                (server, Some(self.membership.hello()))
            } else {
                (server, self.membership.hello_of(server.id).await)
            }
        });
        let mut pending = Vec::new();
        let mut validity_seconds = 0;
        for (server, hello) in join_all(hellos).await {
            if !hello.as_ref().is_some_and(|hello| has_completed_stage(hello, rotation)) {
                pending.push(format!("server {}", server.name));
            }
            if let Some(hello) = hello {
                validity_seconds = hello.validity_seconds.max(validity_seconds);
            }
        }

        for node in catalog.nodes().iter() {
            // An offline node finds its way back through the cross-certificate.
            let is_online = node.status == NodeStatus::Ready || self.sessions.control(node.id).is_some();
            if is_online && !self.sessions.has_completed_stage(node.id, &next, rotation.stage) {
                pending.push(format!("node {}", node.name));
            }
        }
        Progress { pending, validity_max: Duration::from_secs(validity_seconds) }
    }
}

fn has_completed_stage(hello: &pb::ServerHello, rotation: &CaRotation) -> bool {
    let next = ca::digest(&rotation.next);
    match rotation.stage {
        RotationStage::Announced => hello.authorities.iter().any(|known| *known == next),
        _ => hello.authorities.first().is_some_and(|first| *first == next) && hello.is_of_first_authority,
    }
}

fn step_name(change: &CaChange) -> &'static str {
    match change {
        CaChange::Announce { .. } => "announced",
        CaChange::Advance { stage: RotationStage::Settled { .. }, .. } => "settled",
        CaChange::Advance { .. } => "issuing",
        CaChange::Retire { .. } | CaChange::RetirePredecessor => "retired",
    }
}

impl From<RotateError> for HttpError {
    fn from(error: RotateError) -> Self {
        match error {
            RotateError::Propose(error) => error.into(),
            error => Self::internal(ErrorChain(&error).to_string()),
        }
    }
}

impl From<RetireError> for HttpError {
    fn from(error: RetireError) -> Self {
        match error {
            RetireError::Propose(error) => error.into(),
            error => Self::new(StatusCode::CONFLICT, error.to_string()),
        }
    }
}
