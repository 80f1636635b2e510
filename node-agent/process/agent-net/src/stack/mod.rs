//! The actor behind [`super::NetStack`]: owns the parts of the node's network, and serves commands, changes
//! and regular maintenance one after the other.
//!
//! The submodules handle allocations' networks (`allocs`), those of single containers (`containers`),
//! the routing and the uplink (`nodes`), its mode and the other interfaces (`interfaces`), the enforcement of
//! intentions (`intentions`) and of the firewall (`access`, `port_table`), the service mesh (`mesh`), other networks and regions (`sites`), repairs (`repair`), reports (`reports`) and
//! `route trace` (`traces`).

pub(crate) mod access;
mod allocs;
mod containers;
mod egress;
mod fences;
mod intentions;
mod interface_notices;
mod interfaces;
mod mesh;
mod nodes;
mod port_table;
mod repair;
mod reports;
mod resume;
mod shortcuts;
mod sites;
mod traces;

use super::allocs::containers::ContainerNamespaces;
use super::allocs::endpoints::LocalAllocs;
use super::connections::orphans::OrphanedSockets;
use super::connections::shortcuts::Shortcuts;
use super::connections::{self, Connections, NodeView};
use super::host::firewall::Firewall;
use super::host::masquerade::Masquerade;
use super::host::networks::HostNetworkAddresses;
use super::host::ports::NodePorts;
use super::maps::dns_names::{DnsNameWriter, xdp_listener};
use super::maps::publisher::Publisher;
use super::maps::usage;
use super::overlay::interface::OverlayInterface;
use super::overlay::next_hops::NextHops;
use super::overlay::plain_routes::PlainRoutes;
use super::overlay::routers::RouterProbes;
use super::overlay::source_check::SourceCheck;
use super::overlay::wireguard::Wireguard;
use super::policy::egress::EgressPolicies;
use super::policy::mesh::MeshPublisher;
use super::problem::Problem;
use super::report::events::Subscribers;
use super::report::routes::{mode_name, unknown_pins};
use super::report::socket_lb::TrafficTotals;
use super::uplink::{self, WatchedUplink, addresses};
use super::{AttachState, NetConfig, QUEUE_MAX, Reply};
use agent_core::datapath::{AllocNetwork, NetError, NetworkRequest, OpenPorts};
use agent_core::util::clock::{every, now};
use agent_core::util::pulse::Pulse;
use agent_daemons::resolver::{self, DnsClient, Resolver, Settings};
use allocs::CreateRequest;
use bpf_loader::{Counting, Datapath, PinKeeper, TrafficTable};
use dataplane::{KernelPort, MapDelta, MapImage, Proto, RouteProblem, RouteProblemKind, Snapshot};
use intentions::Enforcement;
use ipnet::IpNet;
use model::{AllocId, RoutingSnapshot};
use netlink::{Changes, Network, Uplink};
use nomad_api::routes::{EventQuery, FlowQuery, FlowReport, RouteEvent, RouteReport, TraceQuery, TraceReport};
use ordered::CollectMap;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs;
use std::iter::from_fn;
use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use usertext::one_line;

/// Interval for resolving next hops that packets were dropped for, and for retrying what has failed.
const TICK: Duration = Duration::from_millis(250);
/// Interval for checking the uplink, and what changes without a notification.
const POLL: Duration = Duration::from_secs(2);
/// Interval for checks that read thousands of the maps' entries.
const USAGE_CHECK: Duration = Duration::from_secs(20);
/// Interval for freeing the ids of removed backends, and for other slow maintenance.
const SWEEP: Duration = Duration::from_secs(60);
pub(super) const DNS_PORT: u16 = 53;
/// The name of the interface in an allocation's network namespace.
pub(super) const ALLOC_LINK: &str = "eth0";
/// The node's own network namespace, in which the stack's thread was started.
pub const OWN_NETNS: &str = "/proc/thread-self/ns/net";

