//! Renewal of certificates at half of their validity. An agent authenticates with its current
//! certificate; a server signs its own. Every server can decrypt the CA's key, so asking another
//! server would prove nothing, and a single server has no other to ask.

use crate::raft::replica::ServerState;
use crate::{clock, rpc};
use anyhow::{anyhow, bail};
use model::NodeId;
use pki::{Credentials, KeyAndRequest, Subject};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::watch;
use tonic::Status;

/// How long a server with an expired certificate waits for its own log to provide the CA.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(10);

/// Renews this server's certificate for as long as it runs.
pub(crate) async fn run(member: Arc<ServerState>, stop: watch::Receiver<bool>) {
    let work = async {
        loop {
            pki::wait_until_due(&member.credentials.current().leaf, clock::random_fraction()).await;
            if let Err(error) = renew_own(&member).await {
                let leaf = &member.credentials.current().leaf;
                tracing::warn!(error = format!("{error:#}"), "this server's certificate is not renewed yet");
                tokio::time::sleep(pki::retry_renewal_in(leaf, SystemTime::now())).await;
            }
        }
    };
    tokio::select! {
        () = work => {}
        () = rpc::until(stop) => {}
    }
}

/// Renews the certificate of a server that was offline until it expired, if the server's own state
/// contains the CA.
pub(crate) async fn renew_if_expired(member: &ServerState) -> anyhow::Result<()> {
    let leaf = member.credentials.current().leaf.clone();
    if pki::is_valid_at(&leaf, SystemTime::now())? {
        return Ok(());
    }
    let mut catalog = member.catalog.clone();
    let known = catalog.wait_for(|catalog| catalog.authority().is_some());
    if !matches!(tokio::time::timeout(REPLAY_TIMEOUT, known).await, Ok(Ok(_))) {
        bail!(
            "data_dir: this server's certificate has expired, and its own log does not hold the cluster's CA to sign a \
             new one with; join again under another name with an empty data directory and a token from \
             `meshctl token create -role server`"
        );
    }
    tracing::warn!("this server's certificate had expired; it signs itself a new one with the cluster's CA");
    renew_own(member).await
}

/// Issues a new certificate for the node named in the current one. Any server can do this.
pub(crate) async fn renew_agent(member: &ServerState, id: NodeId, request_pem: &str) -> Result<String, Status> {
    let authority = member.authority().await.map_err(|error| Status::unavailable(format!("{error:#}")))?;
    let signed = authority.sign(request_pem, Subject::Agent(id), member.certificate_validity);
    let certificate = signed.map_err(|error| Status::invalid_argument(error.to_string()))?;
    tracing::debug!(node = %id, "an agent's certificate was renewed");
    Ok(certificate)
}

/// Renews this server's certificate. Only one renewal runs at a time, because a server that starts
/// with an expired certificate has two reasons to renew it.
pub(crate) async fn renew_own(member: &ServerState) -> anyhow::Result<()> {
    let _alone = member.renewing.lock().await;
    let authority = member.authority().await?;
    let key = KeyAndRequest::generate()?;
    let subject = Subject::Server(member.id);
    let certificate_pem = authority.sign(&key.request_pem, subject, member.certificate_validity)?;
    let before = member.credentials.current();
    member.credentials.replace(Credentials::from_pem(&authority.certificate_pem(), &certificate_pem, &key.key_pem)?)?;
    member.peers.on_renewed();
    let data_dir = member.data_dir.clone();
    let written =
        tokio::task::spawn_blocking(move || data_dir.replace_certificate(&certificate_pem, &key.key_pem)).await;
    if let Err(error) = written.map_err(|error| anyhow!(error)).and_then(|written| Ok(written?)) {
        // Without the new certificate on disk the next start would fail, so keep using the old one
        // until the next attempt.
        let _ = member.credentials.restore(&before);
        return Err(error.context("the renewed certificate cannot be written down"));
    }
    tracing::info!(server = member.id.0, "this server's certificate was renewed");
    Ok(())
}
