//! Loads and attaches the programs, and gives access to their maps.

mod attach;
pub(crate) mod clsact;
pub(crate) mod config;
pub(crate) mod features;
pub(crate) mod growth;
pub(crate) mod interfaces;
pub(crate) mod migrate;
pub(crate) mod pin_keeper;
pub(crate) mod pins;
pub(crate) mod strict_ingress;
pub(crate) mod tc_link;
pub(crate) mod vlans;
pub(crate) mod wireguard;

use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::{IpAddr, SocketAddr},
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::fs::MetadataExt,
    },
    panic::resume_unwind,
    path::{Path, PathBuf},
    thread,
};

use abi::{BackendCounters, Be32, EventFilter, Flow, FlowEvent, FlowKey, Reason, Vlan, maps, programs as name};
use aya::{
    Ebpf, EbpfLoader, TestRun, TestRunOptions,
    programs::{Program, ProgramError, SchedClassifier, TcAttachType, Xdp},
};
use dataplane::{
    MapDelta, MapImage,
    mesh::{MeshImage, MeshWrite},
};

use crate::{
    Config, FlowPressure, KernelError, PreflightError, UplinkMode,
    datapath::{
        clsact::Hook,
        growth::Demand,
        pins::{Found, Pins, Tables},
    },
    error,
    loading::{self, constants::Constants},
    maps::{Maps, dns::DnsTable, events::EventSelector, flows, traffic::TrafficTable},
    netdev::{self, InterfaceError},
    sock_diag::{
        SocketTerminator,
        ipv6_clients::{self, Ipv6Clients},
        socket_lb::SocketLbConnections,
    },
    sys,
    trace::{self, Simulation, query::TraceQuery},
};

/// Maximum number of threads that load programs, to leave CPUs for the node's tasks.
const LOADERS_MAX: usize = 4;

/// What the uplink's program decided about a frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trace {
    pub action: TraceAction,
    /// The frame after the program has modified it.
    pub frame: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TraceAction {
    Aborted,
    Dropped,
    ToStack,
    /// Sent out of the interface that it arrived at.
    Transmitted,
    Redirected,
}

/// The attached programs and their maps. Both stay in the kernel when this is dropped.
pub struct Datapath {
    object: Ebpf,
    maps: Maps,
    pins: Pins,
    mode: UplinkMode,
    /// The modes whose programs are loaded.
    loaded_modes: Vec<UplinkMode>,
    /// Why the driver has refused native XDP.
    refusal: Option<String>,
    adopted: bool,
    config: Config,
    /// Older programs still use maps of another layout: the new programs are attached once the new maps are
    /// filled.
    is_migrating: bool,
    /// The loaded programs are the variant that reports events.
    events_enabled: bool,
    /// The network namespace of the interfaces. Their names mean other interfaces in any other one.
    netns: fs::File,
}

impl Datapath {
    /// Checks the requirements on this machine; changes nothing.
    pub fn preflight(config: &Config) -> Result<(), PreflightError> {
        config::preflight(config)
    }

    /// Loads the programs with the node's pinned maps, or new ones, and attaches them.
    pub fn attach(config: &Config) -> Result<Self, KernelError> {
        Self::attach_variant(config, false, Demand::default())
    }

    fn attach_variant(config: &Config, events_enabled: bool, demand: Demand) -> Result<Self, KernelError> {
        config::preflight(config)?;
        let mut pins = Pins::of(&config.pin_root, &config.node_id);
        let tables = pins.size_tables(config.sizes, demand);
        let found = pins.prepare()?;
        let mut object = load(&pins, tables, config, events_enabled)?;
        pins.pin_load_state(&object)?;
        let mut maps = Maps::take(&mut object)?;
        for (index, program) in name::TC_TAIL_CALLS {
            let tc: &mut SchedClassifier = self::program(&mut object, program)?;
            maps.set_tc_program(index, tc.fd().map_err(|e| error::load(program, e))?)?;
        }
        let adopted = found != Found::Nothing;
        let waiting = found == Found::OldLayout;
        if waiting {
            pins.migrate_index_tables()?;
        }
        if waiting && pins.old_pin(maps::BACKEND_COUNTERS).is_some() {
            maps.mark_all_used()?;
        }
        let config = config.clone();
        let mode = UplinkMode::Absent;
        let mut datapath = Self {
            object,
            maps,
            pins,
            mode,
            loaded_modes: Vec::new(),
            refusal: None,
            adopted,
            config,
            is_migrating: waiting,
            events_enabled,
            netns: current_netns()?,
        };
        datapath.load_mode(datapath.config.interfaces.mode)?;
        datapath.write_own_addresses()?;
        if !waiting {
            datapath.attach_all()?;
        }
        Ok(datapath)
    }

