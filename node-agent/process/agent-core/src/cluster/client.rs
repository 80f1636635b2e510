//! RPC client for data that tasks need from the servers: keys, variables and details of services for templates, the
//! parameters for mounting CSI volumes, and disks of earlier allocations on other nodes.
//!
//! Lookups of keys and variables are blocking queries: they wait until there is a newer version than the caller has.

pub use crate::util::grpc::RpcError;

use super::SessionStatus;
use crate::cluster::enroll::NodeCredentials;
use futures::future::BoxFuture;
use futures::{Stream, StreamExt};
use model::{AllocId, MountOptions};
use pki::ConnectionPool;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use template::EntryMetadata;
use tokio::sync::watch;
use tokio::time::sleep;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};
use wire::pb;
use wire::pb::agents_client::AgentsClient;
use wire::pb::watch_request::What;

/// Prefix of the keys in which operators override HTTP routes.
pub const ROUTE_OVERRIDES_PREFIX: &str = "fabio/config";

const NOT_ENROLLED: &str = "this node has not joined a cluster yet";

/// Added to the timeout of a blocking query for network latency.
const QUERY_TIMEOUT_MARGIN: Duration = Duration::from_secs(10);
/// Timeout of access checks; short, because a user may be waiting.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
const CERTIFY_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for claiming a volume, which a CSI controller may have to attach first.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(150);
/// Timeout for a task's token; the first one has to wait for a new key.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(15);
/// Duration of each blocking query when following a value, and the delay before the next one after a failure.
const FOLLOW_WAIT: Duration = Duration::from_secs(300);
const FOLLOW_RETRY: Duration = Duration::from_secs(5);

/// What to look up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// A key, if the namespace of the allocation allows its jobs to read it.
    Key {
        key: String,
        alloc_id: AllocId,
    },
    Keys {
        prefix: String,
        alloc_id: AllocId,
    },
    /// Overrides of HTTP routes by operators. Requested for the node itself, not for an allocation.
    RouteOverrides,
    /// A variable. Nodes may read only variables of jobs that they run, which the allocation identifies.
    Variable {
        path: String,
        alloc_id: AllocId,
    },
    /// The paths of all variables with this prefix.
    Variables {
        prefix: String,
        alloc_id: AllocId,
    },
    /// For each instance of a service, its checks or else its weights and tagged addresses, as JSON.
    Service {
        name: String,
        checks: bool,
        alloc_id: AllocId,
    },
    /// The access rules that decide which names DNS reveals: those of the token, or of callers without one.
    DnsRules(Option<String>),
    /// Whether this node is being drained: if so, the result has entries.
    Drained,
    /// Which services may connect to which: `<source> <destination>` with `allow` or `deny`.
    Intentions,
}

impl Lookup {
    fn kind(&self) -> &'static str {
        match self {
            Self::Key { .. } | Self::Keys { .. } => "keys",
            Self::RouteOverrides => "route overrides",
            Self::Variable { .. } | Self::Variables { .. } => "variables",
            Self::Service { .. } => "service",
            Self::DnsRules(_) => "DNS rules",
            Self::Drained => "drain status",
            Self::Intentions => "intentions",
        }
    }
}

pub type Entries = BTreeMap<String, Vec<u8>>;

/// The result of a lookup, and the index to pass to the next one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LookupResult {
    pub index: u64,
    /// `None` if the key or variable does not exist.
    pub entries: Option<Entries>,
    /// By the same names. Empty if the server does not send any.
    pub metadata: BTreeMap<String, EntryMetadata>,
}

/// A CSI volume claimed for an allocation, and attached to this node if its plugin requires that.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClaimedVolume {
    pub plugin: String,
    pub external_id: String,
    pub mount: MountOptions,
    pub context: BTreeMap<String, String>,
    pub publish_context: BTreeMap<String, String>,
    pub secrets: BTreeMap<String, String>,
}

/// Why the disk of the previous allocation cannot be transferred, with the message of the server or the unpacker.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DiskTransferError {
    /// The previous allocation still writes to the disk.
    #[error("{0}")]
    InUse(String),
    /// The node that has the disk cannot be reached now.
    #[error("{0}")]
    Unreachable(String),
    /// The disk is lost; retrying does not help.
    #[error("{0}")]
    Lost(String),
}

