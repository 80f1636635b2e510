//! The actor behind [`super::NetStack`]: owns the parts of the node's network, and serves commands, changes
//! and regular maintenance one after the other.
//!
//! What concerns allocations' networks is in `allocs`; what follows the routing and the uplink, in `nodes`.

mod allocs;
mod guarded;
mod nodes;

use super::answers::Answers;
use super::connections::{self, Connections, NodeView};
use super::endpoints::LocalAllocs;
use super::events::Subscribers;
use super::guard::Guard;
use super::guests::Guests;
use super::hops::Hops;
use super::led::{Led, Told};
use super::mesh::Mesh;
use super::networks::OtherAddresses;
use super::orphans::Orphans;
use super::plain::PlainRoutes;
use super::ports::NodePorts;
use super::publish::Publisher;
use super::report::{self, Counters, mode_of_uplink, report, unknown_pins};
use super::source_check::SourceCheck;
use super::uplink::{self, WatchedUplink};
use super::{NetConfig, NetError, QUEUE_MAX, Reply, addresses, flows, led, pressure, trace};
use crate::clock::{every, now};
use crate::datapath::{Needs, Place};
use crate::resolver::{self, Resolver, Settings};
use allocs::CreateRequest;
use dataplane::{EdgePort, MapDelta, MapImage, Proto, RouteProblem, RouteProblemKind, Snapshot};
use guarded::Guarded;
use ipnet::IpNet;
use kernel::{Datapath, one_line};
use model::{AllocId, RoutingSnapshot};
use network::{Heard, Network, Uplink};
use std::collections::{BTreeSet, VecDeque};
use std::fs;
use std::iter::from_fn;
use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use wire::routes::{EventQuestion, FlowQuestion, FlowReport, RouteEvent, RouteReport, TraceQuestion, TraceReport};

/// Interval for resolving next hops that packets were dropped for, and for retrying what has failed.
const TICK: Duration = Duration::from_millis(250);
/// Interval for checking the uplink, and what other programs may have changed.
const LOOK: Duration = Duration::from_secs(2);
/// Interval for freeing the ids of removed backends, and for other slow maintenance.
const SWEEP: Duration = Duration::from_secs(60);
pub(super) const DNS_PORT: u16 = 53;
/// The name of the interface in an allocation's network namespace.
pub(super) const ALLOC_LINK: &str = "eth0";
/// The node's own network namespace, in which the stack's thread was started.
pub const OWN_NETNS: &str = "/proc/thread-self/ns/net";

#[derive(Debug)]
pub enum Command {
    Create {
        id: AllocId,
        needs: Needs,
        reply: Reply<Place>,
    },
    Seclude {
        id: AllocId,
        reply: Reply<Place>,
    },
    Admit {
        netns: PathBuf,
        reply: Reply<()>,
    },
    Introduce {
        id: AllocId,
        is_guarded: bool,
        reply: Reply<()>,
    },
    Remove {
        id: AllocId,
        reply: Reply<()>,
    },
    /// Keeps only the networks of allocations with these short ids.
    Retain {
        ids: BTreeSet<String>,
        reply: Reply<()>,
    },
    SetRouting {
        routing: Box<RoutingSnapshot>,
        reply: Reply<()>,
    },
    Report {
        reply: Reply<RouteReport>,
    },
    ReportAdopted {
        names: Box<RoutingSnapshot>,
        reply: Reply<RouteReport>,
    },
    Trace {
        asked: TraceQuestion,
        reply: Reply<TraceReport>,
    },
    Flows {
        asked: FlowQuestion,
        reply: Reply<FlowReport>,
    },
    Subscribe {
        asked: EventQuestion,
        reply: Reply<mpsc::Receiver<RouteEvent>>,
    },
    Connections(connections::Request),
}

/// Main function of the stack's thread.
pub fn run(
    config: NetConfig,
    queue: mpsc::Receiver<Command>,
    checked: oneshot::Sender<Result<(), NetError>>,
    attached: &watch::Sender<Option<Result<(), String>>>,
) {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return drop(checked.send(Err(NetError::Thread(error)))),
    };
    runtime.block_on(async {
        let prerequisites = match Prerequisites::of(config).await {
            Ok(prerequisites) => prerequisites,
            Err(error) => return drop(checked.send(Err(error))),
        };
        if checked.send(Ok(())).is_err() {
            return;
        }
        match Stack::attach(prerequisites).await {
            Ok(stack) => {
                attached.send_replace(Some(Ok(())));
                if let Err(error) = stack.serve(queue).await {
                    attached.send_replace(Some(Err(one_line(&error))));
                }
            }
            Err(error) => drop(attached.send_replace(Some(Err(one_line(&error))))),
        }
    });
}