    /// Whether an earlier agent left its programs running, with maps that this version can read.
    pub fn adopted(&self) -> bool {
        self.adopted
    }

    /// Whether an earlier agent's programs still serve packets, until the first [`Self::publish`].
    pub fn is_migrating(&self) -> bool {
        self.is_migrating
    }

    /// Loads the programs for arriving packets in this mode, unless they are loaded. Most nodes need only one mode's.
    pub fn load_mode(&mut self, mode: UplinkMode) -> Result<(), KernelError> {
        if self.loaded_modes.contains(&mode) {
            return Ok(());
        }
        load_programs(&mut self.object, tail_calls_of(mode).iter().map(|(_, name)| *name))?;
        for &(index, name) in tail_calls_of(mode) {
            let program = self.object.program(name).ok_or(KernelError::Missing { what: "program", name })?;
            let fd = program.fd().map_err(|e| error::load(name, e))?;
            if mode == UplinkMode::Native {
                self.maps.set_program(index, fd)?;
            } else {
                self.maps.set_tc_program(name::TC_INGRESS_BASE + index, fd)?;
            }
        }
        self.loaded_modes.push(mode);
        Ok(())
    }

    /// Attaches to a new interface that has replaced the uplink under the same name.
    pub fn reattach_uplink(&mut self, interface: &str) -> Result<(), KernelError> {
        self.netns = current_netns()?;
        self.attach_egress(interface)?;
        self.attach_interfaces(interface)?;
        self.sync_strict_ingress(interface)
    }

    /// Updates the list of VLANs on the uplink, so that clients in them get replies.
    pub fn refresh_vlans(&mut self) -> Result<(), KernelError> {
        let uplink = self.config.uplink.as_deref();
        self.set_vlans(&uplink.map(vlans::on).unwrap_or_default())
    }

    /// Sets the interfaces that represent VLANs on the uplink, which [`Self::refresh_vlans`] determines.
    pub fn set_vlans(&mut self, vlans: &BTreeMap<u32, Vlan>) -> Result<(), KernelError> {
        self.maps.set_vlans(vlans)
    }

    pub fn has_vlans(&self) -> bool {
        self.maps.has_vlans()
    }

    /// Performs the writes in order; stops at the first error.
    pub fn publish(&mut self, delta: &MapDelta) -> Result<(), KernelError> {
        let demand = Demand::of(delta);
        if !self.pins.suffice_for(demand) {
            self.in_own_netns(|datapath| datapath.grow(demand))?;
        }
        self.maps.publish(delta)?;
        if self.is_migrating {
            self.in_own_netns(Self::finish_migration)?;
        }
        Ok(())
    }

    /// Runs work that attaches programs in the namespace of the interfaces, whichever one the caller is in.
    fn in_own_netns(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<(), KernelError> + Send,
    ) -> Result<(), KernelError> {
        let netns = PathBuf::from(format!("/proc/self/fd/{}", self.netns.as_raw_fd()));
        netdev::in_netns(&netns, || work(self))?
    }

    /// Loads the programs again with larger maps, which get the content of the current ones.
    fn grow(&mut self, demand: Demand) -> Result<(), KernelError> {
        tracing::info!("loading the data path again with larger maps");
        if self.is_migrating {
            // The older programs go on until the new maps are filled.
            self.pins.remove_replacements()?;
            *self = Self::attach_variant(&self.config, self.events_enabled, demand)?;
            return Ok(());
        }
        let mut grown = Self::attach_variant(&self.config, self.events_enabled, demand)?;
        if grown.pins.old_pin(maps::BACKEND_COUNTERS).is_some() {
            grown.maps.copy_backend_counters(&self.maps)?;
        }
        grown.adopted = self.adopted;
        *self = grown;
        // Before any write, because the current programs would follow a ring's head into slots that they do not have.
        self.finish_migration()
    }

