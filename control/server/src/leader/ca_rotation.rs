//! The cluster's certificate authority, and its rotation without refused handshakes.
//!
//! Every server follows the replicated state ([`follow`]): it first trusts all authorities listed
//! there, then gets its own certificate from the one that signs. Agents are told through their
//! sessions. The leader proposes each step of the rotation ([`model::cluster::ca`]) once everybody
//! has completed the previous one; a new leader checks that again. Nodes that are offline are not
//! waited for: cross-certificates lead them from the authority they know to the new one.

use crate::auth::renewal;
use crate::raft::replica::{ProposeError, ServerState};
use crate::state::watch::Topic;
use crate::{clock, rpc};
use catalog::Catalog;
use futures::future::join_all;
use model::{CaChange, CaRotation, CaState, Command, NodeId, NodeStatus, RotationStage, Table};
use pki::CertificateAuthority;
use std::sync::{Arc, PoisonError};
use std::time::Duration;
use tokio::sync::watch;

const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Agents spread their certificate renewals over this time plus [`RENEWAL_TAKES`] per node.
const RENEW_WITHIN: Duration = Duration::from_secs(1);
const RENEWAL_TAKES: Duration = Duration::from_millis(10);

impl ServerState {
    /// The authority that signs. It is decrypted on first use. A server that has just joined first
    /// has to catch up with the log.
    pub async fn authority(&self) -> anyhow::Result<Arc<CertificateAuthority>> {
        if self.catalog.borrow().authority().is_none() {
            self.read_barrier().await?;
        }
        let catalog = self.snapshot();
        let sealed = catalog.authority().ok_or_else(|| anyhow::anyhow!("{}", model::Refusal::NotBootstrapped))?;
        let cross = catalog.cross_certificate_der();
        let mut held = self.authority.lock().unwrap_or_else(PoisonError::into_inner);
        let is_same = |known: &&Arc<CertificateAuthority>| {
            **known.certificate_der() == *sealed.certificate_der
                && known.cross_certificate_der().map(|der| &**der) == cross
        };
        if let Some(known) = held.as_ref().filter(is_same) {
            return Ok(Arc::clone(known));
        }
        let key = self.seal.open(&sealed.sealed_key)?;
        let authority = CertificateAuthority::load(&sealed.certificate_der, &key)?.with_cross_certificate(cross);
        Ok(Arc::clone(held.insert(Arc::new(authority))))
    }
}

/// SHA-256 of the certificate, by which join tokens refer to an authority.
pub(crate) fn digest(authority: &model::CertificateAuthority) -> [u8; 32] {
    pki::sha256(&authority.certificate_der)
}

/// The message that tells an agent which authorities to trust; `None` if they are as it was `told` last. An agent that was
/// told nothing knows the cluster's first one. Each message makes it write its files and answer, so thousands of them must
/// not get one for every change of the cluster's settings.
pub(crate) fn news(catalog: &Catalog, told: &mut Arc<CaState>) -> Option<wire::session::ServerMessage> {
    let newest = catalog.ca_state();
    if *told == *newest {
        return None;
    }
    *told = Arc::clone(newest);
    Some(wire::session::ServerMessage::Trust {
        certificates_der: catalog.authorities().map(|authority| authority.certificate_der.clone()).collect(),
        renew_within: RENEW_WITHIN + RENEWAL_TAKES * catalog.nodes().count() as u32,
    })
}

/// Starts the rotation of the authority.
pub(crate) async fn rotate(member: &ServerState) -> anyhow::Result<()> {
    member.read_barrier().await?;
    let next = member.authority().await?.successor()?;
    let cross_certificate_der = next.cross_certificate_der().map(|der| der.to_vec()).unwrap_or_default();
    let sealed_key = member.seal.seal(next.key_der())?;
    let next = model::CertificateAuthority { certificate_der: next.certificate_der().to_vec(), sealed_key };
    member.propose(Command::ChangeCa(CaChange::Announce { next, cross_certificate_der })).await?;
    tracing::warn!("the cluster's certificate authority is being replaced");
    Ok(())
}

/// Keeps this server's trusted authorities and certificate up to date, until the server stops.
pub(crate) async fn follow(member: Arc<ServerState>, stop: watch::Receiver<bool>) {
    let changes = member.watches.subscribe(vec![Topic::Table(Table::Cluster)]);
    let work = async {
        loop {
            match adopt(&member).await {
                Ok(()) => changes.changed().await,
                Err(error) => {
                    tracing::debug!(error = format!("{error:#}"), "the certificate authorities are not followed yet");
                    tokio::time::sleep(LOOK_EVERY).await;
                }
            }
        }
    };
    tokio::select! {
        () = work => {}
        () = rpc::until(stop) => {}
    }
}

async fn adopt(member: &ServerState) -> anyhow::Result<()> {
    if follows(member, &member.snapshot()) {
        return Ok(());
    }
    // The log may still be replaying. Trusting an outdated list of authorities would cut this server off.
    member.read_barrier().await?;
    let catalog = member.snapshot();
    if !trusts_the_same(member, &catalog) {
        member.credentials.trust(catalog.authorities().map(|known| known.certificate_der.clone()).collect())?;
        let (data_dir, ca_pem) = (member.data_dir.clone(), member.credentials.current().ca_pem());
        tokio::task::spawn_blocking(move || data_dir.replace_authorities(&ca_pem)).await??;
    }
    match member.credentials.current().is_issued_by_active_ca() {
        true => Ok(()),
        false => renewal::renew_own(member).await,
    }
}

