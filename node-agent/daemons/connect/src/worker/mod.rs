//! The threads that serve connections, one for each core. A connection stays on one of them, with its tunnel.
//!
//! Each listening socket is watched by one worker, which passes connections on while another has clearly fewer. So an
//! allocation costs the same however many cores there are, and can still use all of them.
//!
//! One more worker, the last, gets none of these connections. It keeps the links to gateways.

mod batching;
mod connections;
mod listener;

pub use connections::{Activity, Connection};
pub use listener::{Callers, Listener, Purpose};

use crate::counters::Counters;
use crate::gateway::{self, PeerTunnel};
use crate::http::{HttpEngine, HttpState, serve_listener};
use crate::inbound::{serve_exposed, serve_tunnel};
use crate::outbound::{Caller, Client, Dialer, serve_redirected, serve_upstream};
use crate::protocol::ProxyOptions;
use crate::shared::Shared;
use crate::tables::Destination;
use bpf_loader::{Redirected, SynQueue};
use connections::Connections;
use foldhash::HashMap;
use ingress::log_failure;
use listener::{Incoming, IncomingSocket};
use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::rc::Rc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::TcpStream;
use tokio::runtime::{Builder, LocalOptions};
use tokio::sync::mpsc;
use tokio::task::spawn_local;
use tokio::time::{MissedTickBehavior, interval};

const WORKERS_MAX: usize = 16;

/// The control thread's handle. Dropping it ends the workers and their connections.
pub struct Workers {
    shared: Arc<Shared>,
    mailboxes: Arc<[Mailbox]>,
    next: Cell<usize>,
}

/// What other threads see of a worker. It has a cache line of its own.
#[repr(align(128))]
struct Mailbox {
    commands: mpsc::UnboundedSender<Command>,
    connections: AtomicUsize,
    listeners: AtomicUsize,
    counters: Counters,
}

enum Command {
    Listen(Arc<Listener>, TcpListener),
    WatchSyns(Box<SynQueue>),
    Serve(Incoming),
    ServePeer(PeerTunnel),
    Drain,
    Stop,
}

pub struct Worker {
    pub shared: Arc<Shared>,
    pub dialer: Rc<Dialer>,
    pub http: HttpEngine,
    mailboxes: Arc<[Mailbox]>,
    index: usize,
    connections: Rc<Connections>,
    callers: RefCell<CallerCache>,
    seed: Cell<u64>,
}

/// The callers, by the listener's address in memory and the cgroup, if that matters. Each entry holds its listener, so
/// that no other listener can get the same address.
type CallerCache = HashMap<(usize, Option<u64>), (Arc<Listener>, Rc<Caller>)>;

/// A connection that a worker serves.
pub struct Accepted<'a> {
    pub socket: TcpStream,
    pub peer: SocketAddr,
    pub listener: &'a Arc<Listener>,
    pub connection: &'a Connection,
}

/// Counts a connection for its worker until it is dropped.
struct Counted(Rc<Worker>);

impl Workers {
    pub fn start(shared: &Arc<Shared>, http: &HttpState) -> io::Result<Self> {
        // The inclusive range adds the worker for the links to gateways.
        let count = thread::available_parallelism().map_or(1, usize::from).min(WORKERS_MAX);
        let (senders, receivers): (Vec<_>, Vec<_>) = (0..=count).map(|_| mpsc::unbounded_channel()).unzip();
        let workers = Self {
            shared: Arc::clone(shared),
            mailboxes: senders.into_iter().map(Mailbox::new).collect(),
            next: Cell::new(0),
        };

        for (index, commands) in receivers.into_iter().enumerate() {
            let shared = Arc::clone(shared);
            let http = http.clone();
            let mailboxes = Arc::clone(&workers.mailboxes);
            // The thread either sends the error that keeps it from starting, or closes the channel.
            let (report_error, start_error) = std::sync::mpsc::channel();
            thread::Builder::new().name("worker".to_owned()).spawn(move || {
                let mut builder = Builder::new_current_thread();
                match builder.enable_all().on_thread_unpark(batching::on_wake).build_local(LocalOptions::default()) {
                    Ok(runtime) => {
                        drop(report_error);
                        runtime.block_on(async {
                            daemon::answer_pings();
                            Worker::new(shared, http, mailboxes, index).run(commands).await
                        });
                    }
                    Err(error) => drop(report_error.send(error)),
                }
            })?;
            if let Ok(error) = start_error.recv() {
                return Err(error);
            }
        }
        Ok(workers)
    }

