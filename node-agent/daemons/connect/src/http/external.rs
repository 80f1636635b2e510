//! A terminating gateway's connections to services outside the mesh, with TLS if its entry asks for that.

use crate::http::protocol::External;
use crate::net::Netns;
use ingress::embed::Stream;
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::net::{TcpStream, lookup_host};
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

/// For one instance: the lookup of its name, the connection and the handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const ATTEMPTS_MAX: usize = 3;
/// Files are read again after this long, so that renewed certificates take effect.
const FILES_KEPT_FOR: Duration = Duration::from_secs(30);
/// A CA file below these stands for the node's own bundle, as it would for that of a proxy's container.
const SYSTEM_DIRECTORIES: [&str; 2] = ["/etc/ssl", "/etc/pki"];

#[derive(Debug, thiserror::Error)]
enum ExternalError {
    #[error("the service behind the gateway has no healthy instance")]
    NoInstance,
    #[error("failed to connect to {host}:{port}: {cause}")]
    Connect { host: String, port: u16, cause: io::Error },
    #[error("failed to open `{path}` in the gateway's allocation directory: {cause}; put it below /alloc")]
    File { path: String, cause: io::Error },
    #[error("`CertFile` and `KeyFile` are only valid together; set both")]
    HalfKeyPair,
    #[error("invalid `CAFile`, `CertFile` or `KeyFile`: {0}")]
    Tls(pki::external::TlsConfigError),
}

/// Opens one worker's connections to external services.
#[derive(Default)]
pub struct Connector {
    round_robin: Cell<usize>,
    /// The TLS configuration of each service, with the time at which its files were read.
    configs: RefCell<HashMap<External, (ClientConfig, Instant)>>,
}

/// An open connection, and the host that it goes to.
pub struct Connected {
    pub stream: Stream,
    pub instance: (String, u16),
}

impl From<ExternalError> for io::Error {
    fn from(error: ExternalError) -> Self {
        Self::other(error)
    }
}

impl Connector {
    /// Connects to the next instance in round-robin order, or else to one of those that follow it.
    pub async fn connect(&self, external: &External, netns: &Netns, is_http2: bool) -> io::Result<Connected> {
        let count = external.instances.len();
        let first = self.round_robin.replace(self.round_robin.get().wrapping_add(1)) % count.max(1);
        let mut last_error = ExternalError::NoInstance.into();
        for instance in external.instances.iter().cycle().skip(first).take(count.min(ATTEMPTS_MAX)) {
            match self.connect_to(external, instance, netns, is_http2).await {
                Ok(stream) => return Ok(Connected { stream, instance: instance.clone() }),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    /// The certificate must be valid for the entry's `SNI`, or else for the instance's name or address.
    pub async fn connect_to(
        &self,
        external: &External,
        (host, port): &(String, u16),
        netns: &Netns,
        is_http2: bool,
    ) -> io::Result<Stream> {
        let config = self.config(external).await?;
        let connecting = timeout(CONNECT_TIMEOUT, async {
            let stream = open(host, *port, netns).await?;
            let Some(mut config) = config else { return Ok(stream.into()) };
            config.alpn_protocols = is_http2.then(|| b"h2".to_vec()).into_iter().collect();
            let name = ServerName::try_from(external.sni.as_ref().unwrap_or(host).clone()).map_err(io::Error::other)?;
            let stream = TlsConnector::from(std::sync::Arc::new(config)).connect(name, stream).await?;
            Ok(Stream::Layered(Box::new(stream)))
        });
        let connected = connecting.await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        Ok(connected.map_err(|cause| ExternalError::Connect { host: host.clone(), port: *port, cause })?)
    }

    /// The service's TLS configuration, or `None` if it is reached without TLS.
    async fn config(&self, external: &External) -> io::Result<Option<ClientConfig>> {
        let External { ca_file, cert_file, key_file, sni, .. } = external;
        if [ca_file, cert_file, key_file, sni].iter().all(|setting| setting.is_none()) {
            return Ok(None);
        }
        self.configs.borrow_mut().retain(|_, (_, read_at)| read_at.elapsed() < FILES_KEPT_FOR);
        if let Some((config, _)) = self.configs.borrow().get(external) {
            return Ok(Some(config.clone()));
        }
        let owned = external.clone();
        let config = spawn_blocking(move || read_config(&owned)).await??;
        self.configs.borrow_mut().insert(external.clone(), (config.clone(), Instant::now()));
        Ok(Some(config))
    }
}

/// Resolves the host with the node's resolver, and connects to the first of its addresses that accepts.
async fn open(host: &str, port: u16, netns: &Netns) -> io::Result<TcpStream> {
    let mut addresses: Vec<_> = lookup_host((host, port)).await?.collect();
    // Try IPv4 first, because an allocation's IPv6 address is only valid inside the cluster.
    addresses.sort_by_key(std::net::SocketAddr::is_ipv6);
    let mut last_error = io::ErrorKind::HostUnreachable.into();
    for address in addresses {
        match netns.connect(address).await {
            Ok(stream) => return Ok(stream),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// Reads the service's TLS files from the gateway's allocation directory. This blocks.
fn read_config(external: &External) -> Result<ClientConfig, ExternalError> {
    let ca = open_tls_file(external, external.ca_file.as_deref().filter(|path| !is_system_bundle(path)))?;
    let certificate = open_tls_file(external, external.cert_file.as_deref())?;
    let key = open_tls_file(external, external.key_file.as_deref())?;
    let pair = match (&certificate, &key) {
        (Some(certificate), Some(key)) => Some((path_of(certificate), path_of(key))),
        (None, None) => None,
        _ => return Err(ExternalError::HalfKeyPair),
    };
    pki::external::client_config(ca.as_ref().map(path_of).as_deref(), pair.as_ref()).map_err(ExternalError::Tls)
}

fn is_system_bundle(path: &str) -> bool {
    SYSTEM_DIRECTORIES.iter().any(|directory| Path::new(path).starts_with(directory))
}

fn open_tls_file(external: &External, path: Option<&str>) -> Result<Option<File>, ExternalError> {
    let Some(path) = path else { return Ok(None) };
    match open_below(&external.alloc_dir, path) {
        Ok(file) => Ok(Some(file)),
        Err(cause) => Err(ExternalError::File { path: path.to_owned(), cause }),
    }
}

/// A path that leads to exactly this open file, whatever has happened to its name since it was checked.
fn path_of(file: &File) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()))
}

/// Whoever submits a job chooses the path and can make links there, so neither may lead to the node's own keys.
fn open_below(root: &Path, path: &str) -> io::Result<File> {
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let file = File::from(openat2(File::open(root)?, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), resolve)?);
    if file.metadata()?.is_file() { Ok(file) } else { Err(io::Error::other("it is not a regular file")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_outside_the_allocation_cannot_be_named() {
        let node = tempfile::tempdir().unwrap();
        let root = node.path().join("gateway");
        let secret = node.path().join("node.key");
        std::fs::create_dir_all(root.join("alloc")).unwrap();
        std::fs::write(&secret, "").unwrap();
        std::fs::write(root.join("alloc/own.key"), "").unwrap();
        std::os::unix::fs::symlink(&secret, root.join("alloc/link.key")).unwrap();
        let paths =
            ["/alloc/own.key", "alloc/own.key", "../node.key", secret.to_str().unwrap(), "/alloc/link.key", "/alloc"];
        assert_eq!(paths.map(|path| open_below(&root, path).is_ok()), [true, true, false, false, false, false]);
    }
}
