//! Finds out whether an instance keeps an idle HTTP connection for longer than the node's load balancer does. Only then
//! may the balancer's connections end at the instance: otherwise a request may be sent while the instance closes one.

use model::{Allocation, CheckKind, Service};
use route_tags::Route;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpSocket;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// An instance with exactly the balancer's timeout must not pass.
const MARGIN: Duration = Duration::from_secs(1);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// A response may have this many parts. One that never ends leaves no idle connection to judge.
const READS_MAX: usize = 1000;
/// An application that is still starting may fail or close connections, so a probe is repeated.
const ATTEMPTS: u32 = 4;
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// The probes of one process of a task.
#[derive(Default)]
pub(super) struct KeepAliveProbes {
    started: BTreeSet<u16>,
    running: JoinSet<Option<u16>>,
    passed: BTreeSet<u16>,
}

/// The request with which to probe a service; `None` if it has no route that could do without the ingress. It is that of
/// the service's check, which the application expects anyway, or else one that asks for nothing to be done.
pub(super) fn request_for(alloc: &Allocation, service: &Service) -> Option<String> {
    let mut routes = alloc.tags_of(service).iter().filter_map(|tag| Route::parse(tag)?.ok());
    let is_http = |route: &Route| route.rules.as_ref().is_ok_and(|rules| rules.upstream == route_tags::Upstream::Http);
    let route = routes.find(is_http)?;
    let check = service.checks.iter().filter(|check| check.port_label.is_none()).find_map(|check| match &check.kind {
        CheckKind::Http { method, path, tls: None, .. } if ["", "GET"].contains(&method.as_str()) => Some(path),
        _ => None,
    });
    let is_target = |path: &&String| path.starts_with('/') && path.bytes().all(|byte| byte.is_ascii_graphic());
    let line = check.filter(is_target).map_or_else(|| "OPTIONS /".to_owned(), |path| format!("GET {path}"));
    let is_name = model::validation::is_host_name(&route.host);
    let host = if is_name { &route.host } else { "localhost" };
    Some(format!("{line} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: meshctl keep-alive probe\r\n\r\n"))
}

impl KeepAliveProbes {
    /// Probes each port once, as soon as it has a listener.
    pub fn start(
        &mut self,
        requests: &BTreeMap<u16, String>,
        listeners: &[SocketAddr],
        netns: Option<&PathBuf>,
        balancer_idle_timeout: Duration,
    ) {
        for listener in listeners.iter().filter(|listener| listener.is_ipv4()) {
            let port = listener.port();
            let Some(request) = requests.get(&port).filter(|_| self.started.insert(port)) else { continue };
            let address = if listener.ip().is_unspecified() { (Ipv4Addr::LOCALHOST, port).into() } else { *listener };
            let idle_min = balancer_idle_timeout + MARGIN;
            let probe = Probe { netns: netns.cloned(), address, request: request.clone(), idle_min };
            self.running.spawn(probe.run());
        }
    }

    /// Resolves when a further port has passed.
    pub async fn changed(&mut self) {
        while let Some(outcome) = self.running.join_next().await {
            if let Ok(Some(port)) = outcome {
                self.passed.insert(port);
                return;
            }
        }
        std::future::pending().await
    }

    pub fn passed(&self) -> Vec<u16> {
        self.passed.iter().copied().collect()
    }
}

struct Probe {
    netns: Option<PathBuf>,
    address: SocketAddr,
    request: String,
    idle_min: Duration,
}

impl Probe {
    /// Returns the port if it passes.
    async fn run(self) -> Option<u16> {
        let port = self.address.port();
        for attempt in 1..=ATTEMPTS {
            match self.hold_connection().await {
                Ok(()) => return Some(port),
                Err(error) if attempt == ATTEMPTS => {
                    tracing::info!(port, %error, "the instance keeps no idle connection, so it stays behind the ingress");
                }
                Err(_) => sleep(RETRY_PAUSE * attempt.pow(3)).await,
            }
        }
        None
    }

    async fn hold_connection(&self) -> io::Result<()> {
        // From inside the task's network, no proxy of the service mesh comes in between.
        let netns = self.netns.clone();
        let open = move || match netns {
            Some(netns) => bpf_loader::in_netns(&netns, TcpSocket::new_v4).map_err(io::Error::other)?,
            None => TcpSocket::new_v4(),
        };
        let socket = tokio::task::spawn_blocking(open).await??;
        let mut stream = timeout(RESPONSE_TIMEOUT, socket.connect(self.address)).await??;
        stream.write_all(self.request.as_bytes()).await?;

        let mut version = [0; 9];
        timeout(RESPONSE_TIMEOUT, stream.read_exact(&mut version)).await??;
        if version != *b"HTTP/1.1 " {
            return Err(io::Error::other("it does not answer in HTTP/1.1"));
        }
        let mut discarded = vec![0; 16 << 10];
        for _ in 0..READS_MAX {
            let Ok(read) = timeout(self.idle_min, stream.read(&mut discarded)).await else { return Ok(()) };
            if read? == 0 {
                return Err(io::Error::other(format!("it has closed the connection within {:?}", self.idle_min)));
            }
        }
        Err(io::Error::other("its response does not end"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    async fn passes(response: &'static str, closes_after: Duration) -> bool {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.read_exact(&mut [0; 4]).await.unwrap();
            stream.write_all(response.as_bytes()).await.unwrap();
            sleep(closes_after).await;
        });
        let probe = Probe { netns: None, address, request: "ping".to_owned(), idle_min: Duration::from_millis(500) };
        probe.hold_connection().await.is_ok()
    }

    #[tokio::test]
    async fn only_an_http_1_1_server_that_outlasts_the_balancer_passes() {
        let never = Duration::from_secs(3600);
        assert!(passes("HTTP/1.1 405 No\r\nContent-Length: 0\r\n\r\n", never).await);
        assert!(!passes("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n", Duration::from_millis(10)).await);
        assert!(!passes("HTTP/1.0 200 OK\r\nContent-Length: 0\r\n\r\n", never).await);
    }
}
