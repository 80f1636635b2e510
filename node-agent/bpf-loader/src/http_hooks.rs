//! Loads and attaches the programs that move HTTP keep-alive connections (`ebpf/programs/src/bin/http.rs`).
//!
//! Unlike the data path, nothing here is pinned: no packet depends on these programs, and only an agent can tell them
//! which connections to move.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    net::{IpAddr, SocketAddr, SocketAddrV4},
    path::PathBuf,
};

use abi::http::{self, Connection, ConnectionKey, Counters, Listener, ListenerKey};
use abi::{Be16, Be32};
use aya::{
    Ebpf,
    maps::{HashMap, Map, MapData, MapError, PerCpuHashMap, PerCpuValues},
    programs::{
        LinkOrder, SchedClassifier, TcAttachType,
        tc::{NlOptions, SchedClassifierLink, TcAttachOptions, TcHandle, qdisc_add_clsact},
    },
};
use nix::net::if_::if_nameindex;

use crate::{Aligned, Features, InterfaceError, KernelError, datapath::clsact, error, netdev::in_netns};

static OBJECT: &Aligned<[u8]> = &Aligned(*include_bytes!("../objects/http.bpf.o"));

/// Requests are seen after the data path's programs, and responses before them: both with the instance's own address.
const PROGRAMS: [(&str, TcAttachType, u16); 2] = [
    (http::REQUEST_PROGRAM, TcAttachType::Ingress, clsact::PRIORITY + 1),
    (http::RESPONSE_PROGRAM, TcAttachType::Egress, clsact::PRIORITY - 1),
];

#[derive(Debug, thiserror::Error)]
pub enum HookError {
    #[error(transparent)]
    Kernel(#[from] KernelError),
    #[error(transparent)]
    Interface(#[from] InterfaceError),
}

/// An interface by which instances send and receive.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HookedInterface {
    pub netns: PathBuf,
    pub name: String,
    /// Distinguishes an interface from an earlier one of the same name.
    pub incarnation: u32,
}

/// Where an HTTP connection is in its exchange of requests and responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HttpPhase {
    /// The instance has not begun to answer the last request.
    Waiting,
    Answered,
    /// It has switched to another protocol, such as WebSocket.
    Upgraded,
}

pub struct HttpHooks {
    object: Ebpf,
    listeners: HashMap<MapData, ListenerKey, Listener>,
    counters: PerCpuHashMap<MapData, ListenerKey, Counters>,
    connections: HashMap<MapData, ConnectionKey, Connection>,
    attached: BTreeMap<HookedInterface, Vec<SchedClassifierLink>>,
    /// The handle of our clsact filters. `None` on kernels with tcx.
    filter_handle: Option<TcHandle>,
}

impl HttpHooks {
    pub fn load(node_id: &str, features: Features) -> Result<Self, KernelError> {
        let mut object = Ebpf::load(&OBJECT.0)?;
        for (name, ..) in PROGRAMS {
            program(&mut object, name)?.load().map_err(|source| error::load(name, source))?;
        }
        Ok(Self {
            listeners: take_map(&mut object, http::LISTENERS)?,
            counters: take_map(&mut object, http::COUNTERS)?,
            connections: take_map(&mut object, http::CONNECTIONS)?,
            object,
            attached: BTreeMap::new(),
            filter_handle: (!features.tcx).then(|| clsact::handle(node_id)),
        })
    }

    /// Starts tracking the connections of an instance, or changes which of them are to close.
    pub fn set(&mut self, instance: SocketAddrV4, listener: Listener) -> Result<(), KernelError> {
        let key = listener_key(instance);
        if self.listeners.get(&key, 0).map_or(true, |before| before.id != listener.id) {
            let failed = |source| KernelError::Read { map: http::COUNTERS, source };
            let cpus = aya::util::nr_cpus().map_err(|(_, source)| failed(source))?;
            let zeroes = PerCpuValues::try_from(vec![Counters::default(); cpus]).map_err(failed)?;
            self.counters.insert(key, zeroes, 0).map_err(error::on_map(http::COUNTERS))?;
        }
        self.listeners.insert(key, listener, 0).map_err(error::on_map(http::LISTENERS))
    }

    pub fn remove(&mut self, instance: SocketAddrV4) {
        // Removing fails only if there is no such entry.
        let _ = self.listeners.remove(&listener_key(instance));
        let _ = self.counters.remove(&listener_key(instance));
    }

    /// `None` if the instance is not tracked.
    pub fn counters(&self, instance: SocketAddrV4) -> Option<Counters> {
        let sum = |sum: Counters, cpu: &Counters| Counters {
            requests: sum.requests + cpu.requests,
            moved: sum.moved + cpu.moved,
            unmovable: sum.unmovable + cpu.unmovable,
        };
        Some(self.counters.get(&listener_key(instance), 0).ok()?.iter().fold(Counters::default(), sum))
    }

