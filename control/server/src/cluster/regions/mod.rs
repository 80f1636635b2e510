//! Links to other clusters, which are this one's other regions.
//!
//! ```text
//! region join ─► a server of eu ── Link(token) ──► a server of us     both write the link down, each signs for the other
//!                every server   ── Greet ────────► any server         and the other way: what has changed
//!                any server     ── Api ──────────► any server         HTTP for the other region
//! ```
//!
//! Each side presents a certificate of the other's authority that is good for these calls alone, and for nothing once
//! the link is removed. Every hello says where the sender's servers are and which authorities it has, so clusters need
//! no gossip between them.

mod hello;
mod link;

use super::join::{JoinError, JoinGate};
use crate::auth::Pki;
use crate::auth::ca::CaError;
use crate::clock;
use crate::config::ServerConfig;
use crate::raft::{ProposeError, ReadUnavailable, Replica};
use crate::state::watch::Topic;
use crate::util::ErrorChain;
use axum::http::StatusCode;
use http_util::HttpError;
use model::{Index, LinkId, RegionLink, Table, Timestamp};
use parking_lot::{Mutex, MutexGuard};
use pki::{ConnectionPool, Credentials, SERVER_NAME};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::DuplexStream;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};
use wire::pb::regions_client::RegionsClient;

/// Time limit for one server of another region to accept a call. A connection alone may take 3 s.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(4);
/// Time limit for any of them, after which the region is reported unreachable.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of changes that one region announces to a server within [`CHANGES_WINDOW`]. Each one is a write to
/// the replicated log. Replacing an authority takes a few.
const CHANGES_MAX: u32 = 100;
const CHANGES_WINDOW: Duration = Duration::from_secs(60);
/// Number of chunks queued for sending. Beyond that, the stream's flow control applies.
const CHUNKS_MAX: usize = 4;
/// Longest reason for a failed call that is kept and shown.
const REASON_CHARS_MAX: usize = 500;
/// The error for a region that calls after its link was removed. The caller compares the text, so it must never change.
pub const ENDED: &str = "the region there has ended the link; remove it here too, with `meshctl region leave`";
/// What private keys of links are sealed for.
const KEY_PURPOSE: &[u8] = b"meshctl region key 1";

#[derive(Debug, thiserror::Error)]
pub enum RegionError {
    #[error("region: `{0}` is not linked; see `meshctl region list`")]
    NotLinked(String),
    #[error("region `{region}` is unreachable{since}: {reason}")]
    Unreachable { region: String, since: String, reason: String },
    #[error(
        "this cluster's region is the default `global`, which clients use for whichever region they call; set \
         `region` in the configuration of every server, restart them, and try again"
    )]
    Unnamed,
    #[error("both clusters call their region `{0}`; rename one of them in the configuration of its servers")]
    SameName(String),
    #[error("the token was made in this cluster; join with it from a server of the other region")]
    Itself,
    #[error("the other region rejected the request: {0}")]
    Refused(String),
    #[error("{0}")]
    Invalid(String),
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Read(#[from] ReadUnavailable),
    #[error("{}", ErrorChain(.0))]
    Credentials(LinkCredentialsError),
}