/// Prerequisites of a stack. Creating it performs all checks that can fail, and changes nothing on the
/// machine.
struct Prerequisites {
    config: NetConfig,
    kernel: kernel::Config,
    network: Network,
    uplink: Option<Uplink>,
    resolver: Resolver,
}

impl Prerequisites {
    async fn of(config: NetConfig) -> Result<Self, NetError> {
        dns::Zone::from_routing(&RoutingSnapshot::default(), &config.dns_domain, &config.datacenter)?;
        let network = Network::open(config.node_id)?;
        let uplink = uplink::find(&network, &config).await?;
        let kernel = kernel_config(&config)?;
        Datapath::preflight(&kernel).map_err(kernel::KernelError::from)?;
        let resolver = start_resolver(&config, &network).await?;
        Ok(Self { config, kernel, network, uplink, resolver })
    }
}

async fn start_resolver(config: &NetConfig, network: &Network) -> Result<Resolver, NetError> {
    // Allocations keep sending DNS queries to these addresses while the data path is being attached.
    let mesh = network.mesh_addresses().await?.into_iter().map(|mesh| SocketAddr::new(mesh, DNS_PORT));
    let allocs = network.list().await?.into_values().filter_map(|leftover| leftover.address);
    let settings = Settings {
        domain: config.dns_domain.clone(),
        datacenter: config.datacenter.clone(),
        server: config.address,
        addresses: config.dns_bind.into_iter().chain(mesh).collect(),
        allocs: allocs.map(|address| (address, IpNet::from(address).prefix_len())).collect(),
        consul: config.dns_consul.clone(),
        recursion: config.dns_recursion.clone(),
        has_ingress: config.has_ingress,
    };
    let (resolver, refused) = Resolver::start(config.resolver.clone(), settings).await.map_err(NetError::Resolver)?;
    match config.dns_bind.and_then(|address| Some((address, *refused.get(&address)?))) {
        Some((address, code)) => Err(NetError::DnsBind { address, source: std::io::Error::from_raw_os_error(code) }),
        None => Ok(resolver),
    }
}

struct Stack {
    config: NetConfig,
    network: Network,
    datapath: Datapath,
    resolver: Resolver,
    answers: Answers,
    /// Hash key for the programs' digests of IPv6 clients.
    seed: u64,
    routing: Option<RoutingSnapshot>,
    /// Addresses in `routing` that stand for ports of 127.0.0.1; see [`super::loopback`].
    loopback: BTreeSet<SocketAddrV4>,
    uplink: WatchedUplink,
    mesh: Mesh,
    hops: Hops,
    plain: PlainRoutes,
    source_check: SourceCheck,
    guard: Guard,
    ports: NodePorts,
    other_addresses: OtherAddresses,
    allocs: LocalAllocs,
    /// Requests that came before the node had its address block.
    waiting: Vec<CreateRequest>,
    guests: Guests,
    connections: Connections,
    guarded: Guarded,
    publisher: Publisher,
    orphans: Orphans,
    subscribers: Subscribers,
    pressure: pressure::Watch,
    told: Arc<Mutex<Told>>,
}