    /// Replaces the programs that use older maps, if any.
    fn finish_migration(&mut self) -> Result<(), KernelError> {
        if !std::mem::take(&mut self.is_migrating) {
            return Ok(());
        }
        let migrated = self.pins.migrate_flows().and_then(|()| self.attach_all());
        migrated.inspect_err(|_| self.is_migrating = true)
    }

    /// Pinned objects that this version does not know, probably of another version. They are not touched.
    pub fn unknown_pins(&self) -> Vec<PathBuf> {
        self.pins.unknown()
    }

    /// Reads the kernel's maps, for [`dataplane::diff`].
    pub fn load_image(&self) -> Result<MapImage, KernelError> {
        self.maps.image()
    }

    /// Performs the writes to the service mesh's maps in order; stops at the first error.
    pub fn publish_mesh(&mut self, writes: &[MeshWrite]) -> Result<(), KernelError> {
        self.maps.publish_mesh(writes)
    }

    pub fn load_mesh_image(&self) -> Result<MeshImage, KernelError> {
        self.maps.mesh.image()
    }

    /// Attaches to an allocation's veth, for traffic in both directions. `ifindex` is the veth's host side.
    /// Does nothing if already attached.
    pub fn attach_veth(&mut self, ifindex: u32) -> Result<(), KernelError> {
        // The old program keeps serving it until the new maps are filled; then all programs are replaced.
        let filter = Hook { ifindex, direction: TcAttachType::Ingress }.pin();
        if self.is_migrating && (self.pins.veths()?.contains(&ifindex) || self.pins.link(&filter).exists()) {
            return Ok(());
        }
        self.attach_tcx(name::TC_VETH, ifindex, TcAttachType::Ingress, &self.pins.veth(ifindex))?;
        self.attach_veth_egress(ifindex)
    }

    /// Detaches from an allocation's veth. Does nothing if not attached, because the interface may be gone.
    pub fn detach_veth(&mut self, ifindex: u32) -> Result<(), KernelError> {
        for direction in [TcAttachType::Ingress, TcAttachType::Egress] {
            clsact::detach(&self.pins.link(&Hook { ifindex, direction }.pin()), &self.config.node_id)?;
        }
        pins::remove(&self.pins.intentions_link(ifindex))?;
        pins::remove(&self.pins.veth_out(ifindex))?;
        pins::remove(&self.pins.veth(ifindex))
    }

    /// Enforces intentions and strict ports for new connections to exactly these network namespaces, which go by the
    /// index of their veth's host side. The node's own is [`crate::HOST_NETNS`].
    pub fn enforce_intentions(&mut self, wanted: &BTreeMap<u32, &Path>) -> Result<(), KernelError> {
        let attached = self.pins.intentions_links()?;
        for (ifindex, netns) in wanted.iter().filter(|(ifindex, _)| !attached.contains(ifindex)) {
            self.attach_intentions_hook(*ifindex, netns)?;
        }
        let surplus = attached.iter().filter(|ifindex| !wanted.contains_key(ifindex));
        surplus.into_iter().try_for_each(|ifindex| pins::remove(&self.pins.intentions_link(*ifindex)))?;
        self.config.uplink.clone().map_or(Ok(()), |uplink| self.sync_strict_ingress(&uplink))
    }

    /// Whether intentions are enforced for the allocation with this veth.
    pub fn enforces_intentions(&self, ifindex: u32) -> bool {
        self.pins.intentions_link(ifindex).exists()
    }

    /// Returns a handle that closes sockets of removed backends.
    pub fn socket_terminator(&self) -> Result<SocketTerminator, KernelError> {
        Ok(SocketTerminator { peers: self.peers()? })
    }

    /// Returns a handle that lists the connections which the socket hooks have translated.
    pub fn socket_lb_connections(&self) -> Result<SocketLbConnections, KernelError> {
        Ok(SocketLbConnections { peers: self.peers()?, backends: self.maps.backends_by_id() })
    }

    /// Returns a handle that reads the traffic of each caller, service and instance.
    pub fn traffic_table(&self) -> Result<TrafficTable, KernelError> {
        TrafficTable::open(&self.pins)
    }