/// Why this cluster's own key or certificate for a link is unusable.
#[derive(Debug, thiserror::Error)]
pub enum LinkCredentialsError {
    #[error("the other region has not signed a certificate for this one yet; it will on its next contact")]
    NotSigned,
    #[error("the link's private key is corrupt; remove the link and join again")]
    CorruptKey,
    #[error(transparent)]
    Ca(#[from] CaError),
    #[error(transparent)]
    Seal(#[from] pki::SealError),
    #[error(transparent)]
    Key(#[from] pki::SignError),
    #[error(transparent)]
    Tls(#[from] pki::CredentialsError),
    #[error(transparent)]
    Channel(#[from] pki::InvalidServerName),
}

/// This cluster's links to other regions, and this server's connections to them.
pub struct Regions {
    replica: Arc<Replica>,
    pki: Arc<Pki>,
    join_gate: Arc<JoinGate>,
    /// This cluster's own region.
    region: String,
    datacenter: String,
    contacts: Mutex<BTreeMap<LinkId, Contact>>,
    /// By server, link and the state of the link, which has the credentials.
    connections: ConnectionPool<(SocketAddr, LinkId, Index), Channel>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contact {
    /// The server that responded last.
    pub server: Option<SocketAddr>,
    /// Since when none responds, and why.
    pub unreachable: Option<(Timestamp, String)>,
    /// The region's datacenters, from its last hello.
    pub datacenters: BTreeSet<String>,
    /// Since when its changes are counted, and how many it has announced.
    changes: (Option<Instant>, u32),
}

impl Regions {
    pub(crate) fn new(replica: Arc<Replica>, pki: Arc<Pki>, join_gate: Arc<JoinGate>, config: &ServerConfig) -> Self {
        let (region, datacenter) = (config.region.clone(), config.datacenter.clone());
        Self {
            replica,
            pki,
            join_gate,
            region,
            datacenter,
            contacts: Mutex::default(),
            connections: ConnectionPool::default(),
        }
    }

    pub fn contact(&self, id: LinkId) -> Contact {
        self.lock().get(&id).cloned().unwrap_or_default()
    }

    fn on_success(&self, link: &RegionLink, server: SocketAddr) {
        let mut contacts = self.lock();
        let contact = contacts.entry(link.id).or_default();
        contact.server = Some(server);
        if contact.unreachable.take().is_some() {
            tracing::info!(region = link.region, %server, "region is reachable again");
        }
    }

    fn on_failure(&self, link: &RegionLink, reason: &str) {
        let mut contacts = self.lock();
        let contact = contacts.entry(link.id).or_default();
        if contact.unreachable.is_none() {
            tracing::warn!(region = link.region, reason, "region is unreachable");
        }
        let since = contact.unreachable.take().map_or_else(clock::now, |(since, _)| since);
        contact.unreachable = Some((since, reason.to_owned()));
    }

    fn on_datacenters(&self, link: LinkId, datacenters: &BTreeSet<String>) {
        self.lock().entry(link).or_default().datacenters.clone_from(datacenters);
    }

    /// The datacenters of all other regions.
    pub fn datacenters(&self) -> BTreeSet<String> {
        self.lock().values().flat_map(|contact| contact.datacenters.iter().cloned()).collect()
    }

    pub fn has_datacenter(&self, link: LinkId, name: &str) -> bool {
        self.lock().get(&link).is_some_and(|contact| contact.datacenters.contains(name))
    }

    /// Counts a change that the region announces. Returns whether it is within the rate limit.
    fn admit_change(&self, link: LinkId) -> bool {
        let mut contacts = self.lock();
        let (since, count) = &mut contacts.entry(link).or_default().changes;
        if since.is_none_or(|since| since.elapsed() >= CHANGES_WINDOW) {
            (*since, *count) = (Some(Instant::now()), 0);
        }
        *count += 1;
        *count <= CHANGES_MAX
    }

    fn retain_links(&self, links: &[Arc<RegionLink>]) {
        self.lock().retain(|id, _| links.iter().any(|link| link.id == *id));
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<LinkId, Contact>> {
        self.contacts.lock()
    }
}

impl Regions {
    /// The link to a region.
    pub fn find(&self, region: &str) -> Result<Arc<RegionLink>, RegionError> {
        self.replica.snapshot().link_to(region).cloned().ok_or_else(|| RegionError::NotLinked(region.to_owned()))
    }

    /// Opens a byte stream on which a server of the other region serves HTTP requests.
    pub async fn open_stream(&self, link: &RegionLink) -> Result<DuplexStream, RegionError> {
        let opened = self.call(link, |mut client| async move {
            let (to, parts) = mpsc::channel(CHUNKS_MAX);
            let inbound = client.api(ReceiverStream::new(parts)).await?;
            Ok(inbound.map(|inbound| (inbound, to)))
        });
        let ((inbound, to), connection) = opened.await?;
        // The connection counts its calls by who holds it.
        let inbound = inbound.map(move |part| {
            let _held = &connection;
            part
        });
        Ok(http_util::byte_stream(inbound, to))
    }

    /// Makes a call to the first server of the other region that accepts it, beginning with the one that responded
    /// last.
    async fn call<T, F>(
        &self,
        link: &RegionLink,
        call: impl Fn(RegionsClient<Channel>) -> F,
    ) -> Result<(T, Arc<Channel>), RegionError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let last = self.contact(link.id).server;
        let others = link.servers.iter().copied().filter(|server| Some(*server) != last);
        let mut reason = "timed out on all of its servers".to_owned();
        let attempts = async {
            for server in last.into_iter().chain(others) {
                let connection = self.connect(link, server).map_err(|error| ErrorChain(&error).to_string())?;
                let attempt = timeout(ATTEMPT_TIMEOUT, call(RegionsClient::new(Channel::clone(&connection)))).await;
                let status = match attempt {
                    Ok(Ok(response)) => return Ok((server, response.into_inner(), connection)),
                    Ok(Err(status)) => status,
                    Err(_) => Status::deadline_exceeded("timed out"),
                };
                reason = format!("{server}: {}", cause_of(&status));
                if matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated | Code::FailedPrecondition) {
                    break;
                }
            }
            Err(String::new())
        };
        let outcome = timeout(CALL_TIMEOUT, attempts).await.unwrap_or_else(|_| Err(String::new()));
        match outcome {
            Ok((server, response, connection)) => {
                self.on_success(link, server);
                Ok((response, connection))
            }
            Err(own) => {
                let reason = if own.is_empty() { reason } else { own };
                self.on_failure(link, &reason);
                let unreachable = self.contact(link.id).unreachable;
                let since = unreachable.and_then(|(since, _)| nomad_api::rfc3339(since));
                let since = since.map(|since| format!(" since {since}")).unwrap_or_default();
                Err(RegionError::Unreachable { region: link.region.clone(), since, reason })
            }
        }
    }

    fn connect(&self, link: &RegionLink, server: SocketAddr) -> Result<Arc<Channel>, LinkCredentialsError> {
        self.connections.acquire((server, link.id, link.modified_at_index), || {
            Ok(pki::channel(server, SERVER_NAME, self.credentials(link)?.client_config()?)?)
        })
    }

    /// The credentials that this cluster presents to the other one.
    fn credentials(&self, link: &RegionLink) -> Result<Credentials, LinkCredentialsError> {
        if link.certificate_pem.is_empty() {
            return Err(LinkCredentialsError::NotSigned);
        }
        let authorities: String = link.authorities_der.iter().map(|der| pki::certificate_pem(der)).collect();
        Ok(Credentials::from_pem(&authorities, &link.certificate_pem, &self.key_pem(link)?)?)
    }

    fn key_pem(&self, link: &RegionLink) -> Result<String, LinkCredentialsError> {
        let key = self.pki.seal().open_as(KEY_PURPOSE, &link.sealed_key)?;
        String::from_utf8(key).map_err(|_| LinkCredentialsError::CorruptKey)
    }
}

/// Resolves when the link is removed.
pub async fn when_removed(replica: Arc<Replica>, id: LinkId) {
    let watch = replica.watches().subscribe(vec![Topic::Table(Table::Cluster)]);
    while replica.snapshot().link(id).is_some() {
        watch.changed().await;
    }
}

/// The root cause of a failed call. The status of a failed connection says only that there is none.
fn cause_of(status: &Status) -> String {
    let first = std::error::Error::source(status);
    let last = std::iter::successors(first, |cause| cause.source()).last();
    let text = last.map_or_else(|| status.message().to_owned(), ToString::to_string);
    // The other region may have written it, and it is shown on terminals.
    text.chars().filter(|letter| !letter.is_control()).take(REASON_CHARS_MAX).collect()
}

impl From<RegionError> for Status {
    fn from(error: RegionError) -> Self {
        let text = error.to_string();
        match error {
            RegionError::Join(error) => error.into(),
            RegionError::Propose(ProposeError::Refused(_)) => Self::failed_precondition(text),
            RegionError::Propose(_) | RegionError::Read(_) => Self::unavailable(text),
            RegionError::Credentials(_) => Self::internal(text),
            RegionError::NotLinked(_) => Self::permission_denied(text),
            _ => Self::failed_precondition(text),
        }
    }
}

impl From<RegionError> for HttpError {
    fn from(error: RegionError) -> Self {
        let text = error.to_string();
        match error {
            RegionError::Propose(error) => error.into(),
            RegionError::Unreachable { .. } => Self::new(StatusCode::BAD_GATEWAY, text),
            RegionError::NotLinked(_) => Self::not_found(text),
            RegionError::Read(_) | RegionError::Credentials(_) => Self::internal(text),
            _ => Self::bad_request(text),
        }
    }
}
