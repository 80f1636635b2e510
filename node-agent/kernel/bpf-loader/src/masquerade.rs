//! Loads and attaches the programs that masquerade at the uplink (`ebpf/programs/src/bin/masquerade`).
//!
//! ```text
//! <pin_root>/<node id>/masquerade/     their maps and links
//! ```
//!
//! They keep working while no agent runs. The next one replaces the programs and keeps their flows.

use std::{
    collections::BTreeSet,
    fs,
    net::IpAddr,
    ops::RangeInclusive,
    path::{Path, PathBuf},
};

use abi::masquerade::{self as layout, Address, Settings, Slot};
use aya::{
    EbpfLoader,
    maps::{Array, Map, MapData, MapError, PerCpuArray},
    programs::{
        SchedClassifier, TcAttachType,
        tc::{SchedClassifierLink, TcHandle},
    },
};
use nix::net::if_::if_nameindex;

use crate::{
    Aligned, Config, FlowPressure, KernelError,
    datapath::{
        clsact, pins,
        tc_link::{self, Position},
    },
    error::on_map,
    loading,
    maps::mmap::Mapped,
    sys,
};

pub(crate) static OBJECT: &Aligned<[u8]> = &Aligned(*include_bytes!("../objects/masquerade.bpf.o"));

/// The directory beside the data path's maps and links.
pub(crate) const DIRECTORY: &str = "masquerade";
/// Ahead of the data path's programs, which thus see outbound packets as they do after connection tracking.
pub(crate) const PRIORITY: u16 = clsact::PRIORITY - 3;
/// Replies must be translated before the first request is.
const PROGRAMS: [(&str, TcAttachType); 2] =
    [(layout::INBOUND_PROGRAM, TcAttachType::Ingress), (layout::OUTBOUND_PROGRAM, TcAttachType::Egress)];
/// The table is read in pieces, so that it does not count as the agent's memory.
const SLOTS_PER_READ: u32 = 1 << 14;

/// The addresses and ports that flows get.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MasqueradeSource {
    /// Of each family, the address that flows have stays in use. Otherwise it is the first.
    pub addresses: Vec<IpAddr>,
    /// Flows are found by their place in this range, so a change of it ends those that are open.
    pub ports: RangeInclusive<u16>,
    pub reserved_ports: BTreeSet<u16>,
}

#[derive(Debug)]
pub struct MasqueradePrograms {
    directory: PathBuf,
    node_id: String,
    /// The handle of our clsact filters. `None` on kernels with tcx.
    filter_handle: Option<TcHandle>,
}

impl MasqueradePrograms {
    pub const MARK: u32 = layout::MARK;

    pub fn of(config: &Config) -> Self {
        Self {
            directory: config.pin_root.join(&config.node_id).join(DIRECTORY),
            node_id: config.node_id.clone(),
            filter_handle: tc_link::filter_handle(config),
        }
    }

    /// Whether this agent or an earlier one has loaded them.
    pub fn exist(&self) -> bool {
        self.directory.join(layout::FLOWS).exists()
    }

    /// Attaches the programs, or replaces those that are there. They translate nothing before [`Self::configure`].
    pub fn attach(&self, uplink: u32) -> Result<(), KernelError> {
        let directory = &self.directory;
        fs::create_dir_all(directory).map_err(|source| KernelError::Path { path: directory.clone(), source })?;
        let mut loader = EbpfLoader::new();
        for map in [layout::SETTINGS, layout::FLOWS, layout::FRAGMENTS, layout::EXHAUSTED] {
            loading::pin_map(&mut loader, map, directory.join(map));
        }
        let mut object = loading::object("masquerade", &mut loader, &OBJECT.0)?;
        for (name, direction) in PROGRAMS {
            let program: &mut SchedClassifier = loading::program(&mut object, name)?;
            let position = Position { direction, priority: PRIORITY };
            tc_link::attach(program, name, uplink, position, &directory.join(name), self.filter_handle)?;
        }
        Ok(())
    }

