//! Enrols a node in a cluster. The agent checks the server's CA against the digest in the token,
//! sends a Join with a certificate request, and stores the certificate on disk.
//!
//! Later starts use the stored certificate. A running agent has it renewed at half of its lifetime. If it expired
//! because the node or the servers were away, the servers take the node back by the certificate's key.

use crate::cluster::discovery::ServerDiscovery;
use crate::cluster::session::SessionStatus;
use crate::config::AgentConfig;
use crate::node::data_dir::{CertificateFiles, DataDir};
use crate::util::random::Jitter;
use futures::future::join_all;
use model::{NodeId, Role};
use pki::{
    Credentials, CredentialsError, FirstContactError, KeyAndRequest, LiveCredentials, PeerError, ReplaceError,
    SERVER_NAME, Token, TokenError,
};
use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Code;
use tonic::transport::Channel;
use wire::pb;
use wire::session::AgentMessage;

/// How long to retry joining: the servers may still be starting or electing a leader.
const JOIN_DEADLINE: Duration = Duration::from_secs(60);
const JOIN_RETRY: Duration = Duration::from_millis(500);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a server may take to let a node in. It may have to wait for the next leader after it has used up the token, which
/// servers of earlier releases do not take again if their answer comes too late.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait for the servers' addresses.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval for retrying to store the trusted authorities, for example while the disk is full.
const TRUST_RETRY: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub enum EnrollError {
    #[error("token: it cannot be used")]
    Token(#[from] TokenError),
    #[error("token: it is a token for a {}; make one with `meshctl token create --role agent`", role.as_str())]
    WrongRole { role: Role },
    #[error("the join was refused by {server}: {reason}")]
    Refused { server: SocketAddr, reason: String },
    #[error(transparent)]
    FirstContact(FirstContactError),
    #[error("no server let this node join within {} s: {last}; check `servers` and that a leader is elected", JOIN_DEADLINE.as_secs())]
    NoServer { last: String },
    #[error(
        "this node's certificate ran out, and no server has given it a new one yet; it keeps asking, and tasks and data \
         path go on meanwhile. If the log says that the servers refuse, make a token there with \
         `meshctl token create -role agent` and start the agent with `-token`"
    )]
    Expired,
    #[error(
        "the certificate is of {found}, this node is {wanted}; run `meshctl agent purge`, move the data directory away and \
         join with a fresh token"
    )]
    OtherNode { found: String, wanted: NodeId },
    #[error(transparent)]
    Address(#[from] pki::InvalidServerName),
    #[error("key and request cannot be made")]
    Request(#[from] pki::SignError),
    #[error("the certificate cannot be used")]
    Credentials(#[from] CredentialsError),
    #[error("the certificate cannot be used")]
    Identity(#[from] PeerError),
    #[error("the certificate files in the data directory cannot be read or written")]
    Files(#[from] io::Error),
}

/// Why an attempt to join through one server failed.
enum JoinFailure {
    /// A retry, or another server, may succeed.
    Transient(String),
    /// The server belongs to another cluster than the token; other servers may belong to the right one.
    OtherCluster(FirstContactError),
    Fatal(EnrollError),
}

/// Why a certificate was not renewed this time.
#[derive(Debug, thiserror::Error)]
enum RenewError {
    #[error("{0}")]
    Server(String),
    #[error(transparent)]
    Request(#[from] pki::SignError),
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    #[error(transparent)]
    Identity(#[from] PeerError),
    #[error(transparent)]
    Replace(#[from] ReplaceError),
    #[error("the renewed certificate is in use, but could not be written: {0}")]
    Write(#[from] io::Error),
}

/// Why this node could not adopt the authorities that a server named.
#[derive(Debug, thiserror::Error)]
pub enum TrustError {
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    #[error("they are trusted, but could not be written: {0}")]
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
    /// Set while the certificate's authority is being replaced: the time within which to request a new certificate.
    rotation: Arc<watch::Sender<Option<Duration>>>,
    /// The authorities to trust, as last named by the servers.
    pending_trust: Arc<watch::Sender<Option<TrustBundle>>>,
    /// Has a token that no server has answered yet, which may bring an expired node back.
    untried_token: Option<Arc<AgentConfig>>,
}

/// Certificate authorities (DER). The first one signs new certificates.
#[derive(Clone, Debug)]
pub struct TrustBundle {
    pub roots_der: Vec<Vec<u8>>,
    /// If this node's certificate was not signed by the first authority, the time within which to request a new one.
    pub renew_within: Duration,
}

pub async fn enroll(config: &AgentConfig, data: &DataDir, id: NodeId) -> Result<NodeCredentials, EnrollError> {
    if !data.has_certificate() {
        data.write_certificate(&join(config, id, None).await?.1)?;
    }
    let mut credentials = NodeCredentials::open(config, data, id)?;
    let own = credentials.live.current();
    let must_join = match has_expired(&own)? {
        true => !credentials.try_renew_expired(config).await && config.token.is_some(),
        false => is_cluster_replaced(config, &own).await,
    };
    if !must_join {
        return Ok(credentials);
    }
    tracing::warn!(
        "the servers do not accept this node's certificate; it joins them with the token, as the node that it is"
    );
    match join(config, id, Some(&own)).await {
        Ok((_, files)) => data.write_certificate(&files)?,
        // Files with a token that was used long ago are often left behind.
        Err(error) if has_expired(&own)? => {
            if matches!(error, EnrollError::NoServer { .. }) {
                credentials.untried_token = Some(Arc::new(config.clone()));
            }
            let error = bpf_loader::one_line(&error);
            tracing::warn!(error, "the token did not help; the node goes on asking");
            return Ok(credentials);
        }
        Err(error) => return Err(error),
    }
    NodeCredentials::open(config, data, id)
}

impl NodeCredentials {
    fn open(config: &AgentConfig, data: &DataDir, id: NodeId) -> Result<Self, EnrollError> {
        let credentials = load(data)?;
        check_identity(&credentials, id)?;
        let (live, name) = (LiveCredentials::new(credentials)?, config.name.clone());
        let (rotation, pending_trust) = (Arc::default(), Arc::default());
        Ok(Self { id, name, live, data_dir: data.clone(), rotation, pending_trust, untried_token: None })
    }

    /// Asks each of the configured servers once to take this node back. [`NodeCredentials::keep_valid`] goes on asking.
    async fn try_renew_expired(&self, config: &AgentConfig) -> bool {
        let servers = ServerDiscovery::new(config.servers.clone()).resolve(DISCOVERY_TIMEOUT).await;
        let outcome = self.renew(&servers).await;
        match &outcome {
            Ok(server) => tracing::warn!(%server, "this node's certificate had run out; the servers know its key"),
            Err(error) => tracing::warn!(%error, "this node's certificate ran out, and it has no new one yet"),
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
        match has_expired(&self.live.current())? {
            true => Err(EnrollError::Expired),
            false => Ok(pki::channel(server, SERVER_NAME, self.live.mtls()?.client)?),
        }
    }

    /// The certificate that this node currently presents to servers (DER).
    pub fn certificate(&self) -> Vec<u8> {
        self.live.current().leaf.to_vec()
    }

    /// Trusts exactly these authorities from now on, also after a restart.
    /// [`NodeCredentials::keep_valid`] applies the change and retries until it succeeds.
    pub fn trust(&self, authorities: TrustBundle) {
        self.pending_trust.send_replace(Some(authorities));
    }

    /// Applies the authorities that were named last, retrying until that succeeds.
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
                    tracing::error!(%error, "this node does not follow a change of certificate authorities yet; trying again");
                    TRUST_RETRY
                }
                Ok(()) => Duration::MAX,
            };
            let _ = tokio::time::timeout(pause, pending_trust.changed()).await;
        }
    }

    async fn apply_trust_bundle(&self, TrustBundle { roots_der, renew_within }: TrustBundle) -> Result<(), TrustError> {
        self.live.trust(roots_der)?;
        let (trusted, data) = (self.live.current(), self.data_dir.clone());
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
        let (authorities, is_renewed) = (credentials.ca_digests(), credentials.is_issued_by_active_ca());
        AgentMessage::Trusted { authorities, is_renewed }
    }

    /// Keeps the credentials valid: renews the certificate at half of its lifetime and when its
    /// authority is replaced. Runs forever.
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
                Ok(server) => tracing::info!(%server, "this node's certificate was renewed"),
                Err(error) => {
                    tracing::warn!(%error, "this node's certificate is not renewed yet");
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
        let mut last = "no server is known".to_owned();
        for server in servers {
            let response = match has_expired {
                true => self.request_renewal_expired(*server, &before, &own.request_pem).await,
                false => self.request_renewal(*server, &own.request_pem).await,
            };
            match response {
                Ok(certificate) => {
                    self.install(certificate, own.key_pem).await?;
                    return Ok(*server);
                }
                Err(reason) => last = format!("{server}: {reason}"),
            }
        }
        if has_expired
            && let Some(config) = &self.untried_token
            && let Ok((server, files)) = join(config, self.id, Some(&before)).await
        {
            self.install(files.certificate, files.key).await?;
            return Ok(server);
        }
        Err(RenewError::Server(last))
    }

    async fn request_renewal(&self, server: SocketAddr, request_pem: &str) -> Result<String, String> {
        let channel = self.channel(server).map_err(|error| error.to_string())?;
        let mut request = tonic::Request::new(pb::RenewRequest { csr_pem: request_pem.to_owned() });
        request.set_timeout(CALL_TIMEOUT);
        let call = pb::agents_client::AgentsClient::new(channel).renew(request).await;
        call.map(|reply| reply.into_inner().certificate_pem).map_err(|status| status.message().to_owned())
    }

    /// Asks for a new certificate without showing one. The request proves that this node has the key of its old one, and
    /// the server has to prove that it is of an authority that this node trusts.
    async fn request_renewal_expired(
        &self,
        server: SocketAddr,
        own: &Credentials,
        request_pem: &str,
    ) -> Result<String, String> {
        let tls = own.anonymous_config().map_err(|error| error.to_string())?;
        let channel = pki::channel(server, SERVER_NAME, tls).map_err(|error| error.to_string())?;
        let request = join_request(String::new(), request_pem.to_owned(), &self.name, self.id, Some(own));
        let call = pb::join_client::JoinClient::new(channel).join(request).await;
        call.map(|reply| reply.into_inner().certificate_pem).map_err(|status| status.message().to_owned())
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

    /// Waits until the authority is replaced, and then for a random part of the allowed time: all
    /// nodes are told at once and should not renew at once.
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

/// Whether the servers belong to a new cluster that replaced a lost one. This is so if the token
/// names an authority that the servers have and this node does not know. The token alone proves
/// nothing, because nodes may be started with an old one.
async fn is_cluster_replaced(config: &AgentConfig, credentials: &Credentials) -> bool {
    let token = config.token.as_deref().and_then(|text| Token::parse(text).ok());
    let Some(token) = token.filter(|token| !credentials.ca_digests().contains(&token.ca_digest)) else { return false };
    let servers = ServerDiscovery::new(config.servers.clone()).resolve(DISCOVERY_TIMEOUT).await;
    let found = servers.into_iter().map(|server| pki::fetch_ca(server, token.ca_digest));
    let has_moved = join_all(found).await.iter().any(Result::is_ok);
    if !has_moved {
        tracing::warn!(
            "the token is of another authority than this node, and no server in `servers` answers for it: it is not used"
        );
    }
    has_moved
}

fn has_expired(credentials: &Credentials) -> Result<bool, PeerError> {
    Ok(!pki::is_valid_at(&credentials.leaf, SystemTime::now())?)
}

fn check_identity(credentials: &Credentials, wanted: NodeId) -> Result<(), EnrollError> {
    match credentials.identity()? {
        (Role::Agent, found) if found == wanted.to_string() => Ok(()),
        (role, found) => Err(EnrollError::OtherNode { found: format!("{} {found}", role.as_str()), wanted }),
    }
}

/// Joins the cluster with the configured token, and names the server that let the node in. `former` are the node's
/// previous credentials, if it had any.
async fn join(
    config: &AgentConfig,
    id: NodeId,
    former: Option<&Credentials>,
) -> Result<(SocketAddr, CertificateFiles), EnrollError> {
    let text = config.token.as_deref().unwrap_or_default();
    let token = Token::parse(text)?;
    if token.role != Role::Agent {
        return Err(EnrollError::WrongRole { role: token.role });
    }
    // The same for all attempts: one may have used up the token without an answer. It is good for nobody else then.
    let own = former.map_or_else(KeyAndRequest::generate, KeyAndRequest::for_existing_key)?;
    let deadline = Instant::now() + JOIN_DEADLINE;
    let (mut attempt, mut discovery) = (0, ServerDiscovery::new(config.servers.clone()));
    let mut foreign = BTreeSet::new();
    loop {
        let servers = discovery.resolve(DISCOVERY_TIMEOUT).await;
        let server = servers.get(attempt % servers.len().max(1)).copied();
        attempt += 1;
        let tried = match server {
            Some(server) => join_at(server, &token, &own, config, id, former).await.map(|files| (server, files)),
            None => Err(JoinFailure::Transient("none of the servers' names has an address".to_owned())),
        };
        let reason = match tried {
            Ok(joined) => return Ok(joined),
            Err(JoinFailure::Fatal(error)) => return Err(error),
            Err(JoinFailure::OtherCluster(error)) => {
                foreign.extend(server);
                if servers.iter().all(|server| foreign.contains(server)) {
                    return Err(EnrollError::FirstContact(error));
                }
                error.to_string()
            }
            Err(JoinFailure::Transient(reason)) => reason,
        };
        if Instant::now() > deadline {
            return Err(EnrollError::NoServer { last: reason });
        }
        tracing::info!(server = server.map(tracing::field::display), reason, "cannot join yet");
        tokio::time::sleep(JOIN_RETRY).await;
    }
}

async fn join_at(
    server: SocketAddr,
    token: &Token,
    own: &KeyAndRequest,
    config: &AgentConfig,
    id: NodeId,
    former: Option<&Credentials>,
) -> Result<CertificateFiles, JoinFailure> {
    let ca = pki::fetch_ca(server, token.ca_digest).await.map_err(classify_contact_error)?;
    let tls = pki::anonymous_client_config(&ca).map_err(|error| JoinFailure::Fatal(error.into()))?;
    let channel = pki::channel(server, SERVER_NAME, tls).map_err(|error| JoinFailure::Transient(error.to_string()))?;
    let request = join_request(token.reveal(), own.request_pem.clone(), &config.name, id, former);
    let call = pb::join_client::JoinClient::new(channel).join(request).await;
    let reply = call.map_err(|status| classify_status(server, &status))?.into_inner();
    Ok(CertificateFiles { ca: reply.ca_pem, certificate: reply.certificate_pem, key: own.key_pem.clone() })
}

fn join_request(
    token: String,
    csr_pem: String,
    name: &str,
    id: NodeId,
    former: Option<&Credentials>,
) -> tonic::Request<pb::JoinRequest> {
    let mut request = tonic::Request::new(pb::JoinRequest {
        token,
        csr_pem,
        name: name.to_owned(),
        role: pb::Role::from(Role::Agent).into(),
        rpc_address: None,
        node_id: Some(id.to_string()),
        feature_level: model::FEATURE_LEVEL,
        former_certificate_pem: former.map(|former| pki::certificate_pem(&former.leaf)),
    });
    request.set_timeout(JOIN_TIMEOUT);
    request
}

fn classify_contact_error(error: FirstContactError) -> JoinFailure {
    match error {
        FirstContactError::UnknownCa { .. } => JoinFailure::OtherCluster(error),
        // An overloaded server aborts handshakes.
        transient => JoinFailure::Transient(transient.to_string()),
    }
}

/// Tells temporary refusals from final ones by the status code.
fn classify_status(server: SocketAddr, status: &tonic::Status) -> JoinFailure {
    let reason = status.message().to_owned();
    match status.code() {
        Code::PermissionDenied | Code::Unauthenticated | Code::InvalidArgument | Code::AlreadyExists => {
            JoinFailure::Fatal(EnrollError::Refused { server, reason })
        }
        code => JoinFailure::Transient(format!("{server}: {code:?} {reason}")),
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// The enrolment of a node whose cluster has no servers.
    pub async fn credentials(dir: &std::path::Path) -> NodeCredentials {
        let data = DataDir::open(dir).unwrap();
        let (ca, key) = (pki::CertificateAuthority::create().unwrap(), KeyAndRequest::generate().unwrap());
        let id = NodeId::from_random(1);
        let certificate = ca.sign(&key.request_pem, pki::Subject::Agent(id), Duration::from_secs(60)).unwrap();
        data.write_certificate(&CertificateFiles { ca: ca.certificate_pem(), certificate, key: key.key_pem.clone() })
            .unwrap();
        enroll(&AgentConfig::for_address([127, 0, 0, 1].into()), &data, id).await.unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn writing_the_trust_bundle_is_retried() {
        let dir = tempfile::tempdir().unwrap();
        let own = credentials(dir.path()).await;
        let file = dir.path().join("ca.pem");
        let before = std::fs::read_to_string(&file).unwrap();
        std::fs::remove_file(&file).unwrap();
        std::fs::create_dir(&file).unwrap();
        let roots_der = own.live.current().roots.iter().map(|root| root.to_vec()).collect();
        own.trust(TrustBundle { roots_der, renew_within: Duration::ZERO });
        let mut changes = own.trust_changes();
        let following = own.follow_trust_bundle();
        tokio::pin!(following);
        let early = tokio::time::timeout(TRUST_RETRY / 2, &mut following).await;
        assert!(early.is_err() && !changes.has_changed().unwrap(), "the servers would count on it");
        std::fs::remove_dir(&file).unwrap();
        tokio::select! {
            () = &mut following => {}
            changed = changes.changed() => changed.unwrap(),
        }
        assert_eq!(std::fs::read_to_string(&file).unwrap(), before);
    }

    async fn refusal(token: &str) -> EnrollError {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(&dir.path().join("data")).unwrap();
        let mut config = AgentConfig::for_address([127, 0, 0, 1].into());
        config.servers = vec!["127.0.0.1:1".to_owned()];
        config.token = Some(token.to_owned());
        let Err(refused) = enroll(&config, &data, NodeId::from_random(1)).await else { panic!("joined with {token}") };
        assert!(!data.has_certificate());
        refused
    }

    #[tokio::test]
    async fn a_node_with_an_expired_certificate_starts_and_reports_what_to_do() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(&dir.path().join("data")).unwrap();
        let (ca, key) = (pki::CertificateAuthority::create().unwrap(), KeyAndRequest::generate().unwrap());
        let id = NodeId::from_random(1);
        let subject = pki::Subject::Agent(id);
        let settle = |validity| {
            let certificate = ca.sign(&key.request_pem, subject, validity).unwrap();
            let files = CertificateFiles { ca: ca.certificate_pem(), certificate, key: key.key_pem.clone() };
            data.write_certificate(&files).unwrap();
        };
        let config = AgentConfig::for_address([127, 0, 0, 1].into());
        settle(Duration::from_secs(60));
        let credentials = enroll(&config, &data, id).await.unwrap();
        assert!(credentials.channel(([127, 0, 0, 1], 1).into()).is_ok());
        settle(Duration::ZERO);
        tokio::time::sleep(Duration::from_millis(1100)).await;
        for token in [None, Some("of no use".to_owned())] {
            let config = AgentConfig { token, ..config.clone() };
            let refused = enroll(&config, &data, id).await.unwrap().channel(([127, 0, 0, 1], 1).into()).unwrap_err();
            assert!(matches!(refused, EnrollError::Expired), "{refused}");
            assert!(refused.to_string().contains("meshctl token create -role agent"));
        }
    }

    /// A server of another cluster that only performs the TLS handshake.
    pub async fn foreign_server() -> (SocketAddr, pki::CertificateAuthority) {
        let (ca, key) = (pki::CertificateAuthority::create().unwrap(), KeyAndRequest::generate().unwrap());
        let subject = pki::Subject::Server(model::ServerId(1));
        let certificate = ca.sign(&key.request_pem, subject, Duration::from_secs(60)).unwrap();
        let own = Credentials::from_pem(&ca.certificate_pem(), &certificate, &key.key_pem).unwrap();
        let tls = tokio_rustls::TlsAcceptor::from(own.server_config().unwrap());
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((tcp, _)) = listener.accept().await {
                let _ = tls.accept(tcp).await;
            }
        });
        (address, ca)
    }

    #[tokio::test]
    async fn a_node_moves_to_the_cluster_of_its_token_if_the_servers_are_there() {
        let dir = tempfile::tempdir().unwrap();
        let own = credentials(dir.path()).await.live.current();
        let (server, ca) = foreign_server().await;
        let moves = async |digest: [u8; 32]| {
            let mut config = AgentConfig::for_address([127, 0, 0, 1].into());
            config.servers = vec![server.to_string()];
            config.token = Some(Token::create(digest, Role::Agent).unwrap().reveal());
            is_cluster_replaced(&config, &own).await
        };
        assert!(moves(pki::sha256(ca.certificate_der())).await);
        assert!(!moves(own.ca_digests()[0]).await, "it joined with that one");
        assert!(!moves([7; 32]).await, "the token is of long ago");
    }

    #[test]
    fn the_server_of_the_session_is_asked_first() {
        let [a, b, c] = [1, 2, 3].map(|number: u8| SocketAddr::from(([10, 0, 0, number], 4647)));
        let status = |connected_to| SessionStatus { connected_to, servers: vec![a, b, c], last_error: None };
        assert_eq!(candidates(&status(Some(b))), [b, a, c]);
        assert_eq!(candidates(&status(None)), [a, b, c]);
    }

    #[test]
    fn a_closed_connection_or_foreign_server_does_not_abort_the_join() {
        let address = SocketAddr::from(([10, 0, 0, 1], 4647));
        let hung_up = FirstContactError::Handshake { address, source: io::ErrorKind::UnexpectedEof.into() };
        assert!(matches!(classify_contact_error(hung_up), JoinFailure::Transient(_)));
        assert!(matches!(
            classify_contact_error(FirstContactError::UnknownCa { address }),
            JoinFailure::OtherCluster(_)
        ));
    }

    #[tokio::test]
    async fn bad_tokens_are_refused_before_any_contact() {
        assert!(matches!(refusal("secret").await, EnrollError::Token(_)));
        let server = Token::create([1; 32], Role::Server).unwrap().reveal();
        let refused = refusal(&server).await;
        assert!(matches!(refused, EnrollError::WrongRole { role: Role::Server }), "{refused}");
        assert!(refused.to_string().contains("--role agent"));
    }
}
