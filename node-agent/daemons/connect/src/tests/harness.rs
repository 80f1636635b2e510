//! Mesh processes with fakes for their agents and for the socket hooks, and programs that talk through them.

use crate::net::RedirectHooks;
use crate::protocol::*;
use crate::{DAEMON, process};
use bpf_loader::Redirected;
use daemon::{DaemonClient, DaemonConnection, DaemonDir};
use model::{ServiceIdentity, namespace};
use parking_lot::Mutex;
use pki::{CertificateAuthority, Credentials, KeyAndRequest};
use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::timeout;
use traffic::MeshRefusal;

pub const HOUR: Duration = Duration::from_secs(3600);

/// A node's mesh proxy, and what its agent wants of it.
pub struct TestNode {
    dir: tempfile::TempDir,
    pub connection: DaemonConnection,
    pub update: Update,
    pub hooks: Arc<Hooks>,
}

/// Stands in for the kernel's side of redirection.
#[derive(Default)]
pub struct Hooks {
    /// The latest one.
    listener: Mutex<Option<SocketAddr>>,
    /// By the client's port.
    redirects: Mutex<BTreeMap<u16, Redirected>>,
    /// The addresses that instances were to see.
    pub callers: Mutex<Vec<SocketAddr>>,
}

/// Gives the test a network namespace, which the threads and commands that it starts inherit. Returns its CA.
pub fn isolate() -> CertificateAuthority {
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("root");
    assert!(std::process::Command::new("ip").args(["link", "set", "lo", "up"]).status().expect("ip").success());
    CertificateAuthority::create().expect("a CA")
}

/// An address that nothing listens at, and that the kernel gives to no other socket.
pub fn free() -> SocketAddr {
    thread_local!(static LAST: std::cell::Cell<u16> = const { std::cell::Cell::new(2000) });
    LAST.set(LAST.get() + 1);
    (Ipv4Addr::LOCALHOST, LAST.get()).into()
}

pub async fn soon<T>(future: impl Future<Output = T>) -> T {
    timeout(Duration::from_secs(20), future).await.expect("in time")
}

pub fn sign(authority: &CertificateAuthority, request: &str, service: &str, validity: Duration) -> String {
    let (namespace, name) = namespace::split(service);
    let identity = ServiceIdentity {
        trust_domain: "test.mesh".to_owned(),
        namespace: namespace.to_owned(),
        datacenter: "dc1".to_owned(),
        service: name.to_owned(),
    };
    authority.sign_service(request, &identity, validity).expect("signs")
}

/// For a program that speaks TLS itself.
pub fn credentials(authority: &CertificateAuthority, service: &str) -> Credentials {
    let own = KeyAndRequest::generate().expect("a key");
    let signed = sign(authority, &own.request_pem, service, HOUR);
    Credentials::from_pem(&authority.certificate_pem(), &signed, &own.key_pem).expect("credentials")
}

impl TestNode {
    /// Without an intention, the default denies.
    pub async fn start(authority: &CertificateAuthority) -> Self {
        let dir = tempfile::tempdir().expect("dir");
        let hooks = Arc::<Hooks>::default();
        let connection = launch(dir.path(), &hooks, async {}).await;
        let update = Update {
            authorities: authority.certificate_pem(),
            rules: Some(vec![("*".to_owned(), "*".to_owned(), false)]),
            destinations: Some(BTreeMap::new()),
            ..Update::default()
        };
        Self { dir, connection, update, hooks }
    }

    /// Starts a successor, and returns when it has taken over.
    pub async fn replace(&mut self) {
        self.connection = launch(self.dir.path(), &self.hooks, self.connection.closed()).await;
    }

    pub fn alloc(&mut self, name: &str) -> &mut AllocListeners {
        let served = self.update.allocs.entry(name.to_owned()).or_default().get_or_insert_default();
        served.netns = "/proc/thread-self/ns/net".into();
        served
    }

    /// Adds a service with a sidecar port. Returns its program's listener.
    pub async fn sidecar(&mut self, name: &str) -> TcpListener {
        let listen = free();
        let to = free();
        let inbound = Inbound { listen, service: name.to_owned(), to, settings: ProxyOptions::default() };
        self.alloc(name).inbound.push(inbound);
        self.add_endpoint(name, listen);
        TcpListener::bind(to).await.expect("binds")
    }

