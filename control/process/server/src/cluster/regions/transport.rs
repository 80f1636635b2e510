//! Calls to a linked region, over whichever connection works: one that this server opens, or one that the other
//! region has opened because it is behind NAT.

use super::{CHUNKS_MAX, ENDED, KEY_PURPOSE, LinkCredentialsError, RegionError, Regions, cause_of};
use cluster_state::RegionLink;
use pki::{Credentials, SERVER_NAME};
use server_core::util::ErrorChain;
use std::collections::BTreeMap;
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::DuplexStream;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};
use wire::pb::regions_client::RegionsClient;

/// Time limit for one server of another region to accept a call. A connection alone may take 3 s.
pub(super) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(4);
/// Time limit for any of them, after which the region is reported unreachable.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// A call's share of a connection. Hold it for as long as the call's stream is read.
pub struct Lease(pub(super) Arc<Channel>);

/// A way to one server of another region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Path {
    Direct(SocketAddr),
    /// Over the connection that the server of this name has opened.
    Reverse(String),
}

/// The open connections with the servers of one region.
#[derive(Default)]
pub(super) struct Paths {
    /// Those that this server has opened, with the name of the server there.
    pub direct: BTreeMap<SocketAddr, String>,
    pub reverse: BTreeMap<String, Arc<Channel>>,
    /// The one on which the region responded last.
    pub last: Option<Path>,
}

impl Paths {
    pub fn servers(&self) -> impl Iterator<Item = &String> {
        self.direct.values().chain(self.reverse.keys())
    }

    pub fn to_server(&self, name: &str) -> Option<Path> {
        if let Some((address, _)) = self.direct.iter().find(|(_, server)| *server == name) {
            return Some(Path::Direct(*address));
        }
        self.reverse.contains_key(name).then(|| Path::Reverse(name.to_owned()))
    }

    /// Open connections come first, and among equals the one that worked last.
    fn best(&self, addresses: &[SocketAddr], tried: &[Path]) -> Option<Path> {
        let direct = addresses.iter().copied().map(Path::Direct);
        let reverse = self.reverse.keys().cloned().map(Path::Reverse);
        let untried = direct.chain(reverse).filter(|path| !tried.contains(path));
        untried.min_by_key(|path| (self.rank(path), self.last.as_ref() != Some(path)))
    }

    fn rank(&self, path: &Path) -> u8 {
        match path {
            Path::Direct(address) if self.direct.contains_key(address) => 0,
            Path::Reverse(_) => 1,
            Path::Direct(_) => 2,
        }
    }
}

/// Why an attempt of a call has failed.
enum Failure {
    /// No response, for this reason. Another server may give one.
    Lost(String),
    /// The region does not accept this one's credentials.
    Denied(String),
    /// The server cannot serve the call, but another may.
    Declined(Status),
    Rejected(Status),
}

impl Failure {
    fn of(status: Status) -> Self {
        match status.code() {
            // Only errors of the connection have a source.
            _ if std::error::Error::source(&status).is_some() => Self::Lost(cause_of(&status)),
            Code::Unauthenticated => Self::Denied(cause_of(&status)),
            Code::PermissionDenied if status.message() == ENDED => Self::Denied(ENDED.to_owned()),
            Code::Unavailable | Code::Unimplemented => Self::Declined(status),
            _ => Self::Rejected(status),
        }
    }
}

impl Regions {
    /// Makes a call to the first server of the other region that accepts it. `call` may run once for each server.
    pub async fn call<T, F>(&self, link: &RegionLink, call: impl Fn(Channel) -> F) -> Result<(T, Lease), RegionError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let deadline = Instant::now() + CALL_TIMEOUT;
        let mut tried = Vec::new();
        let mut reason = "none of its servers is known".to_owned();
        let mut declined = None;