impl Stack {
    async fn attach(prerequisites: Prerequisites) -> Result<Self, NetError> {
        let Prerequisites { config, kernel, network, uplink, resolver } = prerequisites;
        let guard = Guard::start(&network, config.uplink.as_deref()).await;
        let mut uplink = WatchedUplink::new(uplink, &network);
        uplink.tune(&config);
        let mut datapath = Datapath::attach(&kernel)?;
        // An earlier version, which did not know the table, may have run since it was written.
        datapath.names().clear()?;
        datapath.allow_netns(kernel::netns_cookie(Path::new(OWN_NETNS))?, config.address)?;
        let image = datapath.load_image()?;
        let mesh = Mesh::enter(&network, &mut datapath, &uplink, &image).await?;
        let allocs = LocalAllocs::adopt(&network.list().await?, &image);
        log_attached(&datapath, kernel.features, allocs.count());
        let orphans = Orphans::adopt(&image);
        let mut stack = Self {
            seed: seed(&image)?,
            ports: NodePorts::of(&config),
            connections: Connections::start(config.node_id)?,
            other_addresses: OtherAddresses::find(&config),
            publisher: Publisher::adopt(image),
            answers: Answers::new(
                resolver::empty_zone(&config.dns_domain, &config.datacenter)?.with_ingress(config.has_ingress),
            ),
            config,
            network,
            datapath,
            resolver,
            routing: None,
            loopback: BTreeSet::new(),
            uplink,
            mesh,
            hops: Hops::default(),
            plain: PlainRoutes::default(),
            source_check: SourceCheck::default(),
            guard,
            allocs,
            waiting: Vec::new(),
            guests: Guests::default(),
            guarded: Guarded::default(),
            orphans,
            subscribers: Subscribers::default(),
            pressure: pressure::Watch::default(),
            told: Arc::default(),
        };
        stack.follow_offloads().await;
        stack.look_at_ports();
        stack.take_addresses().await;
        stack.hops.read(&stack.network).await;
        stack.hops.resolve_outside(&stack.network).await;
        // Tuning may have changed the MTU.
        stack.follow_uplink().await?;
        Ok(stack)
    }

    /// Serves until nobody can send commands any more, or until the node needs a new agent.
    async fn serve(mut self, mut queue: mpsc::Receiver<Command>) -> Result<(), NetError> {
        let mut watch = self.watch();
        let [mut ticks, mut looks, mut sweeps] = [TICK, LOOK, SWEEP].map(every);
        loop {
            tokio::select! {
                command = queue.recv() => match command {
                    Some(command) => self.handle_all(command, &mut queue).await,
                    None => return Ok(()),
                },
                heard = changed(&mut watch) => match heard {
                    Some(heard) => self.on_heard(heard).await?,
                    None => watch = None,
                },
                () = self.answers.wait() => {}
                _ = looks.tick() => self.look().await?,
                _ = sweeps.tick() => self.sweep().await,
                _ = ticks.tick() => {
                    if watch.is_none() {
                        watch = self.watch();
                        // Events were missed while nothing was watching.
                        self.hops.mark_stale();
                    }
                    self.on_tick().await;
                }
            }
            self.publish_changes();
        }
    }

    fn watch(&self) -> Option<network::Watch> {
        let watch = self.network.watch();
        watch.inspect_err(|error| tracing::debug!(error = one_line(error), "no events of the network yet")).ok()
    }

    /// Handles all waiting commands and publishes their changes together. A change of the routing goes first and is
    /// published at once: namespaces take long to make and remove, and instances that drain end meanwhile. The first
    /// routing waits its turn, behind the requests for what an earlier agent left.
    async fn handle_all(&mut self, first: Command, queue: &mut mpsc::Receiver<Command>) {
        let mut waiting = VecDeque::from([first]);
        loop {
            waiting.extend(from_fn(|| queue.try_recv().ok()).take(QUEUE_MAX - waiting.len()));
            let urgent = waiting.iter().position(|command| matches!(command, Command::SetRouting { .. }));
            if let Some(routing) = urgent.filter(|_| self.routing.is_some()).and_then(|at| waiting.remove(at)) {
                self.handle(routing).await;
                self.publish_changes();
            }
            // One other command in every round, however often the routing changes.
            let Some(command) = waiting.pop_front() else { return };
            self.handle(command).await;
        }
    }

    async fn handle(&mut self, command: Command) {
        match command {
            Command::Create { id, needs, reply } => self.on_create(CreateRequest::new(id, needs, reply)).await,
            Command::Seclude { id, reply } => answer(reply, self.seclude(id).await),
            Command::Admit { netns, reply } => {
                answer(reply, self.guests.admit(&mut self.datapath, netns, self.mesh.address()));
            }
            Command::Introduce { id, is_guarded, reply } => self.guarded.wait(id, is_guarded, reply),
            Command::Remove { id, reply } => answer(reply, self.remove(id).await),
            Command::Retain { ids, reply } => answer(reply, self.retain(&ids).await),
            Command::SetRouting { routing, reply } => self.on_routing(*routing, reply).await,
            Command::Report { reply } => self.on_report(reply),
            Command::ReportAdopted { names, reply } => {
                let adopted = dataplane::Compilation::adopted(self.publisher.indices().clone(), &names);
                answer(reply, self.report(Some(&adopted)));
            }
            Command::Flows { asked, reply } => self.on_flows(asked, reply),
            Command::Subscribe { asked, reply } => answer(reply, self.subscribe(asked)),
            Command::Trace { asked, reply } => answer(reply, self.trace(&asked)),
            Command::Connections(request) => self.connections.send(request),
        }
    }