    /// Returns a handle that reads which instances have not completed their handshakes.
    pub fn attempt_table(&self) -> Result<crate::AttemptTable, KernelError> {
        crate::AttemptTable::open(&self.pins)
    }

    /// What [`Self::set_generation`] has last been given, also by an earlier agent.
    pub fn generation(&self) -> Result<u64, KernelError> {
        self.maps.generation.get(&0, 0).map_err(crate::error::on_map(maps::GENERATION))
    }

    pub fn set_generation(&mut self, generation: u64) -> Result<(), KernelError> {
        self.maps.generation.set(0, &generation, 0).map_err(crate::error::on_map(maps::GENERATION))
    }

    pub fn load_port_access(&self) -> Result<port_access::Entries, KernelError> {
        crate::maps::firewall::read(&self.pins)
    }

    /// Changes whom the ports admit. `present` is what the map holds.
    pub fn publish_port_access(
        &mut self,
        present: &port_access::Entries,
        wanted: &port_access::Entries,
    ) -> Result<(), KernelError> {
        crate::maps::firewall::write(&self.pins, &mut self.maps, present, wanted)
    }

    pub fn load_fences(&self) -> Result<dataplane::Fences, KernelError> {
        crate::maps::fences::read(&self.pins)
    }

    /// They take effect in the namespaces that are passed to [`Self::enforce_intentions`].
    pub fn publish_fences(&mut self, fences: &dataplane::Fences) -> Result<(), KernelError> {
        crate::maps::fences::write(&self.pins, fences)
    }

    fn peers(&self) -> Result<OwnedFd, KernelError> {
        let path = self.pins.map(maps::PEERS);
        sys::pinned(&path).map_err(|source| KernelError::Path { path, source })
    }

    /// Whether sockets may be connected to one of these removed backends. From now on, such sockets are attributed to
    /// the `successors`: other services' backends at the same address.
    pub fn reassign_sockets(&mut self, gone: &[u32], successors: &[u32]) -> Result<bool, KernelError> {
        self.maps.reassign_traffic(gone, successors)
    }

    /// Enables the socket programs in a network namespace. `source` is the namespace's own address, for
    /// services that restrict their clients.
    pub fn allow_netns(&mut self, cookie: u64, source: IpAddr) -> Result<(), KernelError> {
        let source = if let IpAddr::V4(source) = source { source.into() } else { Be32::default() };
        self.maps.allow_netns(cookie, source)
    }

    /// As [`Self::allow_netns`], but only for TCP connections to backends in the service mesh.
    pub fn allow_netns_in_mesh(&mut self, cookie: u64, source: IpAddr) -> Result<(), KernelError> {
        let source = if let IpAddr::V4(source) = source { source.into() } else { Be32::default() };
        self.maps.allow_netns_in_mesh(cookie, source)
    }

    pub fn forbid_netns(&mut self, cookie: u64) -> Result<(), KernelError> {
        self.maps.forbid_netns(cookie)
    }

    /// The namespaces that are enabled. A restarted agent disables those that it does not know.
    pub fn allowed_netns(&self) -> Result<BTreeSet<u64>, KernelError> {
        self.maps.allowed_netns()
    }

    /// Traffic to each backend since its id was assigned. A socket-LB connection is counted when it is opened, and its
    /// traffic when it has ended.
    pub fn backend_counters(&self) -> Result<BTreeMap<u32, BackendCounters>, KernelError> {
        self.maps.backend_counters()
    }

    /// Connections to a frontend that were reset or refused because it had no backend.
    pub fn resets_of(&self, frontend: u32) -> Result<u64, KernelError> {
        self.maps.resets_of(frontend)
    }

    /// By instance address: connections that this node's instances have reset, and aborted socket-LB connections of
    /// this node.
    pub fn backend_resets(&self) -> BTreeMap<SocketAddr, u64> {
        self.maps.backend_resets()
    }

    /// Number of packets that were dropped or handled specially, for every reason, including those with
    /// zero.
    pub fn drop_counters(&self) -> Result<BTreeMap<Reason, u64>, KernelError> {
        self.maps.reasons()
    }