    pub fn add_endpoint(&mut self, destination: &str, address: SocketAddr) -> &mut Endpoint {
        let endpoints = self.update.destinations.get_or_insert_default().entry(destination.to_owned()).or_default();
        endpoints.push(Endpoint {
            address,
            weight: 1,
            datacenter: "dc1".to_owned(),
            native: false,
            service: None,
            named_only: false,
        });
        endpoints.last_mut().expect("just added")
    }

    /// Adds an upstream. Returns where it is reached.
    pub fn upstream(&mut self, source: &str, destination: &str) -> SocketAddr {
        let listen = free();
        let service = source.to_owned();
        let destination = destination.to_owned();
        let outbound = Outbound { listen, service, destination, datacenter: None, settings: ProxyOptions::default() };
        self.alloc(source).outbound.push(outbound);
        listen
    }

    pub fn allow(&mut self, source: &str, destination: &str, allow: bool) {
        self.update.rules.get_or_insert_default().push((source.to_owned(), destination.to_owned(), allow));
    }

    /// Puts everything into effect, as an agent and a server do.
    pub async fn sync(&mut self, authority: &CertificateAuthority) -> Status {
        self.sync_with(|request, service| sign(authority, request, service, HOUR)).await
    }

    pub async fn sync_with(&mut self, sign: impl Fn(&str, &str) -> String) -> Status {
        let requests = self.send().await.requests;
        let certificates =
            requests.iter().map(|(service, request)| (service.clone(), sign(request, service))).collect();
        let status = self.connection.call(&Update { certificates, ..self.update.clone() }).await.expect("is applied");
        assert_eq!(status.problems, BTreeMap::new());
        status
    }

    pub async fn send(&mut self) -> Status {
        self.connection.call(&self.update).await.expect("is applied")
    }

    pub async fn traffic(&mut self) -> Vec<TrafficEntry> {
        let mut entries = self.connection.call(&TakeTraffic).await.expect("an answer");
        entries.sort_by_key(|entry| (entry.destination.clone(), entry.instance, entry.transport));
        entries
    }

    /// Source, destination, reason and count.
    pub async fn refusals(&mut self) -> Vec<(String, String, MeshRefusal, u64)> {
        let entries = self.connection.call(&TakeRefusals).await.expect("an answer");
        entries.into_iter().map(|entry| (entry.source, entry.destination, entry.reason, entry.count)).collect()
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        DAEMON.stop(self.dir.path(), None).expect("ends");
    }
}

async fn launch(directory: &Path, hooks: &Arc<Hooks>, predecessor_left: impl Future<Output = ()>) -> DaemonConnection {
    let dir = DaemonDir {
        directory: directory.to_owned(),
        node: "0a0b0c0d".to_owned(),
        program: None,
        crashes: Default::default(),
    };
    let directory = directory.to_owned();
    let hooks = Arc::clone(hooks);
    thread::spawn(move || process::run_with(&directory, Box::new(move |_| Ok(Box::new(Arc::clone(&hooks))))));
    let client = DaemonClient::new(DAEMON, dir);
    soon(async {
        predecessor_left.await;
        loop {
            match client.attach() {
                Some(connection) => return connection,
                None => tokio::time::sleep(Duration::from_millis(1)).await,
            }
        }
    })
    .await
}

impl Hooks {
    /// Connects like a program whose connection the kernel has redirected, after choosing `backend` for it.
    pub async fn dial(&self, source: Ipv4Addr, original_destination: SocketAddr, backend: SocketAddr) -> TcpStream {
        let v4 = |address: SocketAddr| -> SocketAddrV4 { address.to_string().parse().expect("IPv4") };
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.bind((Ipv4Addr::LOCALHOST, 0).into()).expect("binds");
        let backend = Some(v4(backend));
        let redirect = Redirected {
            original_dst: v4(original_destination),
            backend,
            is_ipv6: false,
            source,
            cgroup: 0,
            needs_proxy: false,
        };
        self.redirects.lock().insert(socket.local_addr().expect("bound").port(), redirect);
        // A refusal may arrive at once. It is to fail the first use, and not this call.
        assert_eq!(rustix::net::connect(&socket, &self.listener()), Err(rustix::io::Errno::INPROGRESS));
        TcpStream::from_std(socket.as_fd().try_clone_to_owned().expect("a descriptor").into()).expect("a socket")
    }