    /// Handles changes of addresses and neighbours. The uplink is checked at once, because a floating
    /// address that moves to this node brings connections that the kernel's stack would reset.
    async fn on_heard(&mut self, heard: Heard) -> Result<(), NetError> {
        if heard.addresses {
            self.follow_uplink().await?;
        }
        if heard.neighbours {
            self.publisher.changed.nodes |= self.hops.on_changed(&self.network).await;
        }
        Ok(())
    }

    /// Does what cannot wait for [`Self::look`], and retries what has failed.
    async fn on_tick(&mut self) {
        self.follow_names();
        self.follow_rules();
        for address in self.datapath.take_unresolved() {
            self.hops.resolve_dropped(&self.network, address).await;
        }
        self.retry_addresses().await;
        self.check_sources();
        self.publisher.changed.nodes |= self.hops.catch_up(&self.network).await;
        self.tell_subscribers();
        self.publisher.note_due();
        self.refuse_late();
        self.handle_orphans();
    }

    /// Checks what may change without an event.
    async fn look(&mut self) -> Result<(), NetError> {
        self.follow_uplink().await?;
        if let Err(error) = self.keep_mesh_address().await {
            tracing::error!(error = one_line(&error), "allocations may get no answers from the node's DNS");
        }
        self.guard.follow_parameters(&self.network);
        self.follow_offloads().await;
        if let Err(error) = self.datapath.follow_vlans() {
            tracing::error!(error = one_line(&error), "clients in the uplink's VLANs are not answered there");
        }
        if let Err(error) = self.datapath.restore_egress() {
            tracing::error!(error = one_line(&error), "services in the node's own network do not answer clients");
        }
        self.look_at_tables();
        self.look_at_ports();
        Ok(())
    }

    /// Frees what is no longer used, and repairs what others may have changed.
    async fn sweep(&mut self) {
        if let Some(delta) = self.publisher.sweep()
            && let Err(error) = self.write(&delta)
        {
            tracing::error!(error = one_line(&error), "numbers of old backends could not be freed; trying again");
        }
        if let Err(error) = self.guests.forget_gone(&mut self.datapath) {
            tracing::warn!(error = one_line(&error), "namespaces of containers that ended are still known");
        }
        self.answers.retry_left_out();
        self.guard.check(&self.network);
        self.hops.release_clients(&self.network).await;
        self.hops.resolve_outside(&self.network).await;
        self.resolve_peers_again().await;
        self.hops.mark_stale();
    }

    /// Writes pending changes to the kernel's maps, and answers those who wait for that. Before the first
    /// routing arrives, the maps stay as an earlier agent left them.
    fn publish_changes(&mut self) {
        let outcome = if self.publisher.has_changes() { self.publish() } else { Ok(()) };
        self.publisher.settle(outcome);
        self.answers.write(self.datapath.names());
        self.answer_introduced();
    }

    fn publish(&mut self) -> Result<(), NetError> {
        self.publisher.read_back(|| self.datapath.load_image())?;
        let Some(snapshot) = self.snapshot() else { return Ok(()) };
        let delta = self.publisher.compile(&snapshot);
        if let Some(compilation) = self.publisher.compilation() {
            self.guard.keep_ports(&self.network, compilation.node_ports(self.config.outside_from));
            let forwarded = self.uplink.get().map(|uplink| self.other_addresses.forwarded_ports(compilation, uplink));
            self.guard.forward_ports(&self.network, forwarded.unwrap_or_default());
        }
        if self.is_loopback_only() {
            self.guard.forward_to_loopback(&self.network, self.loopback.clone());
        }
        self.write(&delta)?;
        // After the rings, so that a client that reconnects through this node is sent elsewhere.
        self.connections.update(self.node_view(snapshot.routing));
        self.guard_allocs()
    }