    /// Fill level of the table of flows to this node's backends.
    pub fn flow_pressure(&self) -> Result<FlowPressure, KernelError> {
        Ok(flows::pressure(&self.maps.flows()?))
    }

    /// SNAT port usage towards the external backend that takes the most ports.
    pub fn snat_pressure(&self) -> Result<FlowPressure, KernelError> {
        Ok(flows::snat_pressure(&self.maps.flows()?, self.maps.uplink()?.addr, self.config.snat_port_min))
    }

    /// Fill level of the affinity table: clients whose next connection will go to their last backend.
    pub fn affinity_pressure(&self) -> Result<FlowPressure, KernelError> {
        let pressure = self.maps.affinities()?;
        // The table gets its size when a service needs it.
        Ok(FlowPressure {
            capacity: pressure.capacity.max(self.config.sizes.affinities().next_power_of_two().into()),
            ..pressure
        })
    }

    /// Fill level of the backend cache.
    pub fn backend_cache_pressure(&self) -> Result<FlowPressure, KernelError> {
        Ok(flows::backend_cache_pressure(&self.maps.backend_cache()?))
    }

    /// The flows to this node's backends.
    pub fn flows(&self) -> Result<BTreeMap<FlowKey, Flow>, KernelError> {
        Ok(flows::all(&self.maps.flows()?))
    }

    /// The IPv6 clients of flows, as far as sockets in these network namespaces know them, or they are `client`.
    pub fn clients_ipv6<'a>(
        &self,
        flows: &BTreeMap<FlowKey, Flow>,
        client: Option<IpAddr>,
        namespaces: impl Iterator<Item = &'a Path>,
    ) -> Result<Ipv6Clients, KernelError> {
        let mut seen = ipv6_clients::of_external_backends(flows, |key| self.maps.snat_client(key));
        if !flows.keys().any(ipv6_clients::is_digest) {
            return Ok(seen);
        }
        let uplink = self.maps.uplink()?;
        seen.extend(ipv6_clients::from_sockets(&uplink, namespaces));
        if let Some(IpAddr::V6(client)) = client {
            seen.extend(ipv6_clients::of_client(&uplink, client, flows, self.maps.backends()));
        }
        Ok(seen)
    }

    /// The names that the kernel answers DNS queries for.
    pub fn dns_table(&mut self) -> &mut DnsTable {
        &mut self.maps.dns
    }

    /// Number of names in the DNS table, and its capacity.
    pub fn dns_table_usage(&self) -> (u32, u32) {
        self.maps.dns.usage()
    }

    /// Unresolved next hops that packets were dropped for since the last call.
    pub fn take_unresolved(&mut self) -> BTreeSet<IpAddr> {
        self.maps.take_unresolved()
    }

    /// Enables events for the selected packets; `None` disables them. The programs are replaced by a variant with or
    /// without events, so that disabled events cost nothing. No packets are lost.
    pub fn set_event_filter(&mut self, to: Option<&EventSelector>) -> Result<(), KernelError> {
        self.maps.event_filter(to.map(EventFilter::from).unwrap_or_default())?;
        if self.events_enabled != to.is_some() {
            *self = Self::attach_variant(&self.config, to.is_some(), Demand::default())?;
        }
        Ok(())
    }

    /// The events since the last call.
    pub fn take_events(&mut self) -> Vec<FlowEvent> {
        self.maps.take_events()
    }

    /// Runs the uplink's actual program on a frame. This has the same effects on counters and flows as a
    /// real packet.
    pub fn trace(&mut self, frame: &[u8]) -> Result<Trace, KernelError> {
        self.load_mode(UplinkMode::Native)?;
        let program: &mut Xdp = program(&mut self.object, name::XDP_UPLINK)?;
        let (value, frame) = run(program, frame)?;
        Ok(Trace { action: action_of(value), frame })
    }

    /// The first program of TC mode, for tests that run it with options of their own.
    pub fn tc_ingress_program(&mut self) -> Result<&mut SchedClassifier, KernelError> {
        self.load_mode(UplinkMode::Tc)?;
        loading::program(&mut self.object, name::TC_INGRESS)
    }

    /// Predicts what the uplink's program would do with a packet, without affecting the node's flows,
    /// counters or events.
    pub fn simulate(&self, query: &TraceQuery) -> Result<Simulation, KernelError> {
        trace::simulate(&self.pins, &self.config, query)
    }

    /// [`Self::simulate`] for another thread.
    pub fn simulator(&self) -> impl FnOnce(&TraceQuery) -> Result<Simulation, KernelError> + Send + use<> {
        let pins = self.pins.clone();
        let config = self.config.clone();
        move |query| trace::simulate(&pins, &config, query)
    }

    /// Runs the veths' program on a frame. Returns its verdict (linux/pkt_cls.h) and the modified frame.
    pub fn trace_reply(&mut self, frame: &[u8]) -> Result<(u32, Vec<u8>), KernelError> {
        let program: &mut SchedClassifier = program(&mut self.object, name::TC_VETH)?;
        run(program, frame)
    }

    /// Runs the uplink's egress program on a frame, like [`Self::trace_reply`].
    pub fn trace_egress(&mut self, frame: &[u8]) -> Result<(u32, Vec<u8>), KernelError> {
        let program: &mut SchedClassifier = program(&mut self.object, name::TC_UPLINK)?;
        run(program, frame)
    }

    /// Number of instructions that the kernel's verifier processed for each program.
    pub fn verified_instructions(&self) -> Result<BTreeMap<&'static str, u32>, KernelError> {
        let verified = |name: &'static str| {
            let program = self.object.program(name).ok_or(KernelError::Missing { what: "program", name })?;
            let info = program.info().map_err(|e| error::load(name, e))?;
            Ok((name, info.verified_instruction_count().unwrap_or(0)))
        };
        program_names(&self.loaded_modes).map(verified).collect()
    }
}