        // Try each path once, the best one first.
        while let Some(path) = self.contacts.with(link.id, |contact| contact.paths.best(&link.servers, &tried)) {
            let failure = match self.lease(link, &path) {
                Ok(lease) => {
                    let attempt = call(Channel::clone(&lease.0));
                    match timeout_at(deadline.min(Instant::now() + ATTEMPT_TIMEOUT), attempt).await {
                        Ok(Ok(response)) => {
                            self.on_success(link, path);
                            return Ok((response.into_inner(), lease));
                        }
                        Ok(Err(status)) => Failure::of(status),
                        Err(_) => Failure::Lost("timed out".to_owned()),
                    }
                }
                Err(error) => Failure::Lost(ErrorChain(&error).to_string()),
            };

            // A denial or a rejection is final. A rejection is still a response, so it shows that the region is
            // reachable.
            match failure {
                Failure::Lost(cause) => reason = format!("{path}: {cause}"),
                Failure::Denied(cause) => return Err(self.unreachable(link, format!("{path}: {cause}"))),
                Failure::Declined(status) => declined = Some(status),
                Failure::Rejected(status) => {
                    self.on_success(link, path);
                    let region = link.region.clone();
                    let code = status.code();
                    return Err(RegionError::Rejected { region, code, reason: cause_of(&status) });
                }
            }
            tried.push(path);
            if Instant::now() >= deadline {
                break;
            }
        }

        // No server has accepted the call. An outage is recorded only if none has responded at all.
        let region = link.region.clone();
        Err(match declined {
            Some(status) if status.code() == Code::Unimplemented => RegionError::Unsupported(region),
            // The link itself works.
            Some(status) => RegionError::Unreachable { region, since: String::new(), reason: cause_of(&status) },
            None => self.unreachable(link, reason),
        })
    }

    /// Opens a byte stream on which a server of the other region serves HTTP requests.
    pub async fn open_stream(&self, link: &RegionLink) -> Result<DuplexStream, RegionError> {
        let opened = self.call(link, |channel| async move {
            let (to, parts) = mpsc::channel(CHUNKS_MAX);
            let inbound = RegionsClient::new(channel).api(ReceiverStream::new(parts)).await?;
            Ok(inbound.map(|inbound| (inbound, to)))
        });
        let ((inbound, to), lease) = opened.await?;
        let inbound = inbound.map(move |part| {
            let _held = &lease;
            part
        });
        Ok(http_util::byte_stream(inbound, to))
    }

    fn unreachable(&self, link: &RegionLink, reason: String) -> RegionError {
        self.on_failure(link, &reason);
        let since = self.status(link.id).unreachable.and_then(|(since, _)| nomad_api::rfc3339(since));
        let since = since.map(|since| format!(" since {since}")).unwrap_or_default();
        RegionError::Unreachable { region: link.region.clone(), since, reason }
    }

    pub(super) fn lease(&self, link: &RegionLink, path: &Path) -> Result<Lease, LinkCredentialsError> {
        let connection = match path {
            Path::Direct(server) => {
                // A region behind NAT may have the same private addresses as this one.
                if self.replica.snapshot().cluster().servers().any(|own| own.rpc_address == *server) {
                    return Err(LinkCredentialsError::OwnAddress);
                }
                self.connections.acquire((*server, link.id, credentials_digest(link)), || {
                    Ok(pki::channel(*server, SERVER_NAME, self.credentials(link)?.client_config()?)?)
                })
            }
            Path::Reverse(server) => {
                let open = self.contacts.with(link.id, |contact| contact.paths.reverse.get(server).cloned());
                open.ok_or(LinkCredentialsError::Closed)
            }
        };
        connection.map(Lease)
    }

    /// The credentials that this cluster presents to the other one.
    pub(super) fn credentials(&self, link: &RegionLink) -> Result<Credentials, LinkCredentialsError> {
        if link.certificate_pem.is_empty() {
            return Err(LinkCredentialsError::NotSigned);
        }
        let authorities: String = link.authorities_der.iter().map(|der| pki::certificate_pem(der)).collect();
        Ok(Credentials::from_pem(&authorities, &link.certificate_pem, &self.key_pem(link)?)?)
    }

    pub(super) fn key_pem(&self, link: &RegionLink) -> Result<String, LinkCredentialsError> {
        let key = self.pki.seal().open_as(KEY_PURPOSE, &link.sealed_key)?;
        String::from_utf8(key).map_err(|_| LinkCredentialsError::CorruptKey)
    }
}

/// Changes when connections for the link have to be opened again.
pub(super) fn credentials_digest(link: &RegionLink) -> u64 {
    let mut hasher = DefaultHasher::new();
    (&link.authorities_der, &link.certificate_pem).hash(&mut hasher);
    hasher.finish()
}

impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Direct(address) => write!(f, "{address}"),
            Self::Reverse(server) => write!(f, "{server}"),
        }
    }
}
