//! Links to other clusters, which are this one's other regions.
//!
//! ```text
//! region join ─► a server of eu ── Link(token) ──► a server of us   both write the link down, each signs for the other
//!                every server   ── Greet ────────► any server       and the other way: what has changed
//!                every server   ── Reverse ──────► every server     a connection on which that one can call back
//!                every server   ── Deliver, Pull ► them             SWIM; the regions that they know
//!                the leader     ── Relay ────────► any ── Admit ─►  a link to a third region, without a token
//!                any server     ── Api ──────────► any server       HTTP for the other region
//! ```
//!
//! Each side presents a certificate of the other's authority that is good for calls between regions alone, and for
//! nothing once the link is removed. [`Regions::call`] makes such calls; `rpc/regions.rs` lists their services.

mod advertisement;
mod contact;
mod exports;
mod hello;
mod imports;
mod introduction;
mod link;
mod membership;
mod reverse;
mod tasks;
mod transport;

pub(crate) use self::exports::ExportService;
pub(crate) use contact::ByteCounters;
pub use contact::{LinkStatus, RegionHealth};
pub(crate) use reverse::ReverseConnection;
pub use transport::Lease;

use super::join::{JoinError, JoinGate};
use crate::config::ServerConfig;
use axum::http::StatusCode;
use cluster_state::{RegionLink, Table};
use contact::Contacts;
use http_util::HttpError;
use membership::Gossip;
use model::LinkId;
use pki::ConnectionPool;
use reverse::ReverseQueue;
use server_core::auth::Pki;
use server_core::auth::ca::CaError;
use server_core::raft::{ProposeError, ReadUnavailable, Replica};
use server_core::state::watch::Topic;
use server_core::util::ErrorChain;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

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
    #[error("region `{0}` runs an older release that does not support this; upgrade its servers")]
    Unsupported(String),
    #[error("region `{region}` rejected the request: {reason}")]
    Rejected { region: String, code: Code, reason: String },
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

/// Why this cluster's own key or certificate for a link, or a connection with them, is unusable.
#[derive(Debug, thiserror::Error)]
pub enum LinkCredentialsError {
    #[error("the other region has not signed a certificate for this one yet; it will on its next contact")]
    NotSigned,
    #[error("the link's private key is corrupt; remove the link and join again")]
    CorruptKey,
    #[error("its connection has closed")]
    Closed,
    #[error("a server of this region has the same address; set `federation.advertise` in the other region")]
    OwnAddress,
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
    /// This server's name and datacenter.
    server: String,
    datacenter: String,
    settings: config::Federation,
    /// The origin of the times in `gossip`'s types.
    started: Instant,
    contacts: Contacts,
    gossip: Gossip,
    /// By server, link and a digest of the link's credentials.
    connections: ConnectionPool<(SocketAddr, LinkId, u64), Channel>,
    reverse_queue: ReverseQueue,
}

impl Regions {
    pub(crate) fn new(replica: Arc<Replica>, pki: Arc<Pki>, join_gate: Arc<JoinGate>, config: &ServerConfig) -> Self {
        Self {
            replica,
            pki,
            join_gate,
            region: config.region.clone(),
            server: config.name.clone(),
            datacenter: config.datacenter.clone(),
            settings: config.federation.clone(),
            started: Instant::now(),
            contacts: Contacts::default(),
            gossip: Gossip::new(config),
            connections: ConnectionPool::default(),
            reverse_queue: ReverseQueue::default(),
        }
    }

    /// This cluster's own region.
    pub fn name(&self) -> &str {
        &self.region
    }

    pub fn settings(&self) -> &config::Federation {
        &self.settings
    }

    /// The link to a region.
    pub fn find(&self, region: &str) -> Result<Arc<RegionLink>, RegionError> {
        self.replica
            .snapshot()
            .regions()
            .link_to(region)
            .cloned()
            .ok_or_else(|| RegionError::NotLinked(region.to_owned()))
    }

    fn link(&self, id: LinkId) -> Option<Arc<RegionLink>> {
        self.replica.catalog().borrow().regions().link(id).cloned()
    }
}

/// The authenticated link over which a call to a service for regions has come.
pub(crate) fn calling_link<T>(request: &Request<T>) -> Result<Arc<RegionLink>, Status> {
    let link = request.extensions().get::<Arc<RegionLink>>().cloned();
    link.ok_or_else(|| Status::unauthenticated("this call is for linked regions"))
}

/// Resolves when the link is removed.
pub async fn when_removed(replica: Arc<Replica>, id: LinkId) {
    let watch = replica.watches().subscribe(vec![Topic::Table(Table::Cluster)]);
    while replica.snapshot().regions().link(id).is_some() {
        watch.changed().await;
    }
}

/// The root cause of a failed call. The status of a failed connection says only that there is none.
fn cause_of(status: &Status) -> String {
    let first = std::error::Error::source(status);
    let last = std::iter::successors(first, |cause| cause.source()).last();
    let text = last.map_or_else(|| status.message().to_owned(), ToString::to_string);
    printable(&text)
}

/// For a text that another region may have written, and that is shown on terminals.
fn printable(text: &str) -> String {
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
            RegionError::Unreachable { .. } | RegionError::Unsupported(_) | RegionError::Rejected { .. } => {
                Self::new(StatusCode::BAD_GATEWAY, text)
            }
            RegionError::NotLinked(_) => Self::not_found(text),
            RegionError::Read(_) | RegionError::Credentials(_) => Self::internal(text),
            _ => Self::bad_request(text),
        }
    }
}