    /// Has a worker accept the socket's connections until the listener is closed.
    pub fn listen(&self, listener: Arc<Listener>, socket: TcpListener) {
        // The gateway's listener goes to the last worker. All other listeners are spread round-robin over the rest.
        let last = self.mailboxes.len() - 1;
        let index = match listener.purpose {
            Purpose::Gateway(_) => last,
            _ => self.next.replace((self.next.get() + 1) % last),
        };
        let mailbox = &self.mailboxes[index];
        mailbox.listeners.fetch_add(1, Relaxed);
        mailbox.send(Command::Listen(listener, socket));
    }

    /// Has the first worker take on the connections whose SYNs the filter holds.
    pub fn watch_syns(&self, queue: SynQueue) {
        self.mailboxes[0].send(Command::WatchSyns(Box::new(queue)));
    }

    /// Gives the listener the SYNs that are held at its sockets from now on.
    pub fn direct_syns_to(&self, listener: &Arc<Listener>) {
        let Some(held) = &listener.held else { return };
        let mut listeners = self.shared.holding_listeners.lock();
        listeners.retain(|_, listener| listener.strong_count() > 0);
        listeners.extend(held.listeners().map(|cookie| (cookie, Arc::downgrade(listener))));
    }

    /// Ends the connections that are between two requests or two uses.
    pub fn drain(&self) {
        for mailbox in self.mailboxes.iter() {
            mailbox.send(Command::Drain);
        }
    }

    /// Whether no listener and no connection is left.
    pub fn are_done(&self) -> bool {
        // Check all listeners first, because a listener may add a connection to any worker.
        self.mailboxes.iter().all(|mailbox| mailbox.listeners.load(Acquire) == 0)
            && self.mailboxes.iter().all(|mailbox| mailbox.connections.load(Relaxed) == 0)
    }

    pub fn counters(&self) -> impl Iterator<Item = &Counters> {
        self.mailboxes.iter().map(|mailbox| &mailbox.counters)
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        for mailbox in self.mailboxes.iter() {
            mailbox.send(Command::Stop);
        }
    }
}

impl Mailbox {
    fn new(commands: mpsc::UnboundedSender<Command>) -> Self {
        Self { commands, connections: 0.into(), listeners: 0.into(), counters: Counters::default() }
    }

    fn send(&self, command: Command) {
        // It fails only after the worker was stopped.
        let _ = self.commands.send(command);
    }
}

impl Worker {
    fn new(shared: Arc<Shared>, http: HttpState, mailboxes: Arc<[Mailbox]>, index: usize) -> Rc<Self> {
        let dialer = Rc::new(Dialer::new(Arc::clone(&shared)));
        Rc::new(Self {
            shared,
            http: HttpEngine::new(http, Rc::clone(&dialer)),
            dialer,
            mailboxes,
            index,
            connections: Rc::default(),
            callers: RefCell::default(),
            // Random, so that nodes do not choose the same instances.
            seed: Cell::new(RandomState::new().hash_one(index)),
        })
    }

    pub fn counters(&self) -> &Counters {
        &self.mailboxes[self.index].counters
    }

    /// A seed for random choices, which differs at each call.
    pub fn seed(&self) -> u64 {
        // An odd step far from those of the generator that this seeds.
        self.seed.replace(self.seed.get().wrapping_add(0xd134_2543_de82_ef95))
    }