    /// `seed` is used if the table is new.
    pub fn configure(&self, source: &MasqueradeSource, seed: u32) -> Result<(), KernelError> {
        let write = || -> Result<(), MapError> {
            let mut map = Array::<_, Settings>::try_from(Map::Array(self.open(layout::SETTINGS)?))?;
            let mut settings = map.get(&0, 0)?;
            if settings.port_count == 0 {
                settings.seed = seed;
            }
            settings.first_port = (*source.ports.start()).into();
            settings.port_count = source.ports.len() as u32;
            for (current, is_ipv6) in settings.addresses.iter_mut().zip([false, true]) {
                let usable: Vec<Address> =
                    source.addresses.iter().filter(|address| address.is_ipv6() == is_ipv6).map(words).collect();
                if !usable.contains(current) {
                    *current = usable.first().copied().unwrap_or_default();
                }
            }
            settings.reserved.fill(0);
            for port in &source.reserved_ports {
                settings.reserved[usize::from(port / 8)] |= 1 << (port % 8);
            }
            map.set(0, &settings, 0)
        };
        write().map_err(on_map(layout::SETTINGS))
    }

    /// The range that was configured last, also by an earlier agent.
    pub fn ports(&self) -> Result<Option<RangeInclusive<u16>>, KernelError> {
        let read = || Array::<_, Settings>::try_from(Map::Array(self.open(layout::SETTINGS)?))?.get(&0, 0);
        let Settings { first_port, port_count, .. } = read().map_err(on_map(layout::SETTINGS))?;
        Ok((port_count > 0).then(|| first_port as u16..=(first_port + port_count - 1) as u16))
    }

    /// Counts the flows of TCP, UDP and ICMP. It reads the whole table, which takes a few milliseconds.
    pub fn pressure(&self) -> Result<FlowPressure, KernelError> {
        let map = self.open(layout::FLOWS).map_err(on_map(layout::FLOWS))?;
        let now_s = sys::seconds();
        let mut pressure = FlowPressure { capacity: layout::CAPACITY.into(), ..FlowPressure::default() };
        for first in (0..layout::CAPACITY).step_by(SLOTS_PER_READ as usize) {
            let indices = first..first + SLOTS_PER_READ;
            let slots = Mapped::<Slot>::part(layout::FLOWS, map.fd(), indices.clone())?;
            for index in indices {
                match slots.get(index) {
                    Some(slot) if slot.is_live(now_s) && slot.is_established() => pressure.confirmed += 1,
                    Some(slot) if slot.is_live(now_s) => pressure.unconfirmed += 1,
                    _ => {}
                }
            }
        }
        Ok(pressure)
    }

    /// The number of packets that have found no port.
    pub fn exhausted(&self) -> Result<u64, KernelError> {
        let read = || -> Result<u64, MapError> {
            let map = PerCpuArray::<_, u64>::try_from(Map::PerCpuArray(self.open(layout::EXHAUSTED)?))?;
            Ok(map.get(&0, 0)?.iter().sum())
        };
        read().map_err(on_map(layout::EXHAUSTED))
    }

    /// Detaches the programs, and forgets their flows.
    pub fn detach(&self) -> Result<(), KernelError> {
        detach(&self.directory, &self.node_id)
    }

    fn open(&self, map: &str) -> Result<MapData, MapError> {
        MapData::from_pin(self.directory.join(map))
    }
}

pub(crate) fn detach(directory: &Path, node_id: &str) -> Result<(), KernelError> {
    let has_filters = directory.exists() && !directory.join(layout::INBOUND_PROGRAM).exists();
    if has_filters && let Ok(interfaces) = if_nameindex() {
        for interface in &interfaces {
            for (_, direction) in PROGRAMS {
                // Dropping the link removes the filter, if there is one.
                drop(SchedClassifierLink::attached(
                    interface.index(),
                    direction.into(),
                    PRIORITY,
                    clsact::handle(node_id),
                    None,
                ));
            }
        }
    }
    pins::remove_directory(directory)
}

fn words(address: &IpAddr) -> Address {
    let bits = match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().to_bits(),
        IpAddr::V6(address) => address.to_bits(),
    };
    [96, 64, 32, 0].map(|shift| ((bits >> shift) as u32).to_be())
}