fn current_netns() -> Result<fs::File, KernelError> {
    let path = PathBuf::from("/proc/thread-self/ns/net");
    fs::File::open(&path).map_err(|source| InterfaceError::Netns { path, source }.into())
}

fn load(pins: &Pins, tables: Tables, config: &Config, events_enabled: bool) -> Result<Ebpf, KernelError> {
    let constants = Constants::of(config, events_enabled).values();
    let [cache, flows] = [tables.backend_cache, tables.flows].map(|bits| 1_u32 << bits);
    let mut loader = EbpfLoader::new();
    loader.map_max_entries(maps::ENTRY_FLOWS, cache).map_max_entries(maps::FLOWS, flows);
    loader.map_max_entries(maps::AFFINITIES, 1 << tables.affinities);
    loader.map_max_entries(maps::MORE_PEERS, config::more_peers());
    for (map, entries) in tables.halvings.sizes() {
        loader.map_max_entries(map, entries);
    }
    let [entry_mask, flow_mask] = [cache - 1, flows - 1];
    loader.override_global("ENTRY_MASK", &entry_mask, true).override_global("FLOW_MASK", &flow_mask, true);
    for (name, value) in &constants {
        loader.override_global(name, value, true);
    }
    let agent_cgroup = own_cgroup(&config.cgroup_root).unwrap_or_default();
    loader.override_global("AGENT_CGROUP", &agent_cgroup, true);
    for map in pins::persistent_maps() {
        loading::pin_map(&mut loader, map, pins.map(map));
    }
    let mut object = loading::object("datapath", &mut loader, &crate::adapted_to(config.features, crate::object()))?;
    load_programs(&mut object, program_names(&[config.interfaces.mode]))?;
    Ok(object)
}

/// The id of this process's version 2 cgroup, by which the programs recognize its health checks.
fn own_cgroup(root: &Path) -> Option<u64> {
    let cgroups = fs::read_to_string("/proc/self/cgroup").ok()?;
    let path = cgroups.lines().find_map(|line| line.strip_prefix("0::/"))?;
    Some(fs::metadata(root.join(path)).ok()?.ino())
}

/// The programs that serve packets and sockets. The largest come first.
fn program_names(modes: &[UplinkMode]) -> impl Iterator<Item = &'static str> {
    let of_modes = modes.iter().flat_map(|mode| tail_calls_of(*mode));
    let tail_calls = name::TC_TAIL_CALLS.iter().chain(of_modes).map(|(_, name)| *name);
    let others = [name::TC_VETH, name::SOCKET_STATS, name::INTENTIONS_HOOK];
    tail_calls.chain(name::SOCKET_HOOKS).chain(others).chain(name::TRAFFIC_HOOKS)
}