    /// Whether the instance is on this node and needs the HTTP engine of the inbound side, because its requests are
    /// authorized one by one, or because it is a terminating gateway.
    pub fn needs_engine(&self, destination: &Destination) -> bool {
        let tables = self.shared.tables.borrow();
        tables.local.targets_at(destination.instance.address).any(|local| {
            local.target.external.is_some() || self.http.authorizes(&local.protection.service, &ProxyOptions::default())
        })
    }

    /// Finds out who has connected to a listener. The connections of one caller share the result, and so its HTTP
    /// pools.
    pub fn caller(&self, listener: &Arc<Listener>, redirect: Option<&Redirected>) -> Rc<Caller> {
        // In the node's own namespace, only the cgroup tells the allocations apart.
        let cgroup = match (&listener.purpose, redirect) {
            (Purpose::Redirected(callers), Some(redirect)) if callers.by_cgroup.contains_key(&redirect.cgroup) => {
                Some(redirect.cgroup)
            }
            _ => None,
        };
        let mut callers = self.callers.borrow_mut();
        let (_, caller) = callers.entry((Arc::as_ptr(listener).addr(), cgroup)).or_insert_with(|| {
            let address = redirect.map(|redirect| redirect.source.into());
            (Arc::clone(listener), Rc::new(Caller { address, ..listener.caller(cgroup, self.seed()) }))
        });
        Rc::clone(caller)
    }

    /// Has the least busy worker serve another site's tunnel.
    pub fn dispatch_peer_tunnel(&self, tunnel: PeerTunnel) {
        let (_, index) = self.least_busy();
        let mailbox = &self.mailboxes[index];
        mailbox.connections.fetch_add(1, Relaxed);
        mailbox.send(Command::ServePeer(tunnel));
    }

    /// The number of connections and the index of the least busy worker, leaving out the one that keeps the links.
    fn least_busy(&self) -> (usize, usize) {
        let loads = self.mailboxes.iter().map(|mailbox| mailbox.connections.load(Relaxed));
        loads.zip(0..self.mailboxes.len() - 1).min().unwrap_or_default()
    }

    fn keeps_links(&self) -> bool {
        self.index == self.mailboxes.len() - 1
    }

    async fn run(self: Rc<Self>, mut commands: mpsc::UnboundedReceiver<Command>) {
        spawn_local(Rc::clone(&self).maintain());
        if self.keeps_links() {
            spawn_local(gateway::supervise(Rc::clone(&self)));
        }
        while let Some(command) = commands.recv().await {
            match command {
                Command::Listen(listener, socket) => drop(spawn_local(Rc::clone(&self).listen(listener, socket))),
                Command::WatchSyns(queue) => drop(spawn_local(Rc::clone(&self).watch_syns(*queue))),
                Command::Serve(incoming) => self.serve(incoming),
                Command::ServePeer(tunnel) => self.serve_peer(tunnel),
                Command::Drain => {
                    self.http.drain();
                    self.connections.close_idle();
                }
                Command::Stop => return,
            }
        }
    }

