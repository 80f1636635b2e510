//! Renewal of certificates at half of their validity. An agent authenticates with its current
//! certificate; a server signs its own. Every server can decrypt the CA's key, so asking another
//! server would prove nothing, and a single server has no other to ask.

use super::Pki;
use super::ca::CaError;
use crate::clock;
use crate::data_dir::DataDirError;
use crate::raft::ReadUnavailable;
use crate::state::watch::Topic;
use crate::util::ErrorChain;
use catalog::Catalog;
use cluster_state::Table;
use futures::future::BoxFuture;
use model::NodeId;
use pki::{Credentials, KeyAndRequest, Subject};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tonic::Status;

/// A replay of the log that has applied nothing for this long has ended.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, thiserror::Error)]
pub enum RenewError {
    #[error(
        "data_dir: the server certificate has expired, and the local log has no CA to renew it; join again under another \
         name, with an empty data directory and a token from `meshctl token create -role server`"
    )]
    Expired,
    #[error("failed to store the certificate")]
    Store(#[source] DataDirError),
    #[error(transparent)]
    Ca(#[from] CaError),
    #[error(transparent)]
    Read(#[from] ReadUnavailable),
    #[error(transparent)]
    Sign(#[from] pki::SignError),
    #[error(transparent)]
    Certificate(#[from] pki::PeerError),
    #[error(transparent)]
    Credentials(#[from] pki::CredentialsError),
    #[error(transparent)]
    Replace(#[from] pki::ReplaceError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// Renews this server's certificate for as long as it runs.
pub fn run(pki: Arc<Pki>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        loop {
            // A rotation replaces the certificate too, perhaps by one that is due sooner.
            let renewed = pki.renewed.notified();
            let current = pki.credentials.current();
            tokio::select! {
                () = pki::wait_until_due(&current.leaf, clock::random_fraction()) => {}
                () = renewed => continue,
            }
            if let Err(error) = renew_own(&pki).await {
                let leaf = &pki.credentials.current().leaf;
                tracing::warn!(error = %ErrorChain(&error), "failed to renew the server certificate; will retry");
                tokio::time::sleep(pki::retry_renewal_in(leaf, SystemTime::now())).await;
            }
        }
    })
}

/// Renews the certificate of a server that was offline until it expired, if the server's own state
/// contains the CA.
pub async fn renew_if_expired(pki: &Pki) -> Result<(), RenewError> {
    let leaf = pki.credentials.current().leaf.clone();
    if pki::is_valid_at(&leaf, SystemTime::now())? {
        return Ok(());
    }
    wait_for_replay(pki).await;
    if pki.replica.snapshot().cluster().authority().is_none() {
        return Err(RenewError::Expired);
    }
    tracing::warn!("the server certificate has expired; renewing it with the cluster's CA");
    renew_own(pki).await
}

/// Waits until the log has been replayed up to the CA that this server knew as the signing one. An earlier state may
/// have only CAs that are long retired.
async fn wait_for_replay(pki: &Pki) {
    let own = pki.credentials.current();
    let mut catalog = pki.replica.catalog().clone();
    while !catalog.borrow_and_update().cluster().authorities().any(|known| *known.certificate_der == *own.roots[0]) {
        if !matches!(tokio::time::timeout(REPLAY_TIMEOUT, catalog.changed()).await, Ok(Ok(()))) {
            return;
        }
    }
}

/// Issues a new certificate for the node named in the current one. Any server can do this.
pub async fn renew_agent(pki: &Pki, id: NodeId, request_pem: &str) -> Result<String, Status> {
    let authority = pki.authority().await?;
    let signed = authority.sign(request_pem, Subject::Agent(id), pki.certificate_validity());
    let certificate = signed.map_err(|error| Status::invalid_argument(error.to_string()))?;
    tracing::debug!(node = %id, "renewed an agent's certificate");
    Ok(certificate)
}

/// Renews this server's certificate. Only one renewal runs at a time, because a server that starts
/// with an expired certificate has two reasons to renew it.
async fn renew_own(pki: &Pki) -> Result<(), RenewError> {
    wait_for_replay(pki).await;
    let _renewing = pki.renewing.lock().await;
    let authority = pki.own_authority().await?;
    let key = KeyAndRequest::generate()?;
    let subject = Subject::Server(pki.replica.id());
    let certificate_pem = authority.sign(&key.request_pem, subject, pki.certificate_validity())?;
    let before = pki.credentials.current();
    pki.credentials.replace(Credentials::from_pem(&authority.certificate_pem(), &certificate_pem, &key.key_pem)?)?;
    pki.replica.peers().on_renewed();
    let data_dir = pki.data_dir.clone();
    let written =
        tokio::task::spawn_blocking(move || data_dir.replace_certificate(&certificate_pem, &key.key_pem)).await;
    if let Err(error) = written.map_err(RenewError::from).and_then(|written| written.map_err(RenewError::Store)) {
        // Without the new certificate on disk the next start would fail, so keep using the old one
        // until the next attempt.
        let _ = pki.credentials.restore(&before);
        return Err(error);
    }
    pki.renewed.notify_waiters();
    tracing::info!(server = pki.replica.id().0, "renewed the server certificate");
    Ok(())
}

/// Keeps this server's trusted authorities and certificate up to date, until the server stops.
pub fn follow_ca(pki: Arc<Pki>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let changes = pki.replica.watches().subscribe(vec![Topic::Table(Table::Cluster)]);
        loop {
            match adopt_ca(&pki).await {
                Ok(()) => changes.changed().await,
                Err(error) => {
                    tracing::debug!(error = %ErrorChain(&error), "failed to update the trusted CAs; will retry");
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
        }
    })
}

async fn adopt_ca(pki: &Pki) -> Result<(), RenewError> {
    if is_up_to_date(pki, &pki.replica.snapshot()) {
        return Ok(());
    }
    // The log may still be replaying. Trusting an outdated list of authorities would cut this server off.
    pki.replica.read_barrier().await?;
    let catalog = pki.replica.snapshot();
    if !has_same_roots(pki, &catalog) {
        pki.credentials.trust(catalog.cluster().authorities().map(|known| known.certificate_der.clone()).collect())?;
        let data_dir = pki.data_dir.clone();
        let ca_pem = pki.credentials.current().ca_pem();
        tokio::task::spawn_blocking(move || data_dir.replace_authorities(&ca_pem)).await?.map_err(RenewError::Store)?;
    }
    if pki.credentials.current().is_issued_by_active_ca() { Ok(()) } else { renew_own(pki).await }
}

fn is_up_to_date(pki: &Pki, catalog: &Catalog) -> bool {
    catalog.cluster().authority().is_none()
        || has_same_roots(pki, catalog) && pki.credentials.current().is_issued_by_active_ca()
}

fn has_same_roots(pki: &Pki, catalog: &Catalog) -> bool {
    let own = pki.credentials.current();
    own.roots
        .iter()
        .map(|root| &**root)
        .eq(catalog.cluster().authorities().map(|known| known.certificate_der.as_slice()))
}