pub enum Command {
    Create {
        id: AllocId,
        request: NetworkRequest,
        reply: Reply<AllocNetwork>,
    },
    CreateNetns {
        id: AllocId,
        reply: Reply<AllocNetwork>,
    },
    AddContainer {
        netns: PathBuf,
        reply: Reply<()>,
    },
    AddDnsClient {
        client: DnsClient,
        reply: Reply<()>,
    },
    WaitForIntentions {
        id: AllocId,
        services: agent_core::datapath::OwnServices,
        reply: Reply<()>,
    },
    RestrictPorts {
        id: AllocId,
        lists: agent_core::datapath::PortAllowlists,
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
    Resume {
        saved: model::Generation,
        reply: Reply<bool>,
    },
    SetFences {
        fences: dataplane::Fences,
        reply: Reply<()>,
    },
    AttemptTable {
        reply: Reply<bpf_loader::AttemptTable>,
    },
    Report {
        reply: Reply<RouteReport>,
    },
    ReportAdopted {
        names: Box<RoutingSnapshot>,
        reply: Reply<RouteReport>,
    },
    Trace {
        query: TraceQuery,
        reply: Reply<TraceReport>,
    },
    Flows {
        query: FlowQuery,
        reply: Reply<FlowReport>,
    },
    Subscribe {
        query: EventQuery,
        reply: Reply<mpsc::Receiver<RouteEvent>>,
    },
    TrafficTable {
        reply: Reply<TrafficTable>,
    },
    KernelPorts {
        reply: Reply<BTreeMap<KernelPort, String>>,
    },
    PlainConnections {
        reply: Reply<u64>,
    },
    DeniedEgress {
        address: IpAddr,
        reply: Reply<Option<std::net::SocketAddr>>,
    },
    Connections(connections::Request),
}

/// Main function of the stack's thread.
pub fn run(
    config: NetConfig,
    queue: mpsc::Receiver<Command>,
    checked: oneshot::Sender<Result<(), NetError>>,
    attached: &watch::Sender<AttachState>,
    open_ports: watch::Sender<Option<OpenPorts>>,
    pulse: &Pulse,
) {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return drop(checked.send(Err(NetError::Thread(error)))),
    };
    runtime.block_on(async {
        let prerequisites = match Prerequisites::check(config).await {
            Ok(prerequisites) => prerequisites,
            Err(error) => return drop(checked.send(Err(error))),
        };
        if checked.send(Ok(())).is_err() {
            return;
        }
        match Stack::attach(prerequisites, open_ports).await {
            Ok(stack) => {
                attached.send_replace(Some(Ok(())));
                if let Err(error) = stack.serve(queue, pulse).await {
                    attached.send_replace(Some(Err(Arc::new(error))));
                }
            }
            Err(error) => drop(attached.send_replace(Some(Err(Arc::new(error))))),
        }
    });
}

/// Prerequisites of a stack. Creating it performs all checks that can fail, and changes nothing on the
/// machine.
struct Prerequisites {
    config: NetConfig,
    kernel: bpf_loader::Config,
    network: Network,
    uplink: Option<Uplink>,
    resolver: Resolver,
}

impl Prerequisites {
    async fn check(config: NetConfig) -> Result<Self, NetError> {
        dns::Zone::from_routing(&RoutingSnapshot::default(), &config.dns.options.domain, &config.datacenter)?;
        let network = Network::open(config.node_id)?;
        let uplink = uplink::find(&network, &config.uplink_config()).await?;
        let kernel = kernel_config(&config)?;
        Datapath::preflight(&kernel).map_err(bpf_loader::KernelError::from)?;
        let resolver = start_resolver(&config, &network).await?;
        Ok(Self { config, kernel, network, uplink, resolver })
    }
}

async fn start_resolver(config: &NetConfig, network: &Network) -> Result<Resolver, NetError> {
    // Allocations keep sending DNS queries to these addresses while the data path is being attached.
    let overlay = network.overlay_addresses().await?.into_iter().map(|overlay| SocketAddr::new(overlay, DNS_PORT));
    let allocs = network.list().await?.into_values().filter_map(|existing| existing.address);
    let settings = Settings {
        domain: config.dns.options.domain.clone(),
        datacenter: config.datacenter.clone(),
        server: config.address,
        addresses: config.dns.addresses().chain(overlay).collect(),
        allocs: allocs.map(|address| (address, IpNet::from(address).prefix_len())).collect(),
        consul: config.dns.consul_servers.clone(),
        recursion: config.dns.recursion(),
        has_ingress: config.has_ingress,
        ttls: config.dns.ttls(),
    };
    let (resolver, bind_errors) =
        Resolver::start(config.resolver.clone(), settings).await.map_err(NetError::Resolver)?;
    match config.dns.bind.and_then(|address| Some((address, *bind_errors.get(&address)?))) {
        Some((address, code)) => Err(NetError::DnsBind { address, source: std::io::Error::from_raw_os_error(code) }),
        None => Ok(resolver),
    }
}