    async fn maintain(self: Rc<Self>) {
        let mut seconds = interval(Duration::from_secs(1));
        seconds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            seconds.tick().await;
            let tables = self.shared.tables();
            self.connections.on_second(&self.shared, &tables);
            self.http.on_second();
            self.dialer.pool.on_second(&tables.identities);
            self.callers.borrow_mut().retain(|_, (listener, _)| !listener.is_closed());
        }
    }

    async fn listen(self: Rc<Self>, listener: Arc<Listener>, socket: TcpListener) {
        if let Err(error) = listener.accept(socket, |incoming| self.dispatch(incoming)).await {
            daemon::log_warning!("failed to watch a listening socket: {error}");
        }
        self.mailboxes[self.index].listeners.fetch_sub(1, Release);
    }

    #[expect(deprecated, reason = "its successor is unsafe; the queue is owned, so its descriptor stays the same")]
    async fn watch_syns(self: Rc<Self>, queue: SynQueue) {
        let watching = async {
            let mut queue = AsyncFd::with_interest(queue, Interest::READABLE)?;
            loop {
                let mut readable = queue.readable_mut().await?;
                let Some(syn) = readable.get_inner_mut().next() else {
                    readable.clear_ready();
                    continue;
                };
                let listener = self.shared.holding_listeners.lock().get(&syn.listener).and_then(Weak::upgrade);
                if let Some(incoming) = listener.and_then(|listener| listener.hold(syn)) {
                    self.dispatch(incoming);
                }
                tokio::task::coop::consume_budget().await;
            }
        };
        let Err(error): io::Result<Infallible> = watching.await;
        // No redirected connection would be answered any more. The agent starts another process.
        daemon::log_warning!("failed to watch the queue of held SYNs; exiting: {error}");
        std::process::abort();
    }

    /// Serves a new connection on this worker, or passes it to one that has clearly fewer connections.
    fn dispatch(self: &Rc<Self>, incoming: Incoming) {
        let own = &self.mailboxes[self.index];
        let (fewest_connections, least_busy) = self.least_busy();
        // Passing a connection on wakes another thread, which a small difference is not worth.
        let is_balanced = own.connections.load(Relaxed) <= fewest_connections + fewest_connections / 8;
        if self.keeps_links() || is_balanced {
            own.connections.fetch_add(1, Relaxed);
            self.serve(incoming);
        } else {
            let other = &self.mailboxes[least_busy];
            other.connections.fetch_add(1, Relaxed);
            other.send(Command::Serve(incoming));
        }
    }

    fn serve(self: &Rc<Self>, Incoming { socket, peer, listener, permit }: Incoming) {
        let worker = Counted(Rc::clone(self));
        self.connections.spawn(Arc::clone(&listener.netns), |connection| async move {
            // Move both guards into the task, so that they are released when it ends or is aborted.
            let worker = worker;
            let _permit = permit;
            let socket = match socket {
                IncomingSocket::Accepted(socket) => socket,
                IncomingSocket::Held(held) => {
                    let client = Client::Held(held);
                    return Box::pin(serve_redirected(&worker.0, client, peer, &listener, &connection)).await;
                }
            };
            let socket = match TcpStream::from_std(socket.into()) {
                Ok(socket) => socket,
                Err(error) => return log_failure!("failed to register the connection from {peer}: {error}"),
            };
            worker.0.serve_accepted(Accepted { socket, peer, listener: &listener, connection: &connection }).await;
        });
    }

    fn serve_peer(self: &Rc<Self>, tunnel: PeerTunnel) {
        let worker = Counted(Rc::clone(self));
        self.connections.spawn(Arc::clone(&self.shared.host), |connection| async move {
            let worker = worker;
            gateway::serve_peer(&worker.0, tunnel, &connection).await;
        });
    }

    /// Serves a connection according to its listener. Each arm is boxed, so that a task is only as large as its arm
    /// needs.
    async fn serve_accepted(&self, accepted: Accepted<'_>) {
        let listener = accepted.listener;
        match &listener.purpose {
            Purpose::Tunnels(_) => Box::pin(serve_tunnel(self, accepted, None)).await,
            Purpose::Gateway(_) => Box::pin(gateway::accept(self, accepted)).await,
            Purpose::Inbound(sidecar) => Box::pin(serve_tunnel(self, accepted, Some(sidecar))).await,
            Purpose::Redirected(_) => {
                let Accepted { socket, peer, connection, .. } = accepted;
                Box::pin(serve_redirected(self, Client::Connected(socket), peer, listener, connection)).await;
            }
            Purpose::Outbound(upstream) => Box::pin(serve_upstream(self, accepted, &upstream.destination)).await,
            Purpose::Exposed(exposed) => Box::pin(serve_exposed(accepted, exposed)).await,
            Purpose::Http(http) => Box::pin(serve_listener(self, accepted, http)).await,
        }
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.mailboxes[self.0.index].connections.fetch_sub(1, Relaxed);
    }
}