    /// `None` if no request of the connection was seen, or its entry was evicted.
    pub fn phase(&self, instance: SocketAddrV4, client: SocketAddr) -> Option<HttpPhase> {
        let bits = match client.ip() {
            IpAddr::V4(address) => u128::from(address.to_bits()),
            IpAddr::V6(address) => address.to_bits(),
        };
        let key = ConnectionKey {
            listener: listener_key(instance),
            client: [96, 64, 32, 0].map(|shift| Be32::new((bits >> shift) as u32)),
            client_port: Be16::new(client.port()),
            pad: 0,
            more_pad: 0,
        };
        Some(match self.connections.get(&key, 0).ok()?.phase {
            http::PHASE_WAITING => HttpPhase::Waiting,
            http::PHASE_ANSWERED => HttpPhase::Answered,
            _ => HttpPhase::Upgraded,
        })
    }

    /// Attaches the programs to exactly these interfaces. A failure does not stop the others; returns the first error.
    pub fn attach_to(&mut self, wanted: &BTreeSet<HookedInterface>) -> Result<(), HookError> {
        for (interface, links) in self.attached.extract_if(.., |interface, _| !wanted.contains(interface)) {
            // A clsact filter is removed by its interface's index, which means something else in other namespaces.
            let mut links = Some(links);
            if self.filter_handle.is_some() && in_netns(&interface.netns, || drop(links.take())).is_err() {
                mem::forget(links);
            }
        }
        let mut outcome = Ok(());
        for interface in wanted {
            if !self.attached.contains_key(interface) {
                outcome = outcome.and(self.attach(interface));
            }
        }
        outcome
    }

    fn attach(&mut self, interface: &HookedInterface) -> Result<(), HookError> {
        let (object, handle) = (&mut self.object, self.filter_handle);
        let attach_both = || PROGRAMS.iter().map(|hook| attach(object, *hook, &interface.name, handle)).collect();
        let links: Result<Vec<_>, KernelError> = in_netns(&interface.netns, attach_both)?;
        self.attached.insert(interface.clone(), links?);
        Ok(())
    }
}

impl Drop for HttpHooks {
    fn drop(&mut self) {
        // Only attaching can fail.
        let _ = self.attach_to(&BTreeSet::new());
    }
}

/// Removes the clsact filters that a killed agent has left in the calling thread's network namespace.
pub fn remove_stale_http_filters(node_id: &str, features: Features) {
    let Some(interfaces) = if_nameindex().ok().filter(|_| !features.tcx) else { return };
    for interface in &interfaces {
        for (_, direction, priority) in PROGRAMS {
            remove_filter(&interface.name().to_string_lossy(), direction, priority, clsact::handle(node_id));
        }
    }
}

fn remove_filter(interface: &str, direction: TcAttachType, priority: u16, handle: TcHandle) {
    drop(SchedClassifierLink::attached(interface, direction, priority, handle, None));
}

fn attach(
    object: &mut Ebpf,
    (name, direction, priority): (&'static str, TcAttachType, u16),
    interface: &str,
    filter_handle: Option<TcHandle>,
) -> Result<SchedClassifierLink, KernelError> {
    let options = match filter_handle {
        None if direction == TcAttachType::Egress => TcAttachOptions::TcxOrder(LinkOrder::first()),
        None => TcAttachOptions::TcxOrder(LinkOrder::last()),
        Some(handle) => {
            // An existing qdisc is fine; if it cannot be created, attaching the filter reports the error.
            let _ = qdisc_add_clsact(interface);
            remove_filter(interface, direction, priority, handle);
            TcAttachOptions::Netlink(NlOptions { priority, handle, classid: None })
        }
    };
    let program = program(object, name)?;
    let link = program.attach_with_options(interface, direction, options);
    link.and_then(|link| program.take_link(link)).map_err(|source| error::attach(name, interface, source))
}

fn program<'a>(object: &'a mut Ebpf, name: &'static str) -> Result<&'a mut SchedClassifier, KernelError> {
    let program = object.program_mut(name).ok_or(KernelError::Missing { what: "program", name })?;
    program.try_into().map_err(|source| error::load(name, source))
}

fn take_map<T: TryFrom<Map, Error = MapError>>(object: &mut Ebpf, name: &'static str) -> Result<T, KernelError> {
    let map = object.take_map(name).ok_or(KernelError::Missing { what: "map", name })?;
    map.try_into().map_err(error::on_map(name))
}

fn listener_key(instance: SocketAddrV4) -> ListenerKey {
    ListenerKey { addr: (*instance.ip()).into(), port: Be16::new(instance.port()), pad: 0 }
}