impl From<Status> for DiskTransferError {
    fn from(status: Status) -> Self {
        let reason = status.message().to_owned();
        match status.code() {
            Code::FailedPrecondition => Self::InUse(reason),
            Code::NotFound | Code::PermissionDenied | Code::Unimplemented => Self::Lost(reason),
            _ => Self::Unreachable(reason),
        }
    }
}

/// Client for the servers' data. Clones share their connections.
#[derive(Clone, Debug)]
pub struct ServerClient {
    /// Empty until the node has enrolled.
    credentials: Arc<OnceLock<NodeCredentials>>,
    session: watch::Receiver<SessionStatus>,
    /// Connections by server and this node's certificate.
    connections: ConnectionPool<(SocketAddr, Vec<u8>), Channel>,
}

impl ServerClient {
    pub fn new(credentials: NodeCredentials, session_rx: watch::Receiver<SessionStatus>) -> Self {
        let client = Self::unenrolled(session_rx);
        client.set_credentials(credentials);
        client
    }

    /// A client whose calls fail until [`ServerClient::set_credentials`].
    pub fn unenrolled(session_rx: watch::Receiver<SessionStatus>) -> Self {
        Self { credentials: Arc::default(), session: session_rx, connections: ConnectionPool::default() }
    }

    /// Only the first call counts: credentials renew themselves.
    pub fn set_credentials(&self, credentials: NodeCredentials) {
        let _ = self.credentials.set(credentials);
    }

    pub fn is_enrolled(&self) -> bool {
        self.credentials.get().is_some()
    }

    /// Whether there is a server that this node could ask.
    pub fn has_servers(&self) -> bool {
        self.is_enrolled() && !self.servers().is_empty()
    }

    pub(super) fn credentials(&self) -> Result<&NodeCredentials, Status> {
        self.credentials.get().ok_or_else(|| Status::unavailable(NOT_ENROLLED))
    }

