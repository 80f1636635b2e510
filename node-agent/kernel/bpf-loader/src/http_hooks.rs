//! Loads and attaches the programs that move HTTP keep-alive connections (`ebpf/programs/src/bin/http.rs`).
//!
//! ```text
//! <pin_root>/<node id>/http/<map>-<layout>
//! <pin_root>/<node id>/http/links/<program>-<interface>
//! ```
//!
//! The programs go on following connections while no agent runs. The next one replaces them and keeps their maps.

use std::{
    collections::BTreeSet,
    fs,
    net::{IpAddr, SocketAddr, SocketAddrV4},
    path::{Path, PathBuf},
    time::{SystemTime, UNIX_EPOCH},
};

use abi::http::{self, Connection, ConnectionKey, Counters, Listener, ListenerKey};
use abi::{Be16, Be32};
use aya::{
    Ebpf, EbpfLoader,
    maps::{HashMap, Map, MapData, MapError, PerCpuHashMap, PerCpuValues, ProgramArray},
    programs::{
        SchedClassifier, TcAttachType,
        tc::{SchedClassifierLink, TcHandle},
    },
};
use nix::net::if_::{if_nameindex, if_nametoindex};
use packet::http::Phase;

use crate::{
    Aligned, Features, InterfaceError, KernelError, PreflightError,
    datapath::{
        clsact, pins,
        tc_link::{self, Position},
    },
    error, loading,
    netdev::in_netns,
};

pub(crate) static OBJECT: &Aligned<[u8]> = &Aligned(*include_bytes!("../objects/http.bpf.o"));

/// The directory beside the data path's maps and links.
pub(crate) const DIRECTORY: &str = "http";
const LINKS: &str = "links";
/// Larger machines get no larger table of connections.
const CPUS_MAX: usize = 16;

/// Requests are seen after the data path's programs, and responses before them: both with the instance's own address.
const PROGRAMS: [(&str, u32, Position); 2] = [
    (
        http::REQUEST_PROGRAM,
        http::REQUEST_INDEX,
        Position { direction: TcAttachType::Ingress, priority: clsact::PRIORITY + 1 },
    ),
    (
        http::RESPONSE_PROGRAM,
        http::RESPONSE_INDEX,
        Position { direction: TcAttachType::Egress, priority: clsact::PRIORITY - 1 },
    ),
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
    /// The index of the interface, or of its veth's other side, in the node's own network namespace.
    pub host_index: u32,
}

/// What the programs know of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HttpConnection {
    pub phase: Phase,
    /// The client was told to close it, and further requests are withheld.
    pub is_closing: bool,
}

pub struct HttpHooks {
    object: Ebpf,
    links: PathBuf,
    listeners: HashMap<MapData, ListenerKey, Listener>,
    counters: PerCpuHashMap<MapData, ListenerKey, Counters>,
    connections: HashMap<MapData, ConnectionKey, Connection>,
    /// The interfaces that have this agent's programs. `None` until those of earlier agents have been detached.
    attached: Option<BTreeSet<HookedInterface>>,
    /// The handle of our clsact filters. `None` on kernels with tcx.
    filter_handle: Option<TcHandle>,
}

impl HttpHooks {
    /// Whether an earlier agent has left its programs or maps.
    pub fn exist(pin_root: &Path, node_id: &str) -> bool {
        pin_root.join(node_id).join(DIRECTORY).exists()
    }

    /// Loads the programs with the node's pinned maps, or new ones.
    pub fn load(pin_root: &Path, node_id: &str, features: Features) -> Result<Self, KernelError> {
        let directory = pin_root.join(node_id).join(DIRECTORY);
        let links = directory.join(LINKS);
        fs::create_dir_all(&links).map_err(|source| KernelError::Path { path: links.clone(), source })?;
        let cpus = aya::util::nr_cpus().map_or(1, |cpus| cpus.get() as usize).min(CPUS_MAX);
        let mut loader = EbpfLoader::new();
        loader.map_max_entries(http::CONNECTIONS, (cpus * http::CONNECTIONS_PER_CPU) as u32);
        for map in [http::LISTENERS, http::COUNTERS, http::CONNECTIONS, http::PROGRAMS] {
            loading::pin_map(&mut loader, map, directory.join(format!("{map}-{}", http::LAYOUT)));
        }
        let mut object = loading::object("http", &mut loader, &OBJECT.0)?;

        let mut tail_calls: ProgramArray<MapData> = take_map(&mut object, http::PROGRAMS)?;
        for (name, index, _) in PROGRAMS {
            let program: &mut SchedClassifier = loading::program(&mut object, name)?;
            let fd = program.fd().map_err(|source| error::load(name, source))?;
            tail_calls.set(index, fd, 0).map_err(error::on_map(http::PROGRAMS))?;
        }
        Ok(Self {
            listeners: take_map(&mut object, http::LISTENERS)?,
            counters: take_map(&mut object, http::COUNTERS)?,
            connections: take_map(&mut object, http::CONNECTIONS)?,
            object,
            links,
            attached: None,
            filter_handle: (!features.tcx).then(|| clsact::handle(node_id)),
        })
    }

    /// Starts following the connections of an instance, or changes which of them are to close. The listener's id is
    /// chosen here.
    pub fn set(&mut self, instance: SocketAddrV4, listener: Listener) -> Result<(), KernelError> {
        let key = listener_key(instance);
        let id = match self.listeners.get(&key, 0) {
            Ok(existing) => existing.id,
            Err(_) => {
                let failed = |source| KernelError::Read { map: http::COUNTERS, source };
                let cpus = aya::util::nr_cpus().map_err(|(_, source)| failed(source))?;
                let zeroes = PerCpuValues::try_from(vec![Counters::default(); cpus.get() as usize]).map_err(failed)?;
                self.counters.insert(&key, zeroes, 0).map_err(error::on_map(http::COUNTERS))?;
                // It only has to differ from the ids of earlier listeners at this address, whichever agent chose them.
                SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() as u32
            }
        };
        self.listeners.insert(&key, &Listener { id, ..listener }, 0).map_err(error::on_map(http::LISTENERS))
    }