struct Stack {
    config: NetConfig,
    network: Network,
    datapath: Datapath,
    resolver: Resolver,
    dns_names: DnsNameWriter,
    /// Hash key for the programs' digests of IPv6 clients.
    seed: u64,
    /// Has the nodes and instances of this network only.
    routing: Option<RoutingSnapshot>,
    sites: sites::RemoteSites,
    resumed: Option<resume::Resumed>,
    fences: dataplane::Fences,
    /// Addresses in `routing` that stand for ports of 127.0.0.1; see [`super::host::loopback`].
    loopback: BTreeSet<SocketAddrV4>,
    uplink: WatchedUplink,
    interfaces: interfaces::InterfaceState,
    overlay: OverlayInterface,
    next_hops: NextHops,
    router_probes: RouterProbes,
    repair: repair::RepairState,
    plain_routes: PlainRoutes,
    /// The nodes that are reached without a tunnel, as of the last compilation.
    routed_nodes: Arc<BTreeSet<IpAddr>>,
    source_check: SourceCheck,
    wireguard: Wireguard,
    firewall: Firewall,
    access: access::PortAccess,
    masquerade: Masquerade,
    ports: NodePorts,
    host_networks: HostNetworkAddresses,
    allocs: LocalAllocs,
    /// Requests that came before the node had its address block.
    pending_creates: Vec<CreateRequest>,
    containers: ContainerNamespaces,
    open_ports: watch::Sender<Option<OpenPorts>>,
    published: containers::PublishedPorts,
    /// The addresses of the containers that still run behind NAT.
    nat_addresses: Vec<IpAddr>,
    connections: Connections,
    shortcuts: Shortcuts,
    enforcement: Enforcement,
    egress: EgressPolicies,
    egress_problem: Problem,
    publisher: Publisher,
    mesh: MeshPublisher,
    orphans: OrphanedSockets,
    subscribers: Subscribers,
    traces: traces::Traces,
    usage_alerts: usage::UsageAlerts,
    traffic: Arc<Mutex<TrafficTotals>>,
}

