//! `meshctl ingress`: the process.
//!
//! ```text
//! main      messages of the agent, admin port, changed certificates       worker    one per core: requests
//! ```

use crate::access_log::AccessLog;
use crate::admin;
use crate::auth::Guards;
use crate::coordinator::Coordinator;
use crate::options::{Options, alternatives};
use crate::protocol::{FOLLOW, LISTENING};
use crate::worker::{self, Door, Entrance, Orders};
use drivers::daemon::{Control, Failure, Legacy, Order};
use identity::{CertificateError, Certificates};
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::{Instant, interval, sleep};

/// Maximum number of connections waiting to be accepted.
const BACKLOG: i32 = 4096;
/// Interval for checking for changed certificates, passwords and ended threads.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Time limit for active requests after the process was replaced. Remaining uploads and websockets are
/// aborted.
const END_WITHIN: Duration = Duration::from_secs(600);
/// The same limit when the machine shuts down, which has to wait for it.
const END_SOON: Duration = Duration::from_secs(15);
/// The same limit when the end was ordered. The caller kills the process after five seconds.
const END_NOW: Duration = Duration::from_secs(4);

#[derive(Debug, thiserror::Error)]
pub enum ProxyError {
    #[error("cannot {action}")]
    Io {
        action: &'static str,
        #[source]
        source: io::Error,
    },
    #[error("cannot listen on {address}; stop what listens there, or give the ingress another port")]
    Listen {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    #[error(transparent)]
    Certificates(#[from] CertificateError),
}

type Worker = JoinHandle<io::Result<()>>;

/// Runs the ingress. All checks that may fail come before taking over from a running one.
pub fn run(directory: &Path, settings: &str) -> Result<(), Failure> {
    let options: Options = serde_json::from_str(settings)?;
    let certificates = options.secure.as_ref().and_then(|secure| secure.certificates.as_deref());
    let certificates = certificates.map(Certificates::read).transpose()?;
    options.access_log.as_deref().map_or(Ok(()), |path| act("open the access log", AccessLog::open(path).map(drop)))?;
    let guards = act("prepare to check passwords", Guards::new(&options.auth))?;
    let mut legacy = Legacy::ask_for(directory);
    let sockets = listen(&options, inherited(&mut legacy))?;
    let coordinator = Arc::new(Coordinator::new(options, guards, act("keep its sockets", copies(&sockets))?));
    let known = legacy.told.iter().find(|(kind, _)| *kind == FOLLOW);
    if let Some(change) = known.and_then(|(_, body)| serde_json::from_slice(body).ok()) {
        coordinator.follow(change);
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let workers = start(&coordinator, sockets, certificates.as_ref())?;
        let terminated = act("hear signals", signal(SignalKind::terminate()))?;
        let orders = act("serve the agent", Control::take(directory, legacy))?;
        attend(&coordinator, orders, terminated, workers, certificates.as_ref()).await;
        Ok(())
    })
}

fn inherited(legacy: &mut Legacy) -> Vec<(SocketAddr, TcpListener)> {
    let listening = legacy.told.iter().find(|(kind, _)| *kind == LISTENING);
    let listening: Vec<SocketAddr> =
        listening.and_then(|(_, body)| serde_json::from_slice(body).ok()).unwrap_or_default();
    listening.into_iter().zip(legacy.sockets.drain(..).map(TcpListener::from)).collect()
}

fn start(
    coordinator: &Arc<Coordinator>,
    sockets: Vec<(SocketAddr, TcpListener)>,
    certificates: Option<&Certificates>,
) -> Result<Vec<Worker>, ProxyError> {
    let tls = certificates.map(|held| Arc::new(held.server(&["h2", "http/1.1"])));
    let secure = coordinator.options.secure.as_ref().map(|secure| secure.listen);
    let mut doors: Vec<Vec<Door>> = coordinator.tallies.iter().map(|_| Vec::new()).collect();
    for (place, (address, listener)) in sockets.into_iter().enumerate() {
        if address == coordinator.options.admin {
            let listener = act("open the admin port", tokio::net::TcpListener::from_std(listener))?;
            tokio::spawn(admin::serve(listener, Arc::clone(coordinator)));
            continue;
        }
        if coordinator.options.is_passed_on(address) {
            for door in &mut doors {
                let listener = act("share a port", listener.try_clone())?;
                door.push(Door { listener, entrance: Entrance::Port(address.port()) });
            }
            continue;
        }
        let entrance = if Some(address) == secure { Entrance::Tls(tls.clone()) } else { Entrance::Plain };
        let threads = doors.len();
        doors[place % threads].push(Door { listener, entrance });
    }
    let workers = coordinator.tallies.iter().zip(doors).map(|(tally, listeners)| {
        let orders = Orders {
            options: Arc::new(coordinator.options.clone()),
            listeners,
            table: coordinator.table.subscribe(),
            lost: coordinator.lost.subscribe(),
            ending: coordinator.ending.subscribe(),
            tally: tally.clone(),
            guards: Arc::clone(&coordinator.guards),
        };
        thread::Builder::new().name("worker".to_owned()).spawn(move || worker::run(orders))
    });
    act("start a thread", workers.collect())
}

/// Handles orders until the last request has been answered, or the time limit for that has passed.
async fn attend(
    coordinator: &Coordinator,
    mut orders: mpsc::Receiver<Order>,
    terminated: Signal,
    workers: Vec<Worker>,
    certificates: Option<&Certificates>,
) {
    let mut look = interval(LOOK_EVERY);
    let mut told = None;
    let mut left = pin!(leave(coordinator, terminated));
    let within = loop {
        tokio::select! {
            order = orders.recv() => match order {
                // The requester may have gone away.
                Some(Order::Heard { kind, body, reply }) => {
                    drop(coordinator.answer(kind, &body).map(|answer| reply.send(answer)));
                }
                Some(Order::Bequeath(heir)) => drop(coordinator.estate().map(|estate| heir.send(estate))),
                Some(Order::Replaced) => break None,
                Some(Order::End) => break Some(END_NOW),
                None => return,
            },
            () = &mut left => {
                coordinator.end();
                // The worker threads release their ports first; then an agent that is still running may start another
                // process.
                sleep(Duration::from_millis(100)).await;
                orders.close();
                break Some(END_SOON);
            }
            _ = look.tick() => {
                if let Some(problem) = certificates.and_then(|certificates| new_problem(certificates, &mut told)) {
                    drivers::complain!("{problem}");
                }
                coordinator.guards.renew();
                if workers.iter().any(Worker::is_finished) {
                    // The agent starts another process.
                    return drivers::complain!("a thread has ended early");
                }
            }
        }
    };
    coordinator.end();
    match within {
        Some(within) => finish(&workers, within).await,
        None => tokio::select! {
            () = finish(&workers, END_WITHIN) => {}
            () = left => finish(&workers, END_SOON).await,
        },
    }
}

/// Reads changed certificates. Returns what is wrong with them, unless that was `told` the last time: the log has no limit.
pub fn new_problem(certificates: &Certificates, told: &mut Option<String>) -> Option<String> {
    let problem = certificates.renew().err().map(|error| error.to_string());
    let before = std::mem::replace(told, problem.clone());
    problem.filter(|problem| Some(problem) != before.as_ref())
}

async fn finish(workers: &[Worker], within: Duration) {
    let until = Instant::now() + within;
    while workers.iter().any(|worker| !worker.is_finished()) && Instant::now() < until {
        sleep(Duration::from_millis(100)).await;
    }
}

/// Waits for the signal to terminate, and then until load balancers have had time to notice.
async fn leave(coordinator: &Coordinator, mut terminated: Signal) {
    terminated.recv().await;
    if coordinator.leave() {
        sleep(coordinator.options.shutdown_delay).await;
    }
}

/// Creates one socket per worker thread, among which the kernel distributes connections, and one for
/// the admin port. Inherited sockets are reused.
fn listen(
    options: &Options,
    mut inherited: Vec<(SocketAddr, TcpListener)>,
) -> Result<Vec<(SocketAddr, TcpListener)>, ProxyError> {
    let is_inherited = |address: &SocketAddr| inherited.iter().any(|(held, _)| held == address);
    options.addresses().filter(|address| !is_inherited(address)).try_for_each(check_free)?;
    let threads = options.threads() as usize;
    let mut sockets = Vec::new();
    for address in options.addresses() {
        let is_single = address == options.admin || options.is_passed_on(address);
        let wanted = if is_single { 1 } else { threads };
        // Surplus inherited sockets are served, too, because clients may be waiting in them.
        let (own, others): (Vec<_>, Vec<_>) = inherited.into_iter().partition(|(held, _)| *held == address);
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
fn check_free(address: SocketAddr) -> Result<(), ProxyError> {
    match TcpListener::bind(address) {
        Err(source) if source.kind() == io::ErrorKind::AddrInUse => Err(ProxyError::Listen { address, source }),
        _ => Ok(()),
    }
}

fn open(address: SocketAddr) -> Result<TcpListener, ProxyError> {
    let mut outcome = Err(io::ErrorKind::AddrNotAvailable.into());
    for address in alternatives(address) {
        outcome = open_exactly(address);
        if outcome.is_ok() {
            break;
        }
    }
    outcome.map_err(|source| ProxyError::Listen { address, source })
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

fn act<T>(action: &'static str, done: io::Result<T>) -> Result<T, ProxyError> {
    done.map_err(|source| ProxyError::Io { action, source })
}
