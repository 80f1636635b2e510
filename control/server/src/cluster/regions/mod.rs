//! Links to other clusters, which are this one's other regions.
//!
//! ```text
//! region join ─► a server of eu ── Link(token) ──► a server of us     both write the link down, each signs for the other
//!                every server   ── Greet ────────► any server         and the other way: what has changed
//!                any server     ── Api ──────────► any server         HTTP for the other region
//! ```
//!
//! Each side shows a certificate of the other's authority that is good for these calls alone, and for nothing
//! once the link is removed. Every greeting says where the sender's servers are and which authorities it has, so
//! clusters need no gossip between them.

mod hello;
mod link;

pub(crate) use hello::{on_hello, own_datacenters, run};
pub(crate) use link::{accept, check_own_name, join, leave, on_unlink};

use crate::pb::regions_client::RegionsClient;
use crate::raft::replica::{ProposeError, ReadUnavailable, ServerState};
use crate::rpc::connections::KeyedLimit;
use crate::state::watch::Topic;
use crate::{clock, nodes::tunnels};
use anyhow::{Context, bail};
use model::{Index, LinkId, RegionLink, Table, Timestamp};
use pki::{ConnectionPool, Credentials, SERVER_NAME};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::io::DuplexStream;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

/// Time limit for one server of another region to take a call. A connection alone may take 3 s.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(4);
/// Time limit for any of them, after which who asked is told that the region cannot be reached.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of requests of one region in progress at a server.
const REQUESTS_PER_REGION_MAX: usize = 1024;
/// Maximum number of changes that one region announces to a server within [`CHANGES_WINDOW`]. Each one is a write to
/// the replicated log. Replacing an authority takes a few.
const CHANGES_MAX: u32 = 100;
const CHANGES_WINDOW: Duration = Duration::from_secs(60);
/// Longest reason for a failed call that is kept and shown.
const REASON_CHARS_MAX: usize = 500;
/// What another region is told that has missed the end of its link.
pub(crate) const ENDED: &str = "the region there has ended the link; remove it here too, with `meshctl region leave`";
/// What private keys of links are sealed for.
const KEY_PURPOSE: &[u8] = b"meshctl region key 1";

