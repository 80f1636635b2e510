//! The proxy of one allocation: a thread in its network namespace, with listeners for its upstreams, its services and
//! their health checks.

use crate::connection::{serve_exposed, serve_inbound, serve_outbound, set_socket_options};
use crate::handshake_limit::HandshakeLimit;
use crate::protocol::{AllocListeners, Endpoint, Exposed, Inbound, Outbound};
use crate::stats::Stats;
use model::ConnectRules;
use nix::sched::{CloneFlags, setns};
use pki::MtlsConfigs;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

/// Open connections per address; more wait in the kernel. Each address has its own limit, so that checks get through
/// to a busy service.
const CONNECTIONS_MAX: usize = 4096;
/// Connections that wait for being accepted, per address.
const BACKLOG: u32 = 1024;
/// Interval for retrying to listen: a program of the allocation may have taken the port.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(1);
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// State that all connections share.
pub struct Context {
    pub config: watch::Receiver<Arc<MeshConfig>>,
    pub stats: Arc<Stats>,
    seeds: AtomicU64,
}

#[derive(Default)]
pub struct MeshConfig {
    pub rules: ConnectRules,
    pub destinations: BTreeMap<String, Vec<Endpoint>>,
    /// By service of this node; only those with a certificate.
    pub tls: BTreeMap<String, MtlsConfigs>,
}

/// Handle to an allocation's thread. When it is dropped, the allocation's connections are closed.
pub struct AllocProxy {
    /// The network namespace's device and inode.
    netns: (u64, u64),
    desired: watch::Sender<Desired>,
    applied: watch::Receiver<Applied>,
}

#[derive(Clone, Default)]
struct Desired {
    listeners: AllocListeners,
    version: u64,
    /// Stop accepting, and exit after the last connection.
    drain: bool,
}

#[derive(Clone, Default)]
struct Applied {
    /// The version of [`Desired`] that is in effect.
    version: u64,
    problem: Option<String>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum ListenerSpec {
    Inbound(Inbound),
    Outbound(Outbound),
    Exposed(Exposed),
}

impl Context {
    /// `seed` is random, so that nodes do not choose the same instances.
    pub fn new(state: watch::Receiver<Arc<MeshConfig>>, stats: Arc<Stats>, seed: u64) -> Self {
        Self { config: state, stats, seeds: AtomicU64::new(seed) }
    }

    pub fn seed(&self) -> u64 {
        // An odd step far from those of the generator that this seeds.
        self.seeds.fetch_add(0xd134_2543_de82_ef95, Ordering::Relaxed)
    }
}

impl AllocProxy {
    pub fn start(listeners: AllocListeners, context: Arc<Context>) -> io::Result<Self> {
        let netns = netns_id(&listeners.netns)?;
        let file = File::open(&listeners.netns)?;
        let (desired, updates) = watch::channel(Desired { listeners, version: 1, drain: false });
        let (report, applied) = watch::channel(Applied::default());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        thread::Builder::new()
            .name("allocation".to_owned())
            .spawn(move || run(&runtime, &file, updates, &report, context))?;
        Ok(Self { netns, desired, applied })
    }

    /// Whether the allocation still has the network namespace that the thread is in.
    pub fn is_in(&self, netns: &Path) -> bool {
        netns_id(netns).is_ok_and(|found| found == self.netns) && !self.desired.is_closed()
    }

    pub fn update(&self, listeners: &AllocListeners) {
        self.desired.send_if_modified(|desired| {
            let differs = desired.listeners != *listeners;
            if differs {
                (desired.listeners, desired.version) = (listeners.clone(), desired.version + 1);
            }
            differs
        });
    }

    /// Waits until the last update has been applied. Returns the problem, if there is one.
    pub async fn wait_applied(&mut self) -> Option<String> {
        let version = self.desired.borrow().version;
        let settled = timeout(APPLY_TIMEOUT, self.applied.wait_for(|applied| applied.version >= version)).await;
        match settled {
            Ok(Ok(applied)) => applied.problem.clone(),
            Ok(Err(_)) => Some("the proxy thread has exited".to_owned()),
            Err(_) => Some("timed out waiting for the proxy thread".to_owned()),
        }
    }