    pub fn listener(&self) -> SocketAddr {
        self.listener.lock().expect("the process listens")
    }
}

impl RedirectHooks for Arc<Hooks> {
    fn listen(&self) -> io::Result<Vec<std::net::TcpListener>> {
        let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
        listener.set_nonblocking(true)?;
        *self.listener.lock() = Some(listener.local_addr()?);
        Ok(vec![listener])
    }

    fn redirect_of(&self, accepted: BorrowedFd<'_>) -> io::Result<Option<Redirected>> {
        let peer = std::net::TcpStream::from(accepted.try_clone_to_owned()?).peer_addr()?;
        Ok(self.redirects.lock().remove(&peer.port()))
    }

    fn redirect_of_syn(&self, _: u64, syn: &bpf_loader::Syn) -> io::Result<Option<Redirected>> {
        Ok(self.redirects.lock().get(&syn.client.port()).copied())
    }

    fn exempt(&self, _: BorrowedFd<'_>, caller: Option<SocketAddr>) -> io::Result<()> {
        self.callers.lock().extend(caller);
        Ok(())
    }
}

/// Sends everything, ends its side, and returns what comes back.
pub async fn exchange(mut stream: impl AsyncRead + AsyncWrite + Unpin, sent: &[u8]) -> io::Result<Vec<u8>> {
    soon(async {
        stream.write_all(sent).await?;
        stream.shutdown().await?;
        let mut received = Vec::new();
        stream.read_to_end(&mut received).await.map(|_| received)
    })
    .await
}

pub async fn exchange_at(address: SocketAddr, sent: &[u8]) -> io::Result<Vec<u8>> {
    exchange(TcpStream::connect(address).await?, sent).await
}

/// Answers each connection with [`reverse_one`].
pub fn reverse(listener: TcpListener) {
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(reverse_one(stream));
        }
    });
}

/// Answers with everything that was sent, in reverse, once it has all of it.
pub async fn reverse_one(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<()> {
    let mut received = Vec::new();
    stream.read_to_end(&mut received).await?;
    received.reverse();
    stream.write_all(&received).await?;
    stream.shutdown().await
}

/// Long enough for several buffers and keys.
pub fn long_message() -> Vec<u8> {
    (0..=250).collect::<Vec<u8>>().repeat(12_000)
}

pub fn is_reverse_of(received: &[u8], sent: &[u8]) -> bool {
    received.iter().eq(sent.iter().rev())
}

pub async fn accept(listener: &TcpListener) -> TcpStream {
    soon(listener.accept()).await.expect("accepts").0
}

/// Fails unless some bytes get from one to the other.
pub async fn assert_connected(from: &mut TcpStream, to: &mut TcpStream) {
    from.write_all(b"ping").await.expect("sends");
    assert_eq!(soon(to.read_u32()).await.expect("receives").to_be_bytes(), *b"ping");
}

pub async fn assert_reset(stream: &mut TcpStream) {
    let read = soon(stream.read(&mut [0])).await;
    assert_eq!(read.map_err(|error| error.kind()), Err(io::ErrorKind::ConnectionReset));
}

/// How many TCP connections have been made to an address, and are open or were so within the last minute.
pub fn connections_to(address: SocketAddr) -> usize {
    let table = std::fs::read_to_string("/proc/thread-self/net/tcp").expect("the kernel's table");
    let suffix = format!(":{:04X}", address.port());
    let client = |line: &str| {
        let ends: Vec<&str> = line.split_whitespace().skip(1).take(2).collect();
        let server = ends.iter().position(|end| end.ends_with(&suffix))?;
        Some(ends[1 - server].to_owned()).filter(|client| !client.ends_with(":0000"))
    };
    table.lines().filter_map(client).collect::<std::collections::BTreeSet<_>>().len()
}
