//! How the two processes find each other, in whichever order they start. Nomad's `consul.address` says which Consul it
//! belongs to, so that address names an abstract Unix socket: the first process binds it, the second connects. The name
//! is private to the network namespace, needs no directory that both users may write, and disappears with its process.

use super::link::{Message, PeerConnection};
use crate::users;
use anyhow::{Result, ensure};
use cli_base::program::Program;
use config::Settings;
use nix::unistd::geteuid;
use std::net::{IpAddr, ToSocketAddrs, UdpSocket};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Semaphore, mpsc};

const CONSUL_PORT: u16 = 8500;
const HELLO_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause while the name is held by a process that this one cannot pair with, such as another Nomad.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The names of a Consul agent: one for each listener of its HTTP API.
pub fn consul_names(settings: &Settings) -> Vec<String> {
    let listeners = &settings.listeners.consul;
    let http = listeners.has_tcp().then(|| settings.ports.consul.unwrap_or(CONSUL_PORT));
    let ports = http.into_iter().chain(settings.ports.consul_https).filter(|port| *port != 0);
    let sockets = listeners.unix_sockets.iter().map(|path| socket_name(&path.to_string_lossy()));
    ports.map(|port| port.to_string()).chain(sockets).collect()
}

/// The name of the Consul agent at Nomad's `consul.address`, if that is on this machine.
pub fn nomad_name(address: Option<&str>) -> Option<String> {
    let Some(address) = address.filter(|address| !address.is_empty()) else { return Some(CONSUL_PORT.to_string()) };
    if let Some(path) = address.strip_prefix("unix://") {
        return Some(socket_name(path));
    }
    let host_port = address.rsplit("://").next()?.trim_end_matches('/');
    let found = host_port.to_socket_addrs().or_else(|_| (host_port, CONSUL_PORT).to_socket_addrs());
    let is_own = |address: IpAddr| UdpSocket::bind((address, 0)).is_ok();
    found.ok()?.find(|found| is_own(found.ip())).map(|found| found.port().to_string())
}

/// Abstract names are limited to 107 bytes, so only the end of a long path counts.
fn socket_name(path: &str) -> String {
    path[path.ceil_char_boundary(path.len().saturating_sub(80))..].to_owned()
}

/// Keeps looking for the other process under these names. When it returns, a process that was already there has been
/// found.
pub async fn start(program: Program, names: Vec<String>) -> mpsc::Receiver<PeerConnection> {
    let (links, receiver) = mpsc::channel(1);
    let vacancy = Arc::new(Semaphore::new(1));
    for name in names {
        let Ok(address) = net::SocketAddr::from_abstract_name(format!("meshctl/consul/{name}")) else { continue };
        let seeker = Seeker { program, address, vacancy: vacancy.clone(), links: links.clone() };
        let mut listener = seeker.bind_or_connect().await;
        tokio::spawn(async move {
            loop {
                match &listener {
                    Some(listener) => seeker.accept(listener).await,
                    None => {
                        tokio::time::sleep(RETRY_INTERVAL).await;
                        listener = seeker.bind_or_connect().await;
                    }
                }
            }
        });
    }
    receiver
}

struct Seeker {
    program: Program,
    address: net::SocketAddr,
    /// Has a permit while this process is not paired.
    vacancy: Arc<Semaphore>,
    links: mpsc::Sender<PeerConnection>,
}

impl Seeker {
    async fn bind_or_connect(&self) -> Option<UnixListener> {
        if let Ok(listener) = net::UnixListener::bind_addr(&self.address) {
            listener.set_nonblocking(true).ok()?;
            return UnixListener::from_std(listener).ok();
        }
        if self.vacancy.available_permits() > 0 {
            let path = [b"\0", self.address.as_abstract_name()?].concat();
            self.greet(UnixStream::connect(String::from_utf8(path).ok()?).await.ok()?).await;
        }
        None
    }

    async fn accept(&self, listener: &UnixListener) {
        match listener.accept().await {
            Ok((stream, _)) => self.greet(stream).await,
            Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }

    async fn greet(&self, stream: UnixStream) {
        match tokio::time::timeout(HELLO_TIMEOUT, self.try_greet(stream)).await {
            // The supervisor is gone only while the process exits.
            Ok(Ok(link)) => drop(self.links.send(link).await),
            Ok(Err(error)) => tracing::trace!("not sharing the node: {error:#}"),
            Err(_) => tracing::trace!("not sharing the node: the other process does not answer"),
        }
    }

    async fn try_greet(&self, stream: UnixStream) -> Result<PeerConnection> {
        let peer = stream.peer_cred()?;
        let other = other_program(self.program);
        if !is_trusted(peer.uid(), other) {
            static WARNING: std::sync::Once = std::sync::Once::new();
            let uid = peer.uid();
            WARNING.call_once(|| {
                tracing::warn!(
                    "not sharing the node with the agent of user {uid}; to share it, run `{other} agent` as root, as the \
                     user {other}, or as the same user as this agent"
                );
            });
            anyhow::bail!("user {uid} is not trusted");
        }
        let mut link = PeerConnection::new(stream, (peer.uid(), peer.gid()), self.vacancy.clone().try_acquire_owned()?);
        link.send(&Message::Hello(self.program)).await?;
        ensure!(matches!(link.receive().await?, Message::Hello(found) if found == other), "it is not `{other} agent`");
        Ok(link)
    }
}

pub fn other_program(program: Program) -> Program {
    if program == Program::Nomad { Program::Consul } else { Program::Nomad }
}

/// The processes give each other the cluster's secrets, and any user can bind an abstract name. Trusted are root, this
/// process's user, the user who started it with `sudo`, and the user that is named after the other program.
fn is_trusted(uid: u32, other: Program) -> bool {
    let sudo_user = std::env::var("SUDO_UID").ok().and_then(|text| text.parse().ok());
    let named_user = users::find(other.name()).map(|(uid, _)| uid);
    [Some(0), Some(geteuid().as_raw()), sudo_user, named_user].contains(&Some(uid))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nomad_looks_for_consul_only_on_this_machine() {
        for (address, expected) in [
            (None, Some("8500")),
            (Some("127.0.0.1:9500"), Some("9500")),
            (Some("https://127.0.0.1:8501/"), Some("8501")),
            (Some("127.0.0.1"), Some("8500")),
            (Some("unix:///run/consul.sock"), Some("/run/consul.sock")),
            (Some("192.0.2.1:8500"), None),
        ] {
            assert_eq!(nomad_name(address).as_deref(), expected, "{address:?}");
        }
    }

    #[tokio::test]
    async fn a_consul_pairs_with_one_nomad_only() {
        let names = || vec![format!("test-{}", std::process::id())];
        let mut consul = start(Program::Consul, names()).await;
        let mut second_consul = start(Program::Consul, names()).await;
        assert!(second_consul.try_recv().is_err());
        let mut nomad = start(Program::Nomad, names()).await;
        let _links = (nomad.try_recv().unwrap(), consul.recv().await.unwrap());
        assert!(start(Program::Nomad, names()).await.try_recv().is_err());
    }
}
