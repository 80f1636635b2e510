//! Enrolls a node in a cluster and keeps its certificate valid. The module `join` gets the first certificate with a
//! join token, which `secret` gets from a server if none is configured.
//!
//! Later starts use the stored certificate. A running agent renews it at half of its lifetime. If it has expired
//! because the node or the servers were down, the servers recognize the node by the certificate's key.

mod failure;
mod join;
mod secret;
#[cfg(test)]
pub mod tests;

pub use secret::check_admission;

use crate::cluster::SessionStatus;
use crate::cluster::discovery::ServerDiscovery;
use crate::config::JoinConfig;
use crate::node::data_dir::DataDir;
use crate::util::grpc::RpcError;
use crate::util::random::Jitter;
use futures::future::BoxFuture;
use join::{DISCOVERY_TIMEOUT, Former, JOIN_DEADLINE, is_cluster_replaced, join, join_request};
use model::{NodeId, Role};
use pki::{
    Credentials, CredentialsError, FirstContactError, KeyAndRequest, LiveCredentials, PeerError, ReplaceError,
    SERVER_NAME, TokenError,
};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::watch;
use tonic::transport::Channel;
use wire::pb;
use wire::session::AgentMessage;

const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Retry interval for storing the trust bundle, for example while the disk is full.
const TRUST_RETRY: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub enum EnrollError {
    #[error("token: invalid join token")]
    Token(#[from] TokenError),
    #[error("token: this is a {} token; create an agent token with `meshctl token create --role agent`", role.as_str())]
    WrongRole { role: Role },
    #[error("server {server} refused the join: {reason}")]
    Refused { server: SocketAddr, reason: String },
    #[error(
        "joining the server {server} on another machine needs a secret; set `join.keys` (or Consul's `encrypt`) to the \
         servers' `encrypt` key, enable TLS for RPCs, or join with a token"
    )]
    NoSecret { server: SocketAddr },
    #[error("server {server} has another join key or CA, or the connection was intercepted; check both configurations")]
    InvalidProof { server: SocketAddr },
    #[error("join")]
    JoinCertificate(#[from] pki::JoinCertificateError),
    #[error(transparent)]
    FirstContact(FirstContactError),
    #[error("failed to join within {} s: {last}; check `servers` and that a leader is elected", JOIN_DEADLINE.as_secs())]
    NoServer { last: String },
    #[error(
        "this node's certificate has expired and has not been renewed yet; the agent keeps retrying, and tasks and the data \
         path keep running. If the log shows that the servers refuse, create a token with `meshctl token create -role agent` \
         and start the agent with `-token`"
    )]
    Expired,
    #[error(
        "the certificate belongs to {found}, but this node is {expected}; run `meshctl agent purge`, move the data directory \
         away and join with a fresh token"
    )]
    OtherNode { found: String, expected: NodeId },
    #[error(transparent)]
    Address(#[from] pki::InvalidServerName),
    #[error("failed to create a key and certificate signing request")]
    Request(#[from] pki::SignError),
    #[error("invalid node certificate")]
    Credentials(#[from] CredentialsError),
    #[error("invalid node certificate")]
    Identity(#[from] PeerError),
    #[error("failed to access the certificate files in the data directory")]
    Files(#[from] io::Error),
}

/// Why a single call to a server failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum CallError {
    #[error(transparent)]
    Channel(#[from] EnrollError),
    #[error(transparent)]
    Rpc(#[from] RpcError),
}

/// Why a certificate was not renewed this time.
#[derive(Debug, thiserror::Error)]
enum RenewError {
    #[error("no server is known")]
    NoServer,
    #[error("{server}: {error}")]
    Server { server: SocketAddr, error: Box<CallError> },
    #[error(transparent)]
    Request(#[from] pki::SignError),
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    #[error(transparent)]
    Identity(#[from] PeerError),
    #[error(transparent)]
    Replace(#[from] ReplaceError),
    #[error("failed to write the renewed certificate: {0}")]
    Write(#[from] io::Error),
}

/// Why this node could not apply a trust bundle.
#[derive(Debug, thiserror::Error)]
enum TrustError {
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    #[error("failed to write ca.pem: {0}")]
    Write(#[from] io::Error),
}

/// This node's credentials as a member of the cluster, in memory and on disk.
#[derive(Clone, Debug)]
pub struct NodeCredentials {
    id: NodeId,
    /// The node's name, which servers log.
    name: String,
    live: LiveCredentials,
    data_dir: DataDir,
    /// Set while the certificate's CA is being rotated: the time within which to request a new certificate.
    rotation: Arc<watch::Sender<Option<Duration>>>,
    /// The trust bundle that the servers sent last.
    pending_trust: Arc<watch::Sender<Option<TrustBundle>>>,
    /// Set if no server was reachable to try the token, which may still renew an expired certificate.
    untried_token: Option<Arc<JoinConfig>>,
}

/// Certificate authorities (DER). The first one signs new certificates.
#[derive(Clone, Debug)]
pub struct TrustBundle {
    pub roots_der: Vec<Vec<u8>>,
    /// If this node's certificate was not signed by the first CA, the time within which to request a new one.
    pub renew_within: Duration,
}

pub fn enroll<'a>(
    config: &'a JoinConfig,
    data: &'a DataDir,
    id: NodeId,
) -> BoxFuture<'a, Result<NodeCredentials, EnrollError>> {
    Box::pin(async move {
        if !data.has_certificate() {
            data.write_certificate(&join(config, id, None).await?.1)?;
        }
        let mut credentials = NodeCredentials::open(config, data, id)?;
        let own = credentials.live.current();
        let must_join = if has_expired(&own)? {
            !credentials.try_renew_expired(config).await && (config.token.is_some() || !config.secrets.is_empty())
        } else {
            is_cluster_replaced(config, &own).await
        };
        if !must_join {
            return Ok(credentials);
        }
        tracing::warn!("the servers do not accept this node's certificate; rejoining under the same node id");
        match join(config, id, Some(Former { credentials: &own, has_tasks: data.has_tasks() })).await {
            Ok((_, files)) => data.write_certificate(&files)?,
            // Configurations often still have a token that was used long ago.
            Err(error) if has_expired(&own)? => {
                if matches!(error, EnrollError::NoServer { .. }) {
                    credentials.untried_token = Some(Arc::new(config.clone()));
                }
                let error = usertext::one_line(&error);
                tracing::warn!(error, "failed to rejoin with the token; will keep trying to renew the certificate");
                return Ok(credentials);
            }
            Err(error) => return Err(error),
        }
        NodeCredentials::open(config, data, id)
    })
}

impl NodeCredentials {
    fn open(config: &JoinConfig, data: &DataDir, id: NodeId) -> Result<Self, EnrollError> {
        let credentials = load(data)?;
        check_identity(&credentials, id)?;
        let live = LiveCredentials::new(credentials)?;
        let name = config.name.clone();
        let rotation = Arc::default();
        let pending_trust = Arc::default();
        Ok(Self { id, name, live, data_dir: data.clone(), rotation, pending_trust, untried_token: None })
    }

    fn former<'a>(&self, credentials: &'a Credentials) -> Former<'a> {
        Former { credentials, has_tasks: self.data_dir.has_tasks() }
    }

    /// Asks each configured server once to renew the expired certificate. [`NodeCredentials::keep_valid`] keeps
    /// retrying.
    async fn try_renew_expired(&self, config: &JoinConfig) -> bool {
        let servers = ServerDiscovery::new(config.servers.clone()).resolve(DISCOVERY_TIMEOUT).await;
        let outcome = self.renew(&servers).await;
        match &outcome {
            Ok(server) => tracing::warn!(%server, "renewed this node's expired certificate"),
            Err(error) => tracing::warn!(%error, "failed to renew this node's expired certificate; will retry"),
        }
        outcome.is_ok()
    }

    /// The CAs that this node trusts in PEM, the signing one first.
    pub fn ca_pem(&self) -> String {
        self.live.current().ca_pem()
    }

    /// Opens a channel to a server. Fails if this node's certificate has expired: servers would
    /// reject the connection without a clear reason.
    pub fn channel(&self, server: SocketAddr) -> Result<Channel, EnrollError> {
        self.patient_channel(server, pki::Patience::default())
    }

    /// Like [`NodeCredentials::channel`], but the server may be silent for longer.
    pub fn patient_channel(&self, server: SocketAddr, patience: pki::Patience) -> Result<Channel, EnrollError> {
        if has_expired(&self.live.current())? {
            Err(EnrollError::Expired)
        } else {
            Ok(pki::patient_channel(server, SERVER_NAME, self.live.mtls()?.client, patience)?)
        }
    }

    /// The certificate that this node currently presents to servers (DER).
    pub fn certificate(&self) -> Vec<u8> {
        self.live.current().leaf.to_vec()
    }

    /// Trusts exactly these CAs from now on, also after a restart.
    /// [`NodeCredentials::keep_valid`] applies the change and retries until it succeeds.
    pub fn trust(&self, authorities: TrustBundle) {
        self.pending_trust.send_replace(Some(authorities));
    }

    /// Applies the latest trust bundle, retrying until that succeeds.
    async fn follow_trust_bundle(&self) {
        let mut pending_trust = self.pending_trust.subscribe();
        loop {
            let authorities = pending_trust.borrow_and_update().clone();
            let followed = match authorities {
                Some(authorities) => self.apply_trust_bundle(authorities).await,
                None => Ok(()),
            };
            let pause = match followed {
                Err(error) => {
                    tracing::error!(%error, "failed to apply the new trust bundle; will retry");
                    TRUST_RETRY
                }
                Ok(()) => Duration::MAX,
            };
            let _ = tokio::time::timeout(pause, pending_trust.changed()).await;
        }
    }

    async fn apply_trust_bundle(&self, TrustBundle { roots_der, renew_within }: TrustBundle) -> Result<(), TrustError> {
        self.live.trust(roots_der)?;
        let trusted = self.live.current();
        let data = self.data_dir.clone();
        let ca = trusted.ca_pem();
        let written = tokio::task::spawn_blocking(move || data.write_ca_bundle(&ca)).await;
        written.map_err(io::Error::other)??;
        self.rotation.send_replace((!trusted.is_issued_by_active_ca()).then_some(renew_within));
        Ok(())
    }

    /// Changes whenever the servers have to be sent [`NodeCredentials::trust_message`] again.
    pub fn trust_changes(&self) -> watch::Receiver<Option<Duration>> {
        self.rotation.subscribe()
    }

    pub fn trust_message(&self) -> AgentMessage {
        let credentials = self.live.current();
        let authorities = credentials.ca_digests();
        let is_renewed = credentials.is_issued_by_active_ca();
        AgentMessage::Trusted { authorities, is_renewed }
    }

    /// Keeps the credentials valid: renews the certificate at half of its lifetime and when its CA is rotated. Runs
    /// forever.
    pub async fn keep_valid(self, status: watch::Receiver<SessionStatus>, jitter: Jitter) {
        tokio::join!(self.follow_trust_bundle(), self.renew_forever(status, jitter));
    }

    async fn renew_forever(&self, status: watch::Receiver<SessionStatus>, mut jitter: Jitter) {
        loop {
            let leaf = self.live.current().leaf.clone();
            tokio::select! {
                () = pki::wait_until_due(&leaf, jitter.fraction()) => {}
                () = self.wait_for_ca_rotation(jitter.fraction()) => {}
            }
            let servers = candidates(&status.borrow());
            match self.renew(&servers).await {
                Ok(server) => tracing::info!(%server, "renewed this node's certificate"),
                Err(error) => {
                    tracing::warn!(%error, "failed to renew this node's certificate; will retry");
                    tokio::time::sleep(pki::retry_renewal_in(&leaf, SystemTime::now())).await;
                }
            }
        }
    }

    /// Asks one server after the other for a new certificate until one signs it.
    async fn renew(&self, servers: &[SocketAddr]) -> Result<SocketAddr, RenewError> {
        let before = self.live.current();
        let has_expired = has_expired(&before)?;
        let own = if has_expired { KeyAndRequest::for_existing_key(&before)? } else { KeyAndRequest::generate()? };
        let mut last = RenewError::NoServer;
        for server in servers {
            let response = if has_expired {
                self.request_renewal_expired(*server, &before, &own.request_pem).await
            } else {
                self.request_renewal(*server, &own.request_pem).await
            };
            match response {
                Ok(certificate) => {
                    self.install(certificate, own.key_pem).await?;
                    return Ok(*server);
                }
                Err(error) => last = RenewError::Server { server: *server, error: Box::new(error) },
            }
        }
        if has_expired
            && let Some(config) = &self.untried_token
            && let Ok((server, files)) = join(config, self.id, Some(self.former(&before))).await
        {
            self.install(files.certificate, files.key).await?;
            return Ok(server);
        }
        Err(last)
    }

    async fn request_renewal(&self, server: SocketAddr, request_pem: &str) -> Result<String, CallError> {
        let channel = self.channel(server)?;
        let mut request = tonic::Request::new(pb::RenewRequest { csr_pem: request_pem.to_owned() });
        request.set_timeout(CALL_TIMEOUT);
        let call = pb::agents_client::AgentsClient::new(channel).renew(request).await;
        Ok(call.map_err(RpcError)?.into_inner().certificate_pem)
    }

    /// Requests a new certificate without presenting one. The request proves that this node has the key of its old one,
    /// and the server has to prove that its certificate is from a CA that this node trusts.
    async fn request_renewal_expired(
        &self,
        server: SocketAddr,
        own: &Credentials,
        request_pem: &str,
    ) -> Result<String, CallError> {
        let tls = own.anonymous_config().map_err(EnrollError::from)?;
        let channel = pki::channel(server, SERVER_NAME, tls).map_err(EnrollError::from)?;
        let request = join_request(String::new(), request_pem.to_owned(), &self.name, self.id, Some(self.former(own)));
        let call = pb::join_client::JoinClient::new(channel).join(request).await;
        Ok(call.map_err(RpcError)?.into_inner().certificate_pem)
    }

    /// Starts using the certificate, which also validates it, and then writes it to disk.
    async fn install(&self, certificate: String, key: String) -> Result<(), RenewError> {
        let before = self.live.current();
        self.live.replace(Credentials::from_pem(&before.ca_pem(), &certificate, &key)?)?;
        let data = self.data_dir.clone();
        let written = tokio::task::spawn_blocking(move || data.renew_certificate(&certificate, &key)).await;
        if let Err(error) = written.map_err(io::Error::other).flatten() {
            // A certificate that is not on disk would be missing after a restart, so keep the old
            // one until the next attempt.
            let _ = self.live.restore(&before);
            return Err(error.into());
        }
        let is_of_newest = self.live.current().is_issued_by_active_ca();
        self.rotation.send_if_modified(|rotation| is_of_newest && rotation.take().is_some());
        Ok(())
    }

    /// Waits until the CA is rotated, and then for a random part of the allowed time: all nodes are notified at once
    /// and should not renew at once.
    async fn wait_for_ca_rotation(&self, jitter: f64) {
        let mut rotation = self.rotation.subscribe();
        let within = rotation.wait_for(Option::is_some).await.ok().and_then(|within| *within);
        tokio::time::sleep(within.unwrap_or_default().mul_f64(jitter)).await;
    }
}

/// The servers to ask, starting with the one that holds the session.
fn candidates(status: &SessionStatus) -> Vec<SocketAddr> {
    let others = status.servers.iter().copied().filter(|server| Some(*server) != status.connected_to);
    status.connected_to.into_iter().chain(others).collect()
}

fn load(data: &DataDir) -> Result<Credentials, EnrollError> {
    let files = data.read_certificate()?;
    Ok(Credentials::from_pem(&files.ca, &files.certificate, &files.key)?)
}

fn has_expired(credentials: &Credentials) -> Result<bool, PeerError> {
    Ok(!pki::is_valid_at(&credentials.leaf, SystemTime::now())?)
}

fn check_identity(credentials: &Credentials, expected: NodeId) -> Result<(), EnrollError> {
    match credentials.identity()? {
        (Role::Agent, found) if found == expected.to_string() => Ok(()),
        (role, found) => Err(EnrollError::OtherNode { found: format!("{} {found}", role.as_str()), expected }),
    }
}