    /// Looks up a value. Returns at once if `index` is 0, otherwise when there is a newer version
    /// or `wait` has passed.
    pub fn look_up<'a>(
        &'a self,
        what: &'a Lookup,
        index: u64,
        wait: Duration,
    ) -> BoxFuture<'a, Result<LookupResult, Status>> {
        Box::pin(async move {
            let message = request_of(what, index, wait);
            let reply = self.call(|mut client| {
                let request = with_timeout(wait + QUERY_TIMEOUT_MARGIN, message.clone());
                async move { client.watch(request).await }
            });
            reply.await.map(lookup_result)
        })
    }

    /// Calls `on_change` with the current value and again after each change; with `None` if the servers
    /// do not support the lookup.
    pub async fn follow(&self, what: &Lookup, on_change: impl Fn(Option<Entries>)) {
        let mut index = 0;
        let mut has_value = false;
        loop {
            let session = self.session.borrow().connected_to;
            match self.look_up(what, index, FOLLOW_WAIT).await {
                Ok(found) => {
                    (index, has_value) = (found.index, true);
                    on_change(found.entries);
                }
                Err(status) => {
                    tracing::debug!(
                        lookup = what.kind(),
                        error = status.message(),
                        "blocking query failed; will retry"
                    );
                    if !has_value && is_final(status.code()) {
                        has_value = true;
                        on_change(None);
                    }
                    self.wait_for_other_session(session).await;
                }
            }
        }
    }

    /// Waits for a session with another server, for a limited time.
    async fn wait_for_other_session(&self, last: Option<SocketAddr>) {
        let mut session_rx = self.session.clone();
        tokio::select! {
            () = sleep(FOLLOW_RETRY) => {}
            Ok(_) = session_rx.wait_for(|session_rx| session_rx.connected_to != last) => {}
        }
    }

    /// Claims a CSI volume for an allocation.
    pub async fn claim_volume(&self, alloc_id: AllocId, volume: &str) -> Result<ClaimedVolume, RpcError> {
        let message = pb::ClaimRequest { alloc_id: alloc_id.0.as_bytes().to_vec(), volume: volume.to_owned() };
        let reply = self.call(|mut client| {
            let request = with_timeout(CLAIM_TIMEOUT, message.clone());
            async move { client.claim(request).await }
        });
        let reply = reply.await.map_err(RpcError)?;
        let pb::MountOptions { fs_type, flags } = reply.mount.unwrap_or_default();
        Ok(ClaimedVolume {
            plugin: reply.plugin,
            external_id: reply.external_id,
            mount: MountOptions { fs_type, flags },
            context: reply.context,
            publish_context: reply.publish_context,
            secrets: reply.secrets,
        })
    }

    /// Fetches a token for one of the identities of a task.
    pub async fn fetch_identity(&self, alloc_id: AllocId, task: &str, identity: &str) -> Result<String, Status> {
        let alloc_id = alloc_id.0.as_bytes().to_vec();
        let message = pb::IdentifyRequest { alloc_id, task: task.to_owned(), identity: identity.to_owned() };
        let reply = self.call(|mut client| {
            let request = with_timeout(IDENTIFY_TIMEOUT, message.clone());
            async move { client.identify(request).await }
        });
        reply.await.map(|reply| reply.token)
    }

    /// Requests a certificate for an identity of an allocation on this node or, without one, of the node itself.
    pub async fn sign_service_certificate(
        &self,
        alloc_id: Option<AllocId>,
        identity: &str,
        request_pem: &str,
    ) -> Result<String, RpcError> {
        let message = pb::CertifyRequest {
            alloc_id: alloc_id.map(|id| id.0.as_bytes().to_vec()).unwrap_or_default(),
            service: model::namespace::split(identity).1.to_owned(),
            identity: identity.to_owned(),
            csr_pem: request_pem.to_owned(),
        };
        let reply = self.call(|mut client| {
            let request = with_timeout(CERTIFY_TIMEOUT, message.clone());
            async move { client.certify(request).await }
        });
        reply.await.map(|reply| reply.certificate_pem).map_err(RpcError)
    }

    /// The cluster's CAs in PEM, the signing one first.
    pub fn ca_pem(&self) -> String {
        self.credentials.get().map(NodeCredentials::ca_pem).unwrap_or_default()
    }

    /// Changes when [`Self::ca_pem`] may have. `None` until the node has enrolled.
    pub fn trust_changes(&self) -> Option<watch::Receiver<Option<Duration>>> {
        self.credentials.get().map(NodeCredentials::trust_changes)
    }

    /// Streams the previous allocation's disk from another node, as an archive in chunks.
    pub async fn fetch_previous_disk(
        &self,
        alloc_id: AllocId,
    ) -> Result<impl Stream<Item = io::Result<Vec<u8>>> + use<>, DiskTransferError> {
        let server = self.servers().into_iter().next();
        let server = server.ok_or_else(|| DiskTransferError::Unreachable("no server is known".to_owned()))?;
        // Use a separate connection, so that a large disk does not delay other calls.
        let channel =
            self.credentials()?.channel(server).map_err(|error| DiskTransferError::Unreachable(error.to_string()))?;
        let message = pb::InheritRequest { alloc_id: alloc_id.0.as_bytes().to_vec() };
        let chunks = AgentsClient::new(channel).inherit(message).await?.into_inner();
        Ok(chunks
            .map(|chunk| chunk.map(|chunk| chunk.data).map_err(|status| io::Error::other(status.message().to_owned()))))
    }

    /// Whether this node has a session with a server. Without one, calls may take seconds and then fail.
    pub fn has_session(&self) -> bool {
        self.session.borrow().connected_to.is_some()
    }

    /// Waits for the first session. `false` if the agent stops before that.
    pub async fn has_had_session(&self) -> bool {
        self.session.clone().wait_for(|status| status.feature_level > 0).await.is_ok()
    }

    /// Asks a server whether the caller with this token may use a route of this node's API.
    pub async fn check_access(&self, message: pb::CheckRequest) -> Result<pb::CheckReply, Status> {
        let reply = self.call(|mut client| {
            let request = with_timeout(CHECK_TIMEOUT, message.clone());
            async move { client.check(request).await }
        });
        reply.await
    }

    async fn call<T, F>(&self, call: impl Fn(AgentsClient<Channel>) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.call_streaming(call).await.map(|(response, _)| response)
    }

    /// Calls the servers in turn until one is available. Returns its answer and the connection,
    /// which streaming calls have to hold until they end.
    pub(crate) async fn call_streaming<T, F>(
        &self,
        call: impl Fn(AgentsClient<Channel>) -> F,
    ) -> Result<(T, Arc<Channel>), Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.call_any(|channel| call(AgentsClient::new(channel))).await
    }

    /// Like [`ServerClient::call_streaming`], for any of the servers' services.
    pub async fn call_any<T, F>(&self, call: impl Fn(Channel) -> F) -> Result<(T, Arc<Channel>), Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let credentials = self.credentials()?;
        let mut last = Status::unavailable("no server is known");
        for server in self.servers() {
            let connection = self.connections.acquire((server, credentials.certificate()), || {
                credentials.channel(server).map_err(|error| Status::unavailable(error.to_string()))
            })?;
            match call(Channel::clone(&connection)).await {
                Ok(reply) => return Ok((reply.into_inner(), connection)),
                Err(status) if status.code() == Code::Unavailable => {
                    last = Status::unavailable(format!("{server}: {}", status.message()));
                }
                Err(status) => return Err(status),
            }
        }
        Err(last)
    }

    /// The server that holds the session, or all servers if there is no session.
    pub(super) fn servers(&self) -> Vec<SocketAddr> {
        let session_rx = self.session.borrow();
        session_rx.connected_to.map_or_else(|| session_rx.servers.clone(), |server| vec![server])
    }
}