    fn node_view(&self, routing: RoutingSnapshot) -> NodeView {
        const LOOPBACK: u32 = 1;
        let outside = self.uplink.get().map(|uplink| [uplink.ifindex, self.mesh.link_ends().0]);
        NodeView {
            routing,
            namespaces: self.allocs.all().map(|alloc| (alloc.address, (alloc.netns.clone(), alloc.ifindex))).collect(),
            host_interfaces: outside.into_iter().flatten().chain([LOOPBACK]).collect(),
            overlay_address: self.mesh.address(),
        }
    }

    fn write(&mut self, delta: &MapDelta) -> Result<(), NetError> {
        self.orphans.on_write(delta);
        self.publisher.write(&mut self.datapath, delta)
    }

    fn snapshot(&self) -> Option<Snapshot> {
        let routing = self.routing.as_ref()?;
        Some(Snapshot {
            node_id: self.config.node_id,
            now: now(),
            routing: RoutingSnapshot { allocs: self.allocs.routed(&routing.allocs), ..routing.clone() },
            rules: self.config.rules.borrow().clone(),
            uplink: self.uplink.get().map(|uplink| self.uplink_settings(uplink)).or_else(|| self.local_uplink()),
            mesh_address: self.mesh.address(),
            endpoints: self.allocs.endpoints(routing),
            neighbours: self.hops.macs().clone(),
            routed: self.config.plain_routes.then(|| self.routed_nodes()),
        })
    }

    /// Whether the node has neither an uplink nor an address that another machine could reach.
    fn is_loopback_only(&self) -> bool {
        self.config.uplink.is_none() && self.config.address.is_loopback()
    }

    /// On a loopback-only node, edge ports and host ports are opened at the mesh address, for local sockets.
    fn local_uplink(&self) -> Option<dataplane::Uplink> {
        let address = self.mesh.address().filter(|_| self.is_loopback_only())?;
        let dns = [Proto::Tcp, Proto::Udp].map(|proto| EdgePort { port: DNS_PORT, proto });
        Some(dataplane::Uplink {
            reserved_ports: self.ports.reserved().iter().copied().chain(dns).collect(),
            ..dataplane::Uplink::without_interface(address)
        })
    }

    fn uplink_settings(&self, uplink: &Uplink) -> dataplane::Uplink {
        let (inlet, outlet) = self.mesh.link_ends();
        let (address_ipv6, mut more_addresses_ipv6) = addresses::ipv6(&uplink.addresses, self.publisher.image());
        if self.routing.as_ref().is_none_or(|routing| routing.twins.is_none()) {
            more_addresses_ipv6.clear();
        }
        dataplane::Uplink {
            address: self.config.address,
            more_addresses: addresses::beside(self.config.address, &uplink.addresses),
            network_addresses: self.other_addresses.addresses(),
            address_ipv6,
            more_addresses_ipv6,
            seed: self.seed,
            ifindex: uplink.ifindex,
            mac: uplink.mac,
            mtu: u16::try_from(uplink.mtu).unwrap_or(u16::MAX),
            reserved_ports: self.ports.reserved().clone(),
            withheld_ports: self.config.withheld_ports.clone(),
            held_ports: self.ports.held(),
            held_ipv6: self.ports.held_ipv6(),
            vip_clients: self.config.vip_clients.clone(),
            inlet,
            outlet,
            no_direct_replies: !self.source_check.allows_direct_replies(),
        }
    }

    /// Reads the counters before the sockets, so that no connection is counted twice. The sockets are read on another
    /// thread, because there may be very many.
    fn on_report(&mut self, reply: Reply<RouteReport>) {
        let read = self.report(None).and_then(|report| Ok((report, self.led()?)));
        let (mut report, led) = match read {
            Ok(read) => read,
            Err(error) => return answer(reply, Err(error)),
        };
        let (ids, told) = (self.publisher.compilation().map(report::ids).unwrap_or_default(), self.told.clone());
        tokio::task::spawn_blocking(move || {
            told.lock().unwrap_or_else(PoisonError::into_inner).complete(&mut report, &ids, &led);
            answer(reply, Ok(report));
        });
    }