impl Stack {
    async fn attach(
        prerequisites: Prerequisites,
        open_ports: watch::Sender<Option<OpenPorts>>,
    ) -> Result<Self, NetError> {
        let Prerequisites { config, mut kernel, mut network, uplink, resolver } = prerequisites;
        let at_start = network.kernel_state().await?;
        let mut masquerade = Masquerade::new(config.data_path.masquerade, &kernel);
        masquerade.sync(&mut network, uplink.as_ref());
        let with_ports = config.data_path.kernel_port_interfaces.clone();
        let firewall =
            Firewall::start(&network, config.uplink.as_deref(), with_ports, config.saved_settings.clone()).await;
        let mut uplink = WatchedUplink::new(config.uplink_config(), uplink, &network);
        uplink.tune();
        let interfaces = interfaces::InterfaceState::read(&config, &network).await;
        uplink.set_other_mtus(&interfaces.others);
        kernel.interfaces = interfaces.attachments();
        let wireguard = if config.data_path.wireguard {
            Wireguard::connect(&network, uplink.mtu()).await?
        } else {
            Wireguard::default()
        };
        kernel.wireguard = wireguard.interfaces();
        let mut datapath = Datapath::attach(&kernel)?;
        if !config.data_path.wireguard {
            // Only now, because an earlier agent's programs may have sent packets there.
            network.remove_wireguard_links().await?;
        }
        // The map may be stale: a version that does not maintain it may have run since it was written.
        datapath.dns_table().clear()?;
        datapath.allow_netns(bpf_loader::netns_cookie(Path::new(OWN_NETNS))?, config.address)?;
        let image = datapath.load_image()?;
        let overlay = OverlayInterface::create(&network, &mut datapath, &uplink, &image, &at_start).await?;
        let found = network.list().await?;
        let allocs = LocalAllocs::adopt(&found, &image);
        let behind_nat = found.values().filter(|existing| existing.is_behind_nat());
        let nat_addresses = behind_nat.filter_map(|existing| existing.address).collect();
        network.set_publishes_ports(network.has_published_ports());
        let repair = repair::RepairState::new(PinKeeper::new(&kernel.pin_root, &kernel.node_id)?, at_start, found);
        log_attached(&datapath, kernel.features, allocs.count());
        let orphans = OrphanedSockets::adopt(&image);
        let mut stack = Self {
            seed: seed(&image)?,
            ports: NodePorts::new(config.address, config.dns.bind, &config.binds)
                .with_saved(config.saved_ports.clone()),
            connections: Connections::start(config.node_id, config.data_path.pin_root.clone())?,
            host_networks: HostNetworkAddresses::new(config.data_path.host_networks.clone(), config.address),
            publisher: Publisher::adopt(image),
            sites: sites::RemoteSites::new(config.node_id),
            resumed: None,
            fences: datapath.load_fences()?,
            mesh: MeshPublisher::adopt(&datapath)?,
            dns_names: DnsNameWriter::new(
                resolver::empty_zone(&config.dns.options.domain, &config.datacenter)?
                    .with_ingress(config.has_ingress)
                    .with_ttls(config.dns.ttls().into()),
            ),
            config,
            network,
            datapath,
            resolver,
            routing: None,
            loopback: BTreeSet::new(),
            uplink,
            interfaces,
            overlay,
            next_hops: NextHops::default(),
            router_probes: RouterProbes::default(),
            repair,
            plain_routes: PlainRoutes::default(),
            routed_nodes: Arc::default(),
            source_check: SourceCheck::default(),
            wireguard,
            firewall,
            access: access::PortAccess::default(),
            masquerade,
            allocs,
            pending_creates: Vec::new(),
            containers: ContainerNamespaces::default(),
            published: containers::PublishedPorts::default(),
            nat_addresses,
            open_ports,
            shortcuts: Shortcuts::default(),
            enforcement: Enforcement::default(),
            egress: EgressPolicies::adopt(&kernel)?,
            egress_problem: Problem::default(),
            orphans,
            subscribers: Subscribers::default(),
            traces: traces::Traces::default(),
            usage_alerts: usage::UsageAlerts::default(),
            traffic: Arc::default(),
        };
        if stack.config.data_path.wireguard {
            stack.ports.reserve_for_wireguard();
        }
        stack.announce_open_ports();
        stack.read_nf_tables();
        stack.read_legacy_tables();
        stack.sync_offloads().await;
        stack.check_ports_in_use();
        stack.assign_addresses().await;
        stack.next_hops.set_uplink(stack.uplink.get());
        stack.next_hops.read(&stack.network).await;
        stack.next_hops.resolve_default_routers(&stack.network).await;
        // Tuning may have changed the MTU.
        stack.check_uplink().await?;
        Ok(stack)
    }

    /// Serves until all handles are dropped, or until the node needs a new agent.
    async fn serve(mut self, mut queue: mpsc::Receiver<Command>, pulse: &Pulse) -> Result<(), NetError> {
        let mut watch = self.watch();
        let [mut ticks, mut polls, mut usage_checks, mut sweeps] = [TICK, POLL, USAGE_CHECK, SWEEP].map(every);
        loop {
            pulse.beat();
            tokio::select! {
                command = queue.recv() => match command {
                    Some(command) => self.handle_all(command, &mut queue, pulse).await,
                    None => return Ok(()),
                },
                changes = changed(&mut watch) => match changes {
                    Ok(changes) => self.on_netlink_event(&changes).await?,
                    Err(error) => {
                        tracing::warn!(%error, "failed to read netlink events; subscribing again");
                        watch = None;
                    }
                },
                () = self.repair.wait() => {
                    // The uplink's MTU and index are part of what is compared.
                    self.check_uplink().await?;
                    self.repair_all().await;
                }
                () = self.dns_names.wait() => {}
                Ok(()) = self.config.slots.overrides.changed() => self.update_shortcuts(),
                () = self.firewall.wait_for_change() => self.check_firewall(),
                Some(simulated) = self.traces.running.join_next() => self.finish_trace(simulated),
                _ = polls.tick() => self.poll().await?,
                _ = usage_checks.tick() => {
                    self.check_map_usage();
                    self.check_external_instances().await;
                }
                _ = sweeps.tick() => self.sweep().await,
                _ = ticks.tick() => {
                    if watch.is_none() {
                        watch = self.watch();
                        // Events were missed while nothing was watching.
                        self.on_netlink_event(&Changes::everything()).await?;
                    }
                    self.on_tick().await;
                }
            }
            self.publish_changes();
        }
    }