fn with_timeout<T>(limit: Duration, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(limit);
    request
}

/// Whether asking another server is pointless: the server does not support the call, or the answer
/// would be too large.
fn is_final(code: Code) -> bool {
    matches!(code, Code::Unimplemented | Code::InvalidArgument | Code::OutOfRange)
}

fn request_of(what: &Lookup, index: u64, wait: Duration) -> pb::WatchRequest {
    let requester = match what {
        Lookup::Key { alloc_id, .. } | Lookup::Keys { alloc_id, .. } => alloc_id.0.as_bytes().to_vec(),
        _ => Vec::new(),
    };
    let what = match what.clone() {
        Lookup::Key { key, .. } => What::Key(key),
        Lookup::Keys { prefix, .. } => What::Prefix(prefix),
        Lookup::RouteOverrides => What::Prefix(ROUTE_OVERRIDES_PREFIX.to_owned()),
        Lookup::DnsRules(token) => What::Anonymous(pb::DnsRules { token }),
        Lookup::Drained => What::Drained(pb::Done {}),
        Lookup::Intentions => What::Intentions(pb::Done {}),
        Lookup::Variable { path, alloc_id } => {
            What::Variable(pb::VariablePath { path, alloc_id: alloc_id.0.as_bytes().to_vec() })
        }
        Lookup::Service { name, checks, alloc_id } => {
            What::Service(pb::ServiceQuery { name, checks, alloc_id: alloc_id.0.as_bytes().to_vec() })
        }
        Lookup::Variables { prefix, alloc_id } => {
            What::Variables(pb::VariablePath { path: prefix, alloc_id: alloc_id.0.as_bytes().to_vec() })
        }
    };
    let wait_ms = u64::try_from(wait.as_millis()).unwrap_or(u64::MAX);
    pb::WatchRequest { index, wait_ms, what: Some(what), alloc_id: requester }
}

fn lookup_result(reply: pb::WatchReply) -> LookupResult {
    let mut entries = Entries::new();
    let mut metadata = BTreeMap::new();
    for entry in reply.entries {
        metadata.extend(entry.metadata.map(|sent| (entry.key.clone(), metadata_of(sent))));
        entries.insert(entry.key, entry.value);
    }
    LookupResult { index: reply.index, entries: reply.found.then_some(entries), metadata }
}

fn metadata_of(sent: pb::EntryMetadata) -> EntryMetadata {
    let pb::EntryMetadata { create_index, modify_index, lock_index, flags, session, create_time, modify_time } = sent;
    EntryMetadata { create_index, modify_index, lock_index, flags, session, create_time, modify_time }
}
