//! The handle through which `agent/join` reaches a server, whether that still waits for its peers or runs. It outlives
//! restarts of the server within its process.

use parking_lot::Mutex;
use serde::Serialize;
use server_core::util::ErrorChain;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};

/// Time limit for one host, with all its addresses.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
const QUEUE_MAX: usize = 16;
/// Maximum number of hosts in one request, and of addresses that are tried for each.
const ADDRESSES_MAX: usize = 64;

type Request = (SocketAddr, oneshot::Sender<Result<(), JoinPeerError>>);

#[derive(Clone)]
pub struct Joiner(Arc<Shared>);

struct Shared {
    requests: mpsc::Sender<Request>,
    /// Locked by whoever serves the requests.
    inbox: tokio::sync::Mutex<mpsc::Receiver<Request>>,
    /// A server of the cluster that this one is to join after discarding its own.
    merge_target: watch::Sender<Option<SocketAddr>>,
    /// The names and addresses of the servers that were met while waiting.
    met: Mutex<Vec<(String, SocketAddr)>>,
}

#[derive(Debug, thiserror::Error)]
pub enum JoinPeerError {
    #[error("failed to resolve the address")]
    Resolve(#[source] std::io::Error),
    #[error("timed out after {} s", JOIN_TIMEOUT.as_secs())]
    TimedOut,
    #[error("this server is starting or stopping; try again in a moment")]
    Interrupted,
    #[error("{0}")]
    Failed(String),
    #[error(
        "both servers belong to a cluster, and this one has {0}, which joining would discard; send the request to the \
         other server if that is empty, or stop this one and empty its data directory"
    )]
    NotEmpty(&'static str),
}

/// The reply of Nomad's `agent/join`.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub struct JoinReport {
    pub num_joined: usize,
    /// Empty if any host was joined.
    pub error: String,
}

impl Default for Joiner {
    fn default() -> Self {
        let (requests, inbox) = mpsc::channel(QUEUE_MAX);
        let inbox = tokio::sync::Mutex::new(inbox);
        let merge_target = watch::Sender::new(None);
        Self(Arc::new(Shared { requests, inbox, merge_target, met: Mutex::default() }))
    }
}

impl Joiner {
    /// Makes this server and the one at `host:port` members of one cluster, or lets them wait for their peers together.
    pub async fn join(&self, address: &str) -> Result<(), JoinPeerError> {
        let attempts = async {
            let mut last = JoinPeerError::Resolve(std::io::ErrorKind::NotFound.into());
            for address in tokio::net::lookup_host(address).await.map_err(JoinPeerError::Resolve)?.take(ADDRESSES_MAX) {
                match self.request(address).await {
                    Ok(()) => return Ok(()),
                    Err(error) => last = error,
                }
            }
            Err(last)
        };
        tokio::time::timeout(JOIN_TIMEOUT, attempts).await.map_err(|_| JoinPeerError::TimedOut)?
    }

    /// Serves Nomad's `agent/join` with this query string. The error is the text for an invalid request.
    pub async fn join_all(&self, uri: &axum::http::Uri, default_port: u16) -> Result<JoinReport, &'static str> {
        let query = axum::extract::Query::<Vec<(String, String)>>::try_from_uri(uri);
        let pairs = query.map(|query| query.0).unwrap_or_default();
        let hosts: Vec<_> = pairs.iter().filter(|(name, _)| name == "address").map(|(_, host)| host).collect();
        if !(1..=ADDRESSES_MAX).contains(&hosts.len()) {
            return Err("missing address to join; give 1 to 64 as `?address=HOST:PORT`");
        }

        // Every host is tried, and the failures are reported only if none could be joined.
        let mut failures = Vec::new();
        for host in &hosts {
            if let Err(error) = self.join(&with_default_port(host, default_port)).await {
                failures.push(format!("Failed to join {host}: {}", ErrorChain(&error)));
            }
        }
        let num_joined = hosts.len() - failures.len();
        Ok(JoinReport { num_joined, error: if num_joined == 0 { failures.join("; ") } else { String::new() } })
    }

    async fn request(&self, address: SocketAddr) -> Result<(), JoinPeerError> {
        let (reply, outcome) = oneshot::channel();
        self.0.requests.send((address, reply)).await.map_err(|_| JoinPeerError::Interrupted)?;
        outcome.await.map_err(|_| JoinPeerError::Interrupted)?
    }

    /// Handles the requests, one at a time. Never returns.
    pub(crate) async fn serve<F: Future<Output = Result<(), JoinPeerError>>>(&self, join: impl Fn(SocketAddr) -> F) {
        let mut inbox = self.0.inbox.lock().await;
        while let Some((address, reply)) = inbox.recv().await {
            // A request whose caller has given up must not take effect later.
            if !reply.is_closed() {
                let _ = reply.send(join(address).await);
            }
        }
    }

    pub(crate) fn merge_target(&self) -> &watch::Sender<Option<SocketAddr>> {
        &self.0.merge_target
    }

    pub(crate) fn met(&self) -> Vec<(String, SocketAddr)> {
        self.0.met.lock().clone()
    }

    pub(crate) fn set_met(&self, met: Vec<(String, SocketAddr)>) {
        *self.0.met.lock() = met;
    }
}

fn with_default_port(host: &str, port: u16) -> String {
    match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(address) => SocketAddr::new(address, port).to_string(),
        Err(_) if host.contains(':') => host.to_owned(),
        Err(_) => format!("{host}:{port}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn one_joined_address_is_a_success() {
        let joiner = Joiner::default();
        let serving = joiner.serve(async |address: SocketAddr| match address.port() {
            4647 => Ok(()),
            _ => Err(JoinPeerError::Failed("refused".to_owned())),
        });
        let join = async |query: &str| joiner.join_all(&format!("/?{query}").parse().unwrap(), 4647).await;
        let requests = async {
            let both = join("address=127.0.0.1&address=127.0.0.1%3A1&address=::1").await;
            assert_eq!(both, Ok(JoinReport { num_joined: 2, error: String::new() }));
            assert_eq!(join("address=127.0.0.1:1").await.unwrap().error, "Failed to join 127.0.0.1:1: refused");
            assert!(join("address=127.0.0.1:x").await.unwrap().error.contains("failed to resolve"));
            assert!(join("node=a").await.is_err());
        };
        tokio::select! {
            () = serving => unreachable!("it has no end"),
            () = requests => {}
        }
    }
}