    fn watch(&self) -> Option<netlink::Watch> {
        let watch = self.network.watch();
        watch
            .inspect_err(|error| {
                tracing::debug!(error = one_line(error), "failed to subscribe to netlink events; will retry")
            })
            .ok()
    }

    /// Handles all waiting commands and publishes their changes together. A change of the routing goes first and is
    /// published at once: namespaces take long to create and remove, and draining instances stop meanwhile. The first
    /// routing waits its turn, behind the requests for what an earlier agent left.
    async fn handle_all(&mut self, first: Command, queue: &mut mpsc::Receiver<Command>, pulse: &Pulse) {
        let mut waiting = VecDeque::from([first]);
        loop {
            pulse.beat();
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
            Command::Create { id, request: needs, reply } => self.on_create(CreateRequest::new(id, needs, reply)).await,
            Command::CreateNetns { id, reply } => send_reply(reply, self.create_netns(id).await),
            Command::AddContainer { netns, reply } => {
                self.ensure_masquerade();
                send_reply(reply, self.containers.add(&mut self.datapath, netns, self.overlay.address()));
            }
            Command::AddDnsClient { client, reply } => send_reply(reply, self.add_dns_client(client).await),
            Command::WaitForIntentions { id, services, reply } => self.enforcement.wait(id, services, reply),
            Command::RestrictPorts { id, lists, reply } => {
                self.announce_allowlists(id, lists);
                self.reply_after_publish(reply, ());
            }
            Command::Remove { id, reply } => {
                self.announce_allowlists(id, [].into());
                send_reply(reply, self.remove(id).await);
            }
            Command::Retain { ids, reply } => send_reply(reply, self.retain(&ids).await),
            Command::SetRouting { routing, reply } => self.on_routing(*routing, reply).await,
            Command::Resume { saved, reply } => send_reply(reply, self.resume(saved)),
            Command::SetFences { fences, reply } => send_reply(reply, self.set_fences(fences)),
            Command::AttemptTable { reply } => send_reply(reply, self.datapath.attempt_table().map_err(Into::into)),
            Command::Report { reply } => self.on_report(reply),
            Command::ReportAdopted { names, reply } => {
                let adopted = dataplane::Compilation::adopted(self.publisher.indices().clone(), &names);
                send_reply(reply, self.report(Some(&adopted)));
            }
            Command::Flows { query, reply } => self.on_flows(query, reply),
            Command::Subscribe { query, reply } => send_reply(reply, self.subscribe(query)),
            Command::Trace { query, reply } => self.start_trace(query, reply),
            Command::TrafficTable { reply } => send_reply(reply, self.datapath.traffic_table().map_err(Into::into)),
            Command::KernelPorts { reply } => {
                let ports = self.publisher.compilation().map(dataplane::Compilation::kernel_port_services);
                send_reply(reply, Ok(ports.unwrap_or_default()));
            }
            Command::PlainConnections { reply } => self.count_plain_connections(reply),
            Command::DeniedEgress { address, reply } => drop(reply.send(Ok(self.egress.recent_denial(address)))),
            Command::Connections(request) => self.connections.send(request),
        }
    }

    /// The uplink is checked at once, because a floating address that moves to this node brings connections that the
    /// kernel's stack would reset.
    async fn on_netlink_event(&mut self, changes: &Changes) -> Result<(), NetError> {
        if changes.addresses || changes.links {
            self.ensure_masquerade();
        }
        if changes.addresses {
            self.check_own_addresses();
            self.check_uplink().await?;
        }
        if !changes.neighbours.is_empty() || changes.is_incomplete {
            self.publisher.changed.nodes |= self.next_hops.on_changed(&self.network).await;
        }
        // The kernel removes a link's routes without a notification.
        if changes.routes || changes.links {
            self.next_hops.on_routes_changed();
        }
        self.suspect_damage(changes);
        Ok(())
    }