fn tail_calls_of(mode: UplinkMode) -> &'static [(u32, &'static str)] {
    match mode {
        UplinkMode::Native => &name::XDP_TAIL_CALLS,
        UplinkMode::Tc => &name::TC_INGRESS_TAIL_CALLS,
        UplinkMode::Absent => &[],
    }
}

/// Loads several programs at a time. The kernel verifies each on the thread that loads it, which takes most of an
/// agent's start.
fn load_programs(object: &mut Ebpf, names: impl Iterator<Item = &'static str>) -> Result<(), KernelError> {
    let mut programs: BTreeMap<&str, &mut Program> = object.programs_mut().collect();
    let take = |name| Ok((name, programs.remove(name).ok_or(KernelError::Missing { what: "program", name })?));
    let waiting = names.map(take).collect::<Result<Vec<_>, KernelError>>()?;
    let threads = thread::available_parallelism().map_or(1, usize::from).min(LOADERS_MAX);
    let waiting = Mutex::new(waiting.into_iter());
    let next = || waiting.lock().next();
    let work = || {
        while let Some((name, program)) = next() {
            loading::ensure_loaded(program, name)?;
        }
        Ok(())
    };
    thread::scope(|scope| {
        let loaders: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        loaders.into_iter().try_for_each(|loader| loader.join().unwrap_or_else(|panic| resume_unwind(panic)))
    })
}

pub(crate) fn program<'a, P>(object: &'a mut Ebpf, name: &'static str) -> Result<P, KernelError>
where
    P: TryFrom<&'a mut Program, Error = ProgramError>,
{
    let program = object.program_mut(name).ok_or(KernelError::Missing { what: "program", name })?;
    P::try_from(program).map_err(|e| error::load(name, e))
}

pub(crate) fn action_of(value: u32) -> TraceAction {
    match value {
        1 => TraceAction::Dropped,
        2 => TraceAction::ToStack,
        3 => TraceAction::Transmitted,
        4 => TraceAction::Redirected,
        _ => TraceAction::Aborted,
    }
}

pub(crate) fn run<P>(program: &P, frame: &[u8]) -> Result<(u32, Vec<u8>), KernelError>
where
    P: for<'a> TestRun<Opts<'a> = TestRunOptions<'a>, Result = aya::TestRunResult>,
{
    run_with(program, frame, None)
}

/// Like [`run`], with the first bytes of the program's context.
pub(crate) fn run_with<P>(program: &P, frame: &[u8], context: Option<&[u8]>) -> Result<(u32, Vec<u8>), KernelError>
where
    P: for<'a> TestRun<Opts<'a> = TestRunOptions<'a>, Result = aya::TestRunResult>,
{
    let mut out = vec![0; frame.len() + 512];
    let options =
        TestRunOptions { data_in: Some(frame), data_out: Some(&mut out), ctx_in: context, ..TestRunOptions::new() };
    let result = program.test_run(options).map_err(|e| KernelError::Trace(Box::new(e)))?;
    out.truncate(result.data_size_out as usize);
    Ok((result.return_value, out))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trial;

    /// BPF bytecode is portable, so this machine's verifier can check the other architecture's object.
    #[test]
    #[ignore = "needs ebpf"]
    fn the_object_for_arm64_has_barriers_and_passes_the_verifier() {
        static ARM64: &crate::Aligned<[u8]> = &crate::Aligned(*include_bytes!("../objects/aarch64.bpf.o"));
        // BPF_STX | BPF_ATOMIC | BPF_DW, with BPF_XCHG as the operation.
        let is_exchange = |instruction: &[u8; 8]| instruction[0] == 0xdb && instruction[4..] == [0xe1, 0, 0, 0];
        assert!(ARM64.0.as_chunks::<8>().0.iter().any(is_exchange));
        let report = trial::of_object(ARM64.0.to_vec(), trial::Options::Off);
        assert!(
            report.failures.is_empty() && report.loaded > program_names(&[UplinkMode::Native, UplinkMode::Tc]).count(),
            "{report:?}"
        );
    }
}