fn follows(member: &ServerState, catalog: &Catalog) -> bool {
    catalog.authority().is_none()
        || trusts_the_same(member, catalog) && member.credentials.current().is_issued_by_active_ca()
}

fn trusts_the_same(member: &ServerState, catalog: &Catalog) -> bool {
    let own = member.credentials.current();
    own.roots.iter().map(|root| &**root).eq(catalog.authorities().map(|known| known.certificate_der.as_slice()))
}

/// Advances a rotation. Runs while this server leads.
pub(crate) async fn lead(member: &ServerState) {
    let changes = member.watches.subscribe(vec![Topic::Table(Table::Cluster)]);
    loop {
        let Some(rotation) = member.snapshot().ca_state().rotation.clone() else {
            changes.changed().await;
            continue;
        };
        if let Some(change) = next_step(member, &rotation).await {
            match member.propose(Command::ChangeCa(change.clone())).await {
                Ok(_) => tracing::warn!(?change, "the next step of replacing the certificate authority"),
                Err(error) => tracing::warn!(%error, "replacing the certificate authority does not go on yet"),
            }
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

async fn next_step(member: &ServerState, rotation: &CaRotation) -> Option<CaChange> {
    let announced_at = rotation.announced_at;
    if let RotationStage::Settled { old_until } = rotation.stage {
        return (old_until <= clock::now()).then_some(CaChange::Retire { announced_at });
    }
    let progress = Progress::of(member, rotation).await;
    let stage = match rotation.stage {
        _ if !progress.pending.is_empty() => return None,
        RotationStage::Announced => RotationStage::Issuing,
        _ => RotationStage::Settled { old_until: clock::now().plus(progress.validity_max) },
    };
    Some(CaChange::Advance { announced_at, stage })
}

/// Ends trust in the previous authority early. This is refused while a server or a connected node
/// still needs it; otherwise the authority is retired when all of its certificates have expired.
pub(crate) async fn retire(member: &ServerState) -> Result<(), RetireError> {
    let rotation = member.snapshot().ca_state().rotation.clone().ok_or(RetireError::NoRotation)?;
    let pending = Progress::of(member, &rotation).await.pending;
    if !pending.is_empty() {
        return Err(RetireError::Pending(pending.join(", ")));
    }
    let change = CaChange::Retire { announced_at: rotation.announced_at };
    Ok(member.propose(Command::ChangeCa(change)).await.map(drop)?)
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum RetireError {
    #[error("no certificate authority is being replaced; `meshctl operator ca rotate` begins it")]
    NoRotation,
    #[error("these still need the old certificate authority: {0}; try again when they have followed, or are gone")]
    Pending(String),
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

/// The progress of servers and nodes in a rotation. Only the leader hears from all of them.
pub(crate) struct Progress {
    /// Servers and nodes that have not completed the current step.
    pub pending: Vec<String>,
    /// The longest validity of the certificates that any server issues.
    validity_max: Duration,
}

impl Progress {
    pub async fn of(member: &ServerState, rotation: &CaRotation) -> Self {
        let (catalog, next) = (member.snapshot(), digest(&rotation.next));
        let hellos = catalog.servers().map(|server| async move {
            match server.id == member.id {
                true => (server, Some(member.hello())),
                false => (server, member.hello_of(server.id).await),
            }
        });
        let hellos = join_all(hellos).await;
        let servers = hellos
            .iter()
            .filter(|(_, hello)| !hello.as_ref().is_some_and(|hello| has_completed_stage(hello, rotation)));
        // An offline node finds its way back through the cross-certificate.
        let is_there = |node: &NodeId| member.sessions.control(*node).is_some();
        let nodes = catalog.nodes().filter(|node| node.status == NodeStatus::Ready || is_there(&node.id));
        let nodes = nodes.filter(|node| !member.sessions.has_completed_stage(node.id, &next, rotation.stage));
        let validities = hellos.iter().flat_map(|(_, hello)| hello).map(|hello| hello.validity_seconds);
        Self {
            pending: servers
                .map(|(server, _)| format!("server {}", server.name))
                .chain(nodes.map(|node| format!("node {}", node.name)))
                .collect(),
            validity_max: Duration::from_secs(validities.max().unwrap_or_default()),
        }
    }
}

fn has_completed_stage(hello: &crate::pb::ServerHello, rotation: &CaRotation) -> bool {
    let next = digest(&rotation.next);
    match rotation.stage {
        RotationStage::Announced => hello.authorities.iter().any(|known| *known == next),
        _ => hello.authorities.first().is_some_and(|first| *first == next) && hello.is_of_first_authority,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::{CatalogImage, Index};

    #[test]
    fn agents_are_told_of_authorities_and_not_of_the_clusters_other_changes() {
        let catalog = |successor: Option<u8>, index| {
            let authority = |byte| model::CertificateAuthority { certificate_der: vec![byte], sealed_key: Vec::new() };
            let succession = CaState { successor: successor.map(authority), rotation: None };
            let tables = vec![(Table::Cluster, Index(index))];
            Catalog::from_image(CatalogImage { ca: succession, tables, ..CatalogImage::default() })
        };
        let mut told = Arc::default();
        let changes = [(None, 1), (None, 2), (Some(1), 3), (Some(1), 4), (Some(2), 5)];
        let is_told = changes.map(|(successor, index)| news(&catalog(successor, index), &mut told).is_some());
        assert_eq!(is_told, [false, false, true, false, true]);
    }
}