    /// Does what cannot wait for [`Self::poll`], and retries what has failed.
    async fn on_tick(&mut self) {
        self.repair_pins();
        self.probe_routers().await;
        self.check_dns_acl();
        self.check_egress();
        self.check_intentions();
        for address in self.datapath.take_unresolved() {
            self.next_hops.resolve_dropped(&self.network, address).await;
        }
        self.retry_addresses().await;
        self.check_sources();
        self.test_uplink().await;
        self.next_hops.follow_routes(&self.network).await;
        self.publisher.changed.nodes |= self.next_hops.catch_up(&self.network).await;
        self.dispatch_events();
        self.publisher.mark_due();
        self.expire_pending();
        self.handle_orphans();
        self.end_closed_shortcuts();
    }

    /// Checks what may change without an event.
    async fn poll(&mut self) -> Result<(), NetError> {
        self.check_uplink().await?;
        self.wireguard.check(&self.network)?;
        self.ensure_masquerade();
        self.poll_for_damage();
        self.sync_offloads().await;
        if let Err(error) = self.datapath.refresh_vlans() {
            tracing::error!(
                error = one_line(&error),
                "failed to sync the uplink's VLANs; clients in them may get no replies"
            );
        }
        self.poll_firewall();
        self.limit_transit().await;
        self.check_ports_in_use();
        Ok(())
    }

    /// Frees what is no longer used, and repairs what others may have changed.
    async fn sweep(&mut self) {
        if let Some(delta) = self.publisher.sweep()
            && let Err(error) = self.write(&delta)
        {
            tracing::error!(error = one_line(&error), "failed to free the ids of removed backends; will retry");
        }
        if let Err(error) = self.containers.remove_deleted(&mut self.datapath) {
            tracing::warn!(
                error = one_line(&error),
                "failed to unregister the network namespaces of stopped containers"
            );
        }
        self.dns_names.retry_skipped();
        self.check_firewall();
        self.forget_transit_rules();
        self.next_hops.release_clients(&self.network).await;
        self.next_hops.resolve_default_routers(&self.network).await;
        self.resolve_peers_again().await;
        self.retry_unreachable_routes().await;
        self.repair.at_start = None;
        self.repair.schedule();
        self.next_hops.mark_stale();
    }

    /// Writes pending changes to the kernel's maps, and sends the replies that wait for that. Before the first
    /// routing arrives, the maps stay as an earlier agent left them.
    fn publish_changes(&mut self) {
        let outcome = if self.publisher.has_changes() { self.publish() } else { Ok(()) };
        self.publisher.send_replies(outcome);
        self.dns_names.write(self.datapath.dns_table());
        self.release_waiters();
    }

    fn publish(&mut self) -> Result<(), NetError> {
        self.publisher.read_back(|| self.datapath.load_image())?;
        if self.publisher.changed.nodes || self.publisher.all_changed {
            self.routed_nodes = Arc::new(self.routed_nodes());
        }
        self.evaluate_firewall();
        if self.publisher.all_changed {
            self.rewrite_access();
        }
        let Some(snapshot) = self.snapshot() else { return Ok(()) };
        // Before the rings, so that no connection reaches a new backend without the mesh.
        self.publish_mesh(&self.sites.in_transition())?;
        let delta = self.publisher.compile(&snapshot);
        let access = self.publish_access(&snapshot.routing);
        if let Some(compilation) = self.publisher.compilation() {
            let node_ports = compilation.node_ports(self.config.data_path.snat_port_min);
            let concerns_masquerade = self.masquerade.set_service_ports(&node_ports);
            self.firewall.reserve_ports(&self.network, node_ports);
            let ports = compilation.forwarded_ports().into_iter();
            let forwarded = self.uplink.get().map(|uplink| self.host_networks.forwarded_ports(ports, uplink));
            let forwarded = self.restrict_forwarded(forwarded.unwrap_or_default());
            self.firewall.forward_ports(&self.network, forwarded);
            if concerns_masquerade {
                self.sync_masquerade();
            }
        }
        if self.is_loopback_only() {
            self.firewall.forward_to_loopback(&self.network, self.loopback.clone());
        }
        self.publish_ports();
        self.write(&delta)?;
        self.announce_open_ports();
        if let Some(sites) = self.sites.on_rings_written() {
            self.publish_mesh(&sites)?;
        }
        // After the rings, so that a client that reconnects through this node is sent elsewhere.
        self.connections.update(self.node_view(self.shortcuts.with_connection_policies(&snapshot.routing)));
        self.close_revoked();
        self.attach_enforcement()?;
        // The next iteration retries.
        self.publisher.changed.intentions |= access.is_err();
        access
    }