    pub fn remove(&mut self, instance: SocketAddrV4) {
        // Removing fails only if there is no such entry.
        let _ = self.listeners.remove(&listener_key(instance));
        let _ = self.counters.remove(&listener_key(instance));
    }

    /// The instances whose connections are followed.
    pub fn instances(&self) -> Vec<SocketAddrV4> {
        self.listeners.keys().flatten().map(|key| SocketAddrV4::new(key.addr.into(), key.port.get())).collect()
    }

    /// `None` if the instance is not tracked.
    pub fn counters(&self, instance: SocketAddrV4) -> Option<Counters> {
        let sum = |sum: Counters, cpu: &Counters| Counters {
            requests: sum.requests + cpu.requests,
            moved: sum.moved + cpu.moved,
            unmovable: sum.unmovable + cpu.unmovable,
            left_alone: sum.left_alone + cpu.left_alone,
            withheld: sum.withheld + cpu.withheld,
        };
        Some(self.counters.get(&listener_key(instance), 0).ok()?.iter().fold(Counters::default(), sum))
    }

    /// A connection that the programs have not seen, or whose entry was evicted, is in doubt.
    pub fn connection(&self, instance: SocketAddrV4, client: SocketAddr) -> HttpConnection {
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
        let listener = self.listeners.get(&key.listener, 0);
        match self.connections.get(&key, 0) {
            Ok(known) if listener.is_ok_and(|listener| listener.id == known.listener) => {
                HttpConnection { phase: packet::http::phase(&known), is_closing: known.is_closing != 0 }
            }
            _ => HttpConnection { phase: Phase::InDoubt, is_closing: false },
        }
    }

    /// Attaches the programs to exactly these interfaces. A failure does not stop the others; returns the first error.
    pub fn attach_to(&mut self, wanted: &BTreeSet<HookedInterface>) -> Result<(), HookError> {
        if self.attached.as_ref() == Some(wanted) {
            return Ok(());
        }
        let mut outcome = self.detach_others(wanted).map_err(HookError::from);
        let mut attached = self.attached.take().unwrap_or_default();
        attached.retain(|interface| wanted.contains(interface));
        for interface in wanted {
            if attached.contains(interface) {
                continue;
            }
            match self.attach(interface) {
                Ok(()) => drop(attached.insert(interface.clone())),
                Err(error) => outcome = outcome.and(Err(error)),
            }
        }
        self.attached = Some(attached);
        outcome
    }

    /// Runs the program for one direction on a frame. Returns its verdict (linux/pkt_cls.h) and the modified frame.
    pub fn trace(&mut self, name: &'static str, frame: &[u8]) -> Result<(u32, Vec<u8>), KernelError> {
        crate::datapath::run(program(&mut self.object, name)?, frame)
    }

    fn attach(&mut self, interface: &HookedInterface) -> Result<(), HookError> {
        let attached = in_netns(&interface.netns, || self.attach_in_this_netns(interface))?;
        Ok(attached?)
    }

    fn attach_in_this_netns(&mut self, interface: &HookedInterface) -> Result<(), KernelError> {
        let ifindex =
            if_nametoindex(&*interface.name).map_err(|_| PreflightError::NoInterface(interface.name.clone()))?;
        for (name, _, position) in PROGRAMS {
            let pin = self.links.join(format!("{name}-{}", interface.host_index));
            let program = program(&mut self.object, name)?;
            tc_link::attach(program, name, ifindex, position, &pin, self.filter_handle)?;
            if self.filter_handle.is_some() {
                // A filter has no link, so its program records that it exists.
                pins::remove(&pin)?;
                program.pin(&pin).map_err(|source| KernelError::Pin { path: pin.clone(), source })?;
            }
        }
        Ok(())
    }

    /// Detaches from all other interfaces. A clsact filter inside an allocation stays until its interface is removed.
    fn detach_others(&self, wanted: &BTreeSet<HookedInterface>) -> Result<(), KernelError> {
        let entries =
            fs::read_dir(&self.links).map_err(|source| KernelError::Path { path: self.links.clone(), source })?;
        for entry in entries.flatten() {
            let name = entry.file_name();
            let index = name.to_str().and_then(|name| name.rsplit_once('-')?.1.parse().ok());
            let Some(index) = index.filter(|index| wanted.iter().all(|wanted| wanted.host_index != *index)) else {
                continue;
            };
            if let Some(handle) = self.filter_handle {
                remove_filters(index, handle);
            }
            pins::remove(&entry.path())?;
        }
        Ok(())
    }
}

/// Removes the node's clsact filters from all interfaces in the calling thread's network namespace.
pub fn remove_http_filters(node_id: &str, features: Features) {
    let Some(interfaces) = if_nameindex().ok().filter(|_| !features.tcx) else { return };
    for interface in &interfaces {
        remove_filters(interface.index(), clsact::handle(node_id));
    }
}

fn remove_filters(ifindex: u32, handle: TcHandle) {
    for (_, _, Position { direction, priority }) in PROGRAMS {
        // Dropping the link removes the filter, if there is one.
        drop(SchedClassifierLink::attached(ifindex, direction.into(), priority, handle, None));
    }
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