#[derive(Debug, thiserror::Error)]
pub(crate) enum RegionError {
    #[error("region: `{0}` is not linked; `meshctl region list` shows what is")]
    NotLinked(String),
    #[error("region `{region}` cannot be reached{since}: {reason}")]
    Unreachable { region: String, since: String, reason: String },
    #[error(
        "this cluster has no region name of its own: `global` is what clients call whichever region they ask. Set `region` in \
         the configuration of every server here, restart them, and try again"
    )]
    Unnamed,
    #[error("both clusters call their region `{0}`; rename one of them in the configuration of its servers")]
    SameName(String),
    #[error("the token was made in this cluster; join with it from a server of the other region")]
    Itself,
    #[error("the other region refuses: {0}")]
    Refused(String),
    #[error("{0}")]
    Invalid(String),
    #[error(transparent)]
    Join(#[from] crate::cluster::join::JoinError),
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Read(#[from] ReadUnavailable),
    #[error("{0:#}")]
    Credentials(anyhow::Error),
}

/// What this server knows of the other regions' servers, and its connections to them.
pub(crate) struct Regions {
    contacts: Mutex<BTreeMap<LinkId, Contact>>,
    /// By server, link and the state of the link, which has the credentials.
    connections: ConnectionPool<(SocketAddr, LinkId, Index), Channel>,
    pub requests: KeyedLimit<LinkId>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Contact {
    /// The server that answered last.
    pub server: Option<SocketAddr>,
    /// Since when none answers, and why.
    pub unreachable: Option<(Timestamp, String)>,
    /// The region's datacenters, as it said last.
    pub datacenters: BTreeSet<String>,
    /// Since when its changes are counted, and how many it has announced.
    changes: (Option<Instant>, u32),
}

impl Default for Regions {
    fn default() -> Self {
        Self {
            contacts: Mutex::default(),
            connections: ConnectionPool::default(),
            requests: KeyedLimit::new(REQUESTS_PER_REGION_MAX),
        }
    }
}

impl Regions {
    pub fn contact(&self, id: LinkId) -> Contact {
        self.lock().get(&id).cloned().unwrap_or_default()
    }

    fn on_success(&self, link: &RegionLink, server: SocketAddr) {
        let mut contacts = self.lock();
        let contact = contacts.entry(link.id).or_default();
        contact.server = Some(server);
        if contact.unreachable.take().is_some() {
            tracing::info!(region = link.region, %server, "a region can be reached again");
        }
    }

    fn on_failure(&self, link: &RegionLink, reason: &str) {
        let mut contacts = self.lock();
        let contact = contacts.entry(link.id).or_default();
        if contact.unreachable.is_none() {
            tracing::warn!(region = link.region, reason, "a region cannot be reached");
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

    /// Counts a change that the region announces. Returns whether there is room for it now.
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
        self.contacts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The link to a region.
pub(crate) fn find(member: &ServerState, region: &str) -> Result<Arc<RegionLink>, RegionError> {
    member.snapshot().link_to(region).cloned().ok_or_else(|| RegionError::NotLinked(region.to_owned()))
}

/// Resolves when the link is removed.
pub(crate) async fn when_removed(member: Arc<ServerState>, id: LinkId) {
    let watch = member.watches.subscribe(vec![Topic::Table(Table::Cluster)]);
    while member.snapshot().link(id).is_some() {
        watch.changed().await;
    }
}

/// Opens a byte stream on which a server of the other region answers HTTP requests.
pub(crate) async fn open_stream(member: &ServerState, link: &RegionLink) -> Result<DuplexStream, RegionError> {
    let opened = call(member, link, |mut client| async move {
        let (to, parts) = mpsc::channel(tunnels::CHUNKS_MAX);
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

/// Makes a call to the first server of the other region that takes it, beginning with the one that answered last.
async fn call<T, F>(
    member: &ServerState,
    link: &RegionLink,
    call: impl Fn(RegionsClient<Channel>) -> F,
) -> Result<(T, Arc<Channel>), RegionError>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let last = member.regions.contact(link.id).server;
    let others = link.servers.iter().copied().filter(|server| Some(*server) != last);
    let mut reason = "none of its servers answers in time".to_owned();
    let attempts = async {
        for server in last.into_iter().chain(others) {
            let connection = connect(member, link, server).map_err(|error| format!("{error:#}"))?;
            let attempt = timeout(ATTEMPT_TIMEOUT, call(RegionsClient::new(Channel::clone(&connection)))).await;
            let status = match attempt {
                Ok(Ok(response)) => return Ok((server, response.into_inner(), connection)),
                Ok(Err(status)) => status,
                Err(_) => Status::deadline_exceeded("no answer in time"),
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
            member.regions.on_success(link, server);
            Ok((response, connection))
        }
        Err(own) => {
            let reason = if own.is_empty() { reason } else { own };
            member.regions.on_failure(link, &reason);
            let unreachable = member.regions.contact(link.id).unreachable;
            let since = unreachable.and_then(|(since, _)| nomad_api::rfc3339(since));
            let since = since.map(|since| format!(" since {since}")).unwrap_or_default();
            Err(RegionError::Unreachable { region: link.region.clone(), since, reason })
        }
    }
}

/// What went wrong in the end. The status of a failed connection says only that there is none.
fn cause_of(status: &Status) -> String {
    let first = std::error::Error::source(status);
    let last = std::iter::successors(first, |cause| cause.source()).last();
    let text = last.map_or_else(|| status.message().to_owned(), ToString::to_string);
    // The other region may have written it, and it is shown on terminals.
    text.chars().filter(|letter| !letter.is_control()).take(REASON_CHARS_MAX).collect()
}

fn connect(member: &ServerState, link: &RegionLink, server: SocketAddr) -> anyhow::Result<Arc<Channel>> {
    member.regions.connections.acquire((server, link.id, link.modified_at_index), || {
        Ok(pki::channel(server, SERVER_NAME, credentials(member, link)?.client_config()?)?)
    })
}

/// What this cluster shows to the other one.
fn credentials(member: &ServerState, link: &RegionLink) -> anyhow::Result<Credentials> {
    if link.certificate_pem.is_empty() {
        bail!("it has not signed a certificate for this region yet, and does when it next reaches a server here");
    }
    let authorities: String = link.authorities_der.iter().map(|der| pki::certificate_pem(der)).collect();
    Ok(Credentials::from_pem(&authorities, &link.certificate_pem, &key_pem(member, link)?)?)
}

fn key_pem(member: &ServerState, link: &RegionLink) -> anyhow::Result<String> {
    let key = member.seal.open_as(KEY_PURPOSE, &link.sealed_key)?;
    String::from_utf8(key).context("the link's private key is damaged; remove the link and join again")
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