    fn announce_open_ports(&self) {
        let ports = Some(Arc::new(dataplane::ports_at_own_address(self.publisher.image())));
        self.open_ports.send_if_modified(|known| std::mem::replace(known, ports.clone()) != ports);
    }

    fn node_view(&self, routing: RoutingSnapshot) -> NodeView {
        const LOOPBACK: u32 = 1;
        // The hooks for HTTP need Ethernet headers.
        let external =
            self.uplink.get().into_iter().chain(self.interfaces.others.all()).filter(|link| link.mac.is_some());
        let overlay = self.uplink.get().map(|_| self.overlay.link_ends().0);
        NodeView {
            closing_shortcuts: self.shortcuts.closing(),
            balancers: self.config.slots.clients.clone(),
            routing,
            namespaces: self
                .allocs
                .all()
                .map(|alloc| (alloc.address, (alloc.netns.clone(), alloc.ifindex)))
                .collect_map(),
            host_interfaces: external.map(|link| link.ifindex).chain(overlay).chain([LOOPBACK]).collect(),
            overlay_address: self.overlay.address(),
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
            rules: self.config.intentions.borrow().clone(),
            uplink: self.uplink.get().map(|uplink| self.uplink_settings(uplink)).or_else(|| self.local_uplink()),
            overlay_address: self.overlay.address(),
            endpoints: self.allocs.endpoints(routing),
            neighbours: self.next_hops.macs().clone(),
            routed: self.config.data_path.plain_routes.then(|| Arc::clone(&self.routed_nodes)),
            shortcuts: self.shortcuts.for_kernel(&self.config.slots),
        })
    }

    /// Whether the node has neither an uplink nor an address that another machine could reach.
    fn is_loopback_only(&self) -> bool {
        self.config.uplink.is_none() && self.config.address.is_loopback()
    }

    /// On a loopback-only node, kernel ports and host ports are opened at the overlay address, for local sockets.
    fn local_uplink(&self) -> Option<dataplane::Uplink> {
        let address = self.overlay.address().filter(|_| self.is_loopback_only())?;
        let dns = [Proto::Tcp, Proto::Udp].map(|proto| KernelPort { port: DNS_PORT, proto });
        Some(dataplane::Uplink {
            reserved_ports: self.ports.reserved().iter().copied().chain(dns).collect(),
            ..dataplane::Uplink::without_interface(address)
        })
    }

    fn uplink_settings(&self, uplink: &Uplink) -> dataplane::Uplink {
        let (host_veth, host_veth_peer) = self.overlay.link_ends();
        let (address_ipv6, mut more_addresses_ipv6) = addresses::served_ipv6(&uplink.addresses, self.publisher.image());
        let mut secondary_addresses = addresses::secondary_ipv4(self.config.address, &uplink.addresses);
        let further = self.interfaces.others.addresses().filter(|address| !uplink.addresses.contains(address));
        let kernel_port_addresses: BTreeSet<IpAddr> = further.collect();
        for address in &kernel_port_addresses {
            match *address {
                IpAddr::V4(address) => secondary_addresses.insert(address),
                IpAddr::V6(address) => more_addresses_ipv6.insert(address),
            };
        }
        if self.routing.as_ref().is_none_or(|routing| routing.ipv6_prefix.is_none()) {
            more_addresses_ipv6.clear();
        }
        dataplane::Uplink {
            address: self.config.address,
            secondary_addresses,
            kernel_port_addresses,
            closed_addresses: self.interfaces.closed_addresses.clone(),
            network_addresses: self.host_networks.addresses(),
            address_ipv6,
            secondary_addresses_ipv6: more_addresses_ipv6,
            seed: self.seed,
            ifindex: uplink.ifindex,
            mac: uplink.mac.unwrap_or(bpf_loader::LAYER_3_MAC),
            mtu: u16::try_from(self.uplink.mtu()).unwrap_or(u16::MAX),
            encryption_overhead: self.uplink.encryption_overhead(),
            reserved_ports: self.ports.reserved().clone(),
            withheld_ports: self.config.withheld_ports.clone(),
            held_ports: self.ports.held(),
            held_ipv6: self.ports.held_ipv6(),
            fenced_ports: self.fences.contested(),
            vip_clients: self.config.data_path.vip_clients.clone(),
            host_veth,
            host_veth_peer,
            no_direct_replies: !self.source_check.allows_direct_replies(),
        }
    }

    fn check_map_usage(&mut self) {
        self.masquerade.measure();
        let tables = self.tables().unwrap_or_default();
        self.usage_alerts.check(&tables).iter().for_each(|notice| tracing::warn!("{notice}"));
    }

    /// Checks on which ports other programs listen. A port that became free triggers a compilation if a
    /// service is waiting for it, and so does a program that takes or leaves a service's port at one IPv6 address.
    fn check_ports_in_use(&mut self) {
        let edges = dataplane::kernel_ports(self.publisher.image());
        let before = self.ports.held_ipv6();
        let served = self.served_addresses();
        let services = self.routing.iter().flat_map(|routing| routing.services.values());
        let listed = services.flat_map(|service| &service.instances).map(|instance| (instance.address, instance.port));
        let free = self.ports.refresh(&served, self.publisher.image(), listed);
        let waits = |problem: &RouteProblem| match &problem.kind {
            RouteProblemKind::PortHeld(port) => free.contains(port),
            RouteProblemKind::PortHeldAt(at) => free.iter().any(|free| free.port == at.port()),
            _ => false,
        };
        let is_unblocked = self.publisher.problems().iter().any(waits);
        let has_moved = before.symmetric_difference(&self.ports.held_ipv6()).any(|(_, port)| edges.contains(port));
        self.publisher.all_changed |= is_unblocked || has_moved;
    }

    /// The node's addresses at which services may have ports, now or as soon as the overlay has IPv6.
    fn served_addresses(&self) -> Vec<IpAddr> {
        let found = self.uplink.get().map_or(&[][..], |uplink| &uplink.addresses[..]);
        let more = addresses::secondary_ipv4(self.config.address, found).into_iter().map(IpAddr::V4);
        let more_ipv6 = addresses::served_ipv6(found, self.publisher.image()).1.into_iter().map(IpAddr::V6);
        [self.config.address]
            .into_iter()
            .chain(more)
            .chain(more_ipv6)
            .chain(self.interfaces.others.addresses())
            .collect()
    }

    fn reply_after_publish<T: 'static>(&mut self, reply: Reply<T>, value: T) {
        self.publisher.reply_after_write(move |outcome| send_reply(reply, outcome.map(|()| value)));
    }
}