    fn led(&self) -> Result<Led, NetError> {
        Ok(Led { sockets: self.datapath.led_sockets()?, namespaces: self.namespaces().map(PathBuf::from).collect() })
    }

    /// `adopted` stands in while nothing has been compiled.
    fn report(&mut self, adopted: Option<&dataplane::Compilation>) -> Result<RouteReport, NetError> {
        self.publish_changes();
        let resets = |frontend| self.datapath.resets_of(frontend).unwrap_or_default();
        let counters = Counters {
            backends: self.datapath.backend_counters()?,
            resets: &resets,
            backend_resets: self.datapath.backend_resets(),
            drops: self.datapath.drop_counters()?,
        };
        let generation = self.routing.as_ref().map_or(0, |routing| routing.generation.0);
        let tables = self.tables()?;
        let notices = self.notices(&tables);
        let (uplink_mode, _) = mode_of_uplink(self.datapath.uplink_mode());
        let compilation = self.publisher.compilation().or(adopted);
        let mut report = report(&self.config.node_name, generation, compilation, &counters, tables);
        self.uplink.add_tx_errors(&mut report);
        Ok(RouteReport { notices, uplink_mode: uplink_mode.to_owned(), ..report })
    }

    /// Messages for the operator.
    fn notices(&self, tables: &pressure::Tables) -> Vec<String> {
        let (_, slow) = mode_of_uplink(self.datapath.uplink_mode());
        let strange = unknown_pins(&self.datapath.unknown_pins());
        let notices = self.guard.notices().into_iter().chain(self.plain.notices().iter().cloned());
        let notices = notices.chain(pressure::notices(tables).into_values()).chain(slow).chain(self.ports.notice());
        notices
            .chain(self.uplink.notices(self.config.address))
            .chain(self.source_check.notices())
            .chain(strange)
            .collect()
    }

    fn tables(&self) -> Result<pressure::Tables, NetError> {
        let (flows, choices) = (self.datapath.flow_pressure()?, self.datapath.choice_pressure()?);
        let (outside, affinities) = (self.datapath.outside_pressure()?, self.datapath.affinity_pressure()?);
        let kernels = pressure::Kernels { flows, choices, outside, affinities, names: self.datapath.names_fill() };
        Ok(pressure::tables(self.publisher.image(), &kernels))
    }

    fn look_at_tables(&mut self) {
        let tables = self.tables().unwrap_or_default();
        self.pressure.look(&tables).iter().for_each(|notice| tracing::warn!("{notice}"));
    }

    /// Checks on which ports other programs listen. A port that became free triggers a compilation if a
    /// service is waiting for it, and so does a program that takes or leaves a service's port at one IPv6 address.
    fn look_at_ports(&mut self) {
        let (edges, before) = (dataplane::edge_ports(self.publisher.image()), self.ports.held_ipv6());
        let served = self.served();
        let free = self.ports.look(&served, self.publisher.image());
        let waits = |problem: &RouteProblem| match &problem.kind {
            RouteProblemKind::PortHeld(port) => free.contains(port),
            RouteProblemKind::PortHeldAt(at) => free.iter().any(|free| free.port == at.port()),
            _ => false,
        };
        let has_room = self.publisher.problems().iter().any(waits);
        let has_moved = before.symmetric_difference(&self.ports.held_ipv6()).any(|(_, port)| edges.contains(port));
        self.publisher.all_changed |= has_room || has_moved;
    }

    /// The node's addresses at which services may have ports, now or as soon as the mesh speaks IPv6.
    fn served(&self) -> Vec<IpAddr> {
        let found = self.uplink.get().map_or(&[][..], |uplink| &uplink.addresses[..]);
        let more = addresses::beside(self.config.address, found).into_iter().map(IpAddr::V4);
        let more_ipv6 = addresses::ipv6(found, self.publisher.image()).1.into_iter().map(IpAddr::V6);
        [self.config.address].into_iter().chain(more).chain(more_ipv6).collect()
    }

    fn on_flows(&self, asked: FlowQuestion, reply: Reply<FlowReport>) {
        let read = self.flows(&asked).and_then(|report| Ok((report, self.led()?)));
        let (mut report, led) = match read {
            Ok(read) => read,
            Err(error) => return answer(reply, Err(error)),
        };
        let stand_ins = flows::stand_ins(self.publisher.image());
        tokio::task::spawn_blocking(move || {
            led::add_flows(&mut report, &asked, &stand_ins, &led);
            answer(reply, Ok(report));
        });
    }