    /// Stops accepting connections. Resolves when the last one has ended.
    pub async fn drain(mut self) {
        self.desired.send_modify(|desired| desired.drain = true);
        while self.applied.changed().await.is_ok() {}
    }
}

fn netns_id(netns: &Path) -> io::Result<(u64, u64)> {
    fs::metadata(netns).map(|file| (file.dev(), file.ino()))
}

fn run(
    runtime: &Runtime,
    netns: &File,
    mut updates: watch::Receiver<Desired>,
    report: &watch::Sender<Applied>,
    context: Arc<Context>,
) {
    if let Err(errno) = setns(netns, CloneFlags::CLONE_NEWNET) {
        let version = updates.borrow().version;
        report.send_replace(Applied {
            version,
            problem: Some(format!("failed to enter the network namespace: {errno}")),
        });
        return;
    }
    runtime.block_on(serve_listeners(&mut updates, report, &context));
}

/// Serves until the handle is dropped, or until the last connection of a drain.
async fn serve_listeners(
    updates: &mut watch::Receiver<Desired>,
    report: &watch::Sender<Applied>,
    context: &Arc<Context>,
) {
    // Every connection holds a sender, so the channel closes with the last one.
    let (connected, mut last) = mpsc::channel(1);
    let mut open: BTreeMap<ListenerSpec, Listener> = BTreeMap::new();
    loop {
        let Desired { listeners, version, drain } = updates.borrow_and_update().clone();
        let desired = if drain { Vec::new() } else { listener_specs(&listeners) };
        for (_, removed) in open.extract_if(.., |spec, _| !desired.contains(spec)) {
            removed.close().await;
        }
        if drain {
            drop(connected);
            tokio::select! {
                _ = last.recv() => return,
                _ = updates.changed() => return,
            }
        }
        let mut problem = None;
        for spec in desired {
            if open.contains_key(&spec) {
                continue;
            }
            match Listener::open(&spec, context, &connected) {
                Ok(listening) => drop(open.insert(spec, listening)),
                Err(error) => problem = Some(format!("failed to listen on {}: {error}", spec.address())),
            }
        }
        let retry = problem.is_some();
        report.send_replace(Applied { version, problem });
        tokio::select! {
            changed = updates.changed() => if changed.is_err() { return },
            () = sleep(BIND_RETRY_INTERVAL), if retry => {}
        }
    }
}

fn listener_specs(listeners: &AllocListeners) -> Vec<ListenerSpec> {
    let inbound = listeners.inbound.iter().cloned().map(ListenerSpec::Inbound);
    let outbound = listeners.outbound.iter().cloned().map(ListenerSpec::Outbound);
    inbound.chain(outbound).chain(listeners.exposed.iter().cloned().map(ListenerSpec::Exposed)).collect()
}

impl ListenerSpec {
    fn address(&self) -> SocketAddr {
        match self {
            Self::Inbound(spec) => spec.listen,
            Self::Outbound(spec) => spec.listen,
            Self::Exposed(spec) => spec.listen,
        }
    }

    async fn serve(&self, client: TcpStream, context: &Context, handshakes: &HandshakeLimit) {
        if set_socket_options(&client).is_err() {
            return;
        }
        match self {
            Self::Inbound(spec) => serve_inbound(client, spec, context, handshakes).await,
            Self::Outbound(spec) => serve_outbound(client, spec, context).await,
            Self::Exposed(spec) => serve_exposed(client, spec).await,
        }
    }
}

/// A listening socket and the task that serves it.
struct Listener {
    closing: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl Listener {
    fn open(spec: &ListenerSpec, context: &Arc<Context>, connected: &mpsc::Sender<()>) -> io::Result<Self> {
        let listener = listen(spec.address())?;
        let (closing, closed) = watch::channel(false);
        let (spec, context) = (Arc::new(spec.clone()), Arc::clone(context));
        let task = tokio::spawn(accept(listener, closed, spec, context, connected.clone()));
        Ok(Self { closing, task })
    }

    /// Closes the socket, after accepting the connections in its backlog.
    async fn close(self) {
        self.closing.send_replace(true);
        let _ = self.task.await;
    }
}

async fn accept(
    listener: TcpListener,
    mut closed: watch::Receiver<bool>,
    spec: Arc<ListenerSpec>,
    context: Arc<Context>,
    connected: mpsc::Sender<()>,
) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let handshakes = Arc::new(HandshakeLimit::default());
    let serve = |client: TcpStream, permit: Option<OwnedSemaphorePermit>| {
        let (spec, context, handshakes) = (Arc::clone(&spec), Arc::clone(&context), Arc::clone(&handshakes));
        let connected = connected.clone();
        tokio::spawn(async move {
            spec.serve(client, &context, &handshakes).await;
            drop((permit, connected));
        });
    };
    loop {
        let accepted = async {
            let permit = Arc::clone(&permits).acquire_owned().await.ok();
            (listener.accept().await, permit)
        };
        tokio::select! {
            (accepted, permit) = accepted => match accepted {
                Ok((client, _)) => serve(client, permit),
                // Out of memory or file descriptors; others may end soon.
                Err(_) => sleep(Duration::from_millis(10)).await,
            },
            _ = closed.changed() => break,
        }
    }
    let Ok(listener) = listener.into_std() else { return };
    while let Ok((client, _)) = listener.accept() {
        let client = client.set_nonblocking(true).and_then(|()| TcpStream::from_std(client));
        client.into_iter().for_each(|client| serve(client, Arc::clone(&permits).try_acquire_owned().ok()));
    }
}

/// A successor of this process listens on the same ports before this one stops.
fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.set_reuseport(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}