/// The hash seed in the maps, because live flows were hashed with it, or a new one.
fn seed(image: &MapImage) -> Result<u64, NetError> {
    match image.uplink.seed {
        0 => Ok(agent_core::util::random::random_bits().map_err(NetError::Entropy)? as u64),
        existing => Ok(existing),
    }
}

fn log_attached(datapath: &Datapath, features: bpf_loader::Features, adopted: usize) {
    for part in features.missing() {
        tracing::info!("this kernel has {part}");
    }
    tracing::info!(adopted, mode = mode_name(datapath.uplink_mode()), "data path attached");
    if let Some(problem) = unknown_pins(&datapath.unknown_pins()) {
        tracing::warn!("{problem}");
    }
}

/// Sends a reply; the requester may have gone away.
fn send_reply<T>(reply: Reply<T>, outcome: Result<T, NetError>) {
    drop(reply.send(outcome));
}

async fn changed(watch: &mut Option<netlink::Watch>) -> std::io::Result<Changes> {
    match watch {
        Some(watch) => watch.changed().await,
        None => std::future::pending().await,
    }
}

fn kernel_config(config: &NetConfig) -> Result<bpf_loader::Config, NetError> {
    Ok(bpf_loader::Config {
        pin_root: config.data_path.pin_root.clone(),
        node_id: config.node_id.to_string(),
        uplink: config.uplink.clone(),
        interfaces: bpf_loader::Interfaces::default(),
        cgroup_root: cgroup2_root().ok_or(NetError::NoCgroup2)?,
        sizes: config.data_path.flows.map(bpf_loader::Sizes::of).unwrap_or_default(),
        snat_port_min: config.data_path.snat_port_min,
        counting: if config.data_path.inspect_traffic { Counting::Packets } else { Counting::Connections },
        wireguard: None,
        dns: config.dns.bind.zip(config.dns.options.xdp_rate_limit).and_then(|(bind, limit)| xdp_listener(bind, limit)),
        features: bpf_loader::Features::default(),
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