    fn flows(&self, asked: &FlowQuestion) -> Result<FlowReport, NetError> {
        let table = self.datapath.flows()?;
        let clients = self.datapath.clients_ipv6(&table, asked.client, self.namespaces())?;
        let stand_ins = &flows::stand_ins(self.publisher.image());
        let names = flows::Names { own: self.config.address, clients, stand_ins };
        Ok(flows::report(&self.config.node_name, &names, asked, &table))
    }

    fn trace(&mut self, asked: &TraceQuestion) -> Result<TraceReport, NetError> {
        self.publish_changes();
        let question = trace::question(asked)?;
        let rehearsal = self.datapath.rehearse(&question)?;
        let (image, compilation) = (self.publisher.image(), self.publisher.compilation());
        Ok(trace::report(&self.config.node_name, asked, &question, &rehearsal, image, compilation))
    }

    fn subscribe(&mut self, asked: EventQuestion) -> Result<mpsc::Receiver<RouteEvent>, NetError> {
        let events = self.subscribers.add(asked)?;
        self.datapath.listen(self.subscribers.wanted().as_ref())?;
        Ok(events)
    }

    fn tell_subscribers(&mut self) {
        let events = self.datapath.take_events();
        let (image, compilation) = (self.publisher.image(), self.publisher.compilation());
        self.subscribers.tell(&events, now().0 / 1_000_000, image, compilation);
        if self.subscribers.forget_gone()
            && let Err(error) = self.datapath.listen(self.subscribers.wanted().as_ref())
        {
            tracing::warn!(error = one_line(&error), "the programs go on telling of flows that nobody listens to");
        }
    }

    fn answer_after_publish<T: 'static>(&mut self, reply: Reply<T>, value: T) {
        self.publisher.reply_after_write(move |outcome| answer(reply, outcome.map(|()| value)));
    }
}

/// The hash seed in the maps, because live flows were hashed with it, or a new one.
fn seed(image: &MapImage) -> Result<u64, NetError> {
    match image.uplink.seed {
        0 => Ok(crate::entropy::entropy().map_err(NetError::Entropy)? as u64),
        held => Ok(held),
    }
}

fn log_attached(datapath: &Datapath, features: kernel::Features, adopted: usize) {
    for part in features.missing() {
        tracing::info!("this kernel has {part}");
    }
    tracing::info!(adopted, mode = ?datapath.uplink_mode(), "data path attached");
    let (_, slow) = mode_of_uplink(datapath.uplink_mode());
    for problem in slow.into_iter().chain(unknown_pins(&datapath.unknown_pins())) {
        tracing::warn!("{problem}");
    }
}

/// Sends a reply; the requester may have gone away.
fn answer<T>(reply: Reply<T>, outcome: Result<T, NetError>) {
    drop(reply.send(outcome));
}

async fn changed(watch: &mut Option<network::Watch>) -> Option<Heard> {
    match watch {
        Some(watch) => watch.changed().await,
        None => std::future::pending().await,
    }
}

fn kernel_config(config: &NetConfig) -> Result<kernel::Config, NetError> {
    Ok(kernel::Config {
        pin_root: config.pin_root.clone(),
        node_id: config.node_id.to_string(),
        uplink: config.uplink.clone(),
        cgroup_root: cgroup2_root().ok_or(NetError::NoCgroup2)?,
        sizes: config.flows.map(kernel::Sizes::of).unwrap_or_default(),
        outside_from: config.outside_from,
        features: kernel::Features::default(),
    })
}

/// Mount point of the version 2 cgroup hierarchy: `/sys/fs/cgroup`, or `/sys/fs/cgroup/unified` beside
/// version 1 hierarchies.
pub fn cgroup2_root() -> Option<PathBuf> {
    let mounts = fs::read_to_string("/proc/self/mounts").ok()?;
    let mut fields = mounts.lines().map(|line| line.split(' ').collect::<Vec<_>>());
    fields.find_map(|fields| match fields[..] {
        [_, path, "cgroup2", ..] => Some(PathBuf::from(path)),
        _ => None,
    })
}
