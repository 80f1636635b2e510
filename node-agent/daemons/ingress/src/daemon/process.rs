//! The `meshctl ingress` process: startup, handover and shutdown.
//!
//! ```text
//! main      requests of the agent, admin port, certificate reloads       worker    one per core: requests
//! ```

use crate::daemon::admin;
use crate::daemon::coordinator::Coordinator;
use crate::daemon::protocol::{AddTraffic, LISTENING, UPDATE};
use crate::filters::SharedFilters;
use crate::options::{Options, alternatives};
use crate::telemetry::access_log::AccessLog;
use crate::worker::{self, Listener, Protocol, WorkerConfig};
use daemon::{ControlEvent, ControlSocket, DaemonClient, DaemonDir, DaemonFailure, Handover};
use pki::{CertificateError, Certificates};
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::{Instant, interval, sleep, timeout};

/// Maximum number of connections waiting to be accepted.
const BACKLOG: i32 = 4096;
/// Interval for checking for changed certificates, passwords and exited threads.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval for emptying the workers' counters, and for reading the machine's addresses.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(5);
/// Time limit for a successor to accept this process's counts.
const PASS_ON_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit for active requests after the process was replaced. Remaining uploads and websockets are
/// aborted.
const REPLACED_DRAIN_TIMEOUT: Duration = Duration::from_secs(600);
/// The same limit when the machine shuts down, which has to wait for it.
const SHUTDOWN_DRAIN_TIMEOUT: Duration = Duration::from_secs(15);
/// The same limit after a stop request. The caller kills the process after five seconds.
const STOP_DRAIN_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("failed to {action}")]
    Io {
        action: &'static str,
        #[source]
        source: io::Error,
    },
    #[error("failed to listen on {address}; stop the program that uses it, or give the ingress another port")]
    Listen {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    #[error(transparent)]
    Certificates(#[from] CertificateError),
    #[error("failed to set up TLS")]
    Tls(#[from] rustls::Error),
}

type Worker = JoinHandle<io::Result<()>>;

/// Runs the ingress. All checks that may fail come before taking over from a running one.
pub fn run(directory: &Path, settings: &str) -> Result<(), DaemonFailure> {
    let options: Options = serde_json::from_str(settings)?;
    let certificates = options.secure.as_ref().and_then(|secure| secure.certificates.as_deref());
    let certificates = certificates.map(Certificates::read).transpose()?;
    context("open the access log", AccessLog::open(&options).map(drop))?;
    let filters = context("set up authentication, compression and error pages", SharedFilters::new(&options))?;
    let mut handover = Handover::request(directory);
    let sockets = listen(&options, inherited(&mut handover))?;
    let coordinator =
        Arc::new(Coordinator::new(options, filters, context("duplicate the listening sockets", copies(&sockets))?));
    context("close the listeners at other interfaces", coordinator.follow_addresses())?;
    if coordinator.options.prefers_cluster_certificates {
        coordinator.certificates.prefer_cluster();
    }
    coordinator.certificates.set_directory(certificates.iter().flat_map(Certificates::leaves).collect(), None);
    let update = handover.frames.iter().find(|(kind, _)| *kind == UPDATE);
    if let Some(change) = update.and_then(|(_, body)| serde_json::from_slice(body).ok()) {
        coordinator.apply(change);
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let workers = start(&coordinator, sockets)?;
        if coordinator.options.interfaces.is_some() {
            let watch =
                context("watch the machine's addresses", netlink::Watch::of_addresses().map_err(io::Error::other))?;
            tokio::spawn(watch_addresses(Arc::clone(&coordinator), watch));
        }
        let terminated = context("install the signal handler", signal(SignalKind::terminate()))?;
        let events = context("take over the control socket", ControlSocket::take_over(directory, handover))?;
        serve_control(&coordinator, directory, events, terminated, workers, certificates.as_ref()).await;
        coordinator.spans.flush();
        Ok(())
    })
}

/// Closes a new address at once. The next maintenance does it otherwise.
async fn watch_addresses(coordinator: Arc<Coordinator>, mut watch: netlink::Watch) {
    let error = loop {
        follow_addresses(&coordinator);
        if let Err(error) = watch.changed().await {
            break error;
        }
    };
    daemon::log_warning!("failed to watch the machine's addresses: {error}");
}

fn follow_addresses(coordinator: &Coordinator) {
    if let Err(error) = coordinator.follow_addresses() {
        daemon::log_warning!("failed to close the listeners at other interfaces; will retry: {error}");
    }
}

fn inherited(handover: &mut Handover) -> Vec<(SocketAddr, TcpListener)> {
    let listening = handover.frames.iter().find(|(kind, _)| *kind == LISTENING);
    let listening: Vec<SocketAddr> =
        listening.and_then(|(_, body)| serde_json::from_slice(body).ok()).unwrap_or_default();
    listening.into_iter().zip(handover.sockets.drain(..).map(TcpListener::from)).collect()
}

fn start(coordinator: &Arc<Coordinator>, sockets: Vec<(SocketAddr, TcpListener)>) -> Result<Vec<Worker>, StartError> {
    let tls = Some(Arc::new(coordinator.certificates.server_config()?));
    let secure = coordinator.options.secure.as_ref().map(|secure| secure.listen);
    let mut listeners_by_thread: Vec<Vec<Listener>> = coordinator.stats.iter().map(|_| Vec::new()).collect();
    for (index, (address, listener)) in sockets.into_iter().enumerate() {
        if address == coordinator.options.admin {
            let listener = context("open the admin port", tokio::net::TcpListener::from_std(listener))?;
            tokio::spawn(admin::serve(listener, Arc::clone(coordinator)));
            continue;
        }
        let is_slot = coordinator.options.is_slot(address);
        if is_slot || coordinator.options.is_passthrough(address) {
            for thread_listeners in &mut listeners_by_thread {
                let listener = context("duplicate a listening socket", listener.try_clone())?;
                let protocol = if is_slot { Protocol::Slot } else { Protocol::Passthrough(address.port()) };
                thread_listeners.push(Listener { socket: listener, protocol });
            }
            continue;
        }
        let protocol = if Some(address) == secure { Protocol::Tls(tls.clone()) } else { Protocol::Http };
        let threads = listeners_by_thread.len();
        listeners_by_thread[index % threads].push(Listener { socket: listener, protocol });
    }
    let workers = coordinator.stats.iter().zip(listeners_by_thread).map(|(stats, listeners)| {
        let events = WorkerConfig {
            options: Arc::new(coordinator.options.clone()),
            listeners,
            table: coordinator.table.subscribe(),
            lost_nodes: coordinator.lost_nodes.subscribe(),
            mesh_policy: coordinator.mesh_policy.subscribe(),
            pages: coordinator.pages.subscribe(),
            shutdown: coordinator.shutdown.subscribe(),
            exporter: coordinator.spans.exporter.subscribe(),
            stats: stats.clone(),
            filters: Arc::clone(&coordinator.filters),
        };
        thread::Builder::new().name("worker".to_owned()).spawn(move || worker::run(events))
    });
    context("start a worker thread", workers.collect())
}

/// Handles control events until the last request has been answered, or the time limit for that has passed.
async fn serve_control(
    coordinator: &Coordinator,
    directory: &Path,
    mut events: mpsc::Receiver<ControlEvent>,
    terminated: Signal,
    workers: Vec<Worker>,
    certificates: Option<&Certificates>,
) {
    let mut poll = interval(POLL_INTERVAL);
    let mut maintenance = interval(MAINTENANCE_INTERVAL);
    let mut last_problem = None;
    let mut shutdown = pin!(wait_for_shutdown(coordinator, terminated));
    let shutdown_limit = coordinator.options.drain_timeout.unwrap_or(SHUTDOWN_DRAIN_TIMEOUT);
    let limit = loop {
        tokio::select! {
            event = events.recv() => match event {
                // The requester may have gone away.
                Some(ControlEvent::Request { kind, body, reply }) => {
                    drop(coordinator.on_request(kind, &body).map(|answer| reply.send(answer)));
                }
                Some(ControlEvent::HandOver(successor)) => {
                    drop(coordinator.handover_state().map(|state| successor.send(state)));
                }
                Some(ControlEvent::Replaced) => break None,
                Some(ControlEvent::Stop) => break Some(STOP_DRAIN_TIMEOUT),
                None => return,
            },
            () = &mut shutdown => {
                coordinator.stop();
                // The worker threads release their ports first; then an agent that is still running may start another
                // process.
                sleep(Duration::from_millis(100)).await;
                events.close();
                break Some(shutdown_limit);
            }
            _ = maintenance.tick() => {
                coordinator.maintain();
                follow_addresses(coordinator);
            }
            _ = poll.tick() => {
                if let Some(directory) = certificates {
                    if let Some(problem) = new_problem(directory, &mut last_problem) {
                        daemon::log_warning!("{problem}");
                    }
                    coordinator.certificates.set_directory(directory.leaves(), last_problem.clone());
                }
                coordinator.filters.reload();
                if workers.iter().any(Worker::is_finished) {
                    // The agent starts another process.
                    return daemon::log_warning!("a worker thread exited unexpectedly");
                }
            }
        }
    };
    coordinator.stop();
    if let Some(limit) = limit {
        return join_workers(&workers, limit).await;
    }
    let mut drained = pin!(async {
        tokio::select! {
            () = join_workers(&workers, REPLACED_DRAIN_TIMEOUT) => {}
            () = shutdown => join_workers(&workers, shutdown_limit).await,
        }
    });
    while timeout(POLL_INTERVAL, drained.as_mut()).await.is_err() {
        pass_on_traffic(coordinator, directory).await;
    }
    pass_on_traffic(coordinator, directory).await;
}

/// Gives the counts of this replaced process to the one from which the agent takes them now. They are never sent twice.
async fn pass_on_traffic(coordinator: &Coordinator, directory: &Path) {
    coordinator.maintain();
    let dir =
        DaemonDir { directory: directory.to_owned(), node: String::new(), program: None, crashes: Default::default() };
    let Some(mut successor) = DaemonClient::new(crate::DAEMON, dir).attach() else { return };
    let entries = coordinator.ledger().take(Instant::now().into_std());
    if !entries.is_empty() {
        // A successor that hangs must not keep this process alive.
        drop(timeout(PASS_ON_TIMEOUT, successor.call(&AddTraffic(entries))).await);
    }
}

/// Reloads changed certificates. Returns the error unless it equals `last_problem`, because the log is not rotated.
pub fn new_problem(certificates: &Certificates, last_problem: &mut Option<String>) -> Option<String> {
    let problem = certificates.reload().err().map(|error| error.to_string());
    let before = std::mem::replace(last_problem, problem.clone());
    problem.filter(|problem| Some(problem) != before.as_ref())
}

async fn join_workers(workers: &[Worker], limit: Duration) {
    let until = Instant::now() + limit;
    while workers.iter().any(|worker| !worker.is_finished()) && Instant::now() < until {
        sleep(Duration::from_millis(100)).await;
    }
}

/// Waits for the signal to terminate, and then until load balancers have had time to notice.
async fn wait_for_shutdown(coordinator: &Coordinator, mut terminated: Signal) {
    terminated.recv().await;
    if coordinator.start_shutdown() {
        sleep(coordinator.options.shutdown_delay).await;
    }
}

/// Creates one socket per worker thread, among which the kernel distributes connections, and one for
/// the admin port. Inherited sockets are reused.
fn listen(
    options: &Options,
    mut inherited: Vec<(SocketAddr, TcpListener)>,
) -> Result<Vec<(SocketAddr, TcpListener)>, StartError> {
    let is_inherited = |address: &SocketAddr| inherited.iter().any(|(existing, _)| existing == address);
    let optional = options.secure.as_ref().filter(|_| options.is_tls_port_optional).map(|secure| secure.listen);
    let mut addresses = Vec::new();
    for address in options.addresses() {
        let checked = if is_inherited(&address) { Ok(()) } else { check_free(address) };
        match checked {
            Ok(()) => addresses.push(address),
            Err(error) if Some(address) == optional => daemon::log_warning!("serving no HTTPS: {error}"),
            Err(error) => return Err(error),
        }
    }

    let threads = options.threads() as usize;
    let mut sockets = Vec::new();
    for address in addresses {
        let is_single = address == options.admin || options.is_passthrough(address) || options.is_slot(address);
        let wanted = if is_single { 1 } else { threads };
        // Surplus inherited sockets are served, too, because clients may be waiting in them.
        let (own, others): (Vec<_>, Vec<_>) = inherited.into_iter().partition(|(existing, _)| *existing == address);
        inherited = others;
        let missing = wanted.saturating_sub(own.len());
        sockets.extend(own);
        for _ in 0..missing {
            sockets.push((address, open(address)?));
        }
    }
    Ok(sockets)
}

/// Fails if another program listens on the port. If that also uses port sharing, we would otherwise
/// take half of its connections.
fn check_free(address: SocketAddr) -> Result<(), StartError> {
    match TcpListener::bind(address) {
        Err(source) if source.kind() == io::ErrorKind::AddrInUse => Err(StartError::Listen { address, source }),
        _ => Ok(()),
    }
}

fn open(address: SocketAddr) -> Result<TcpListener, StartError> {
    let mut outcome = Err(io::ErrorKind::AddrNotAvailable.into());
    for address in alternatives(address) {
        outcome = open_exactly(address);
        if outcome.is_ok() {
            break;
        }
    }
    outcome.map_err(|source| StartError::Listen { address, source })
}

fn open_exactly(address: SocketAddr) -> io::Result<TcpListener> {
    use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, listen, socket_with, sockopt};
    let family = if address.is_ipv6() { AddressFamily::INET6 } else { AddressFamily::INET };
    let socket = socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    sockopt::set_socket_reuseport(&socket, true)?;
    bind(&socket, &address)?;
    listen(&socket, BACKLOG)?;
    Ok(socket.into())
}

fn copies(sockets: &[(SocketAddr, TcpListener)]) -> io::Result<Vec<(SocketAddr, TcpListener)>> {
    sockets.iter().map(|(address, socket)| Ok((*address, socket.try_clone()?))).collect()
}

fn context<T>(action: &'static str, done: io::Result<T>) -> Result<T, StartError> {
    done.map_err(|source| StartError::Io { action, source })
}
