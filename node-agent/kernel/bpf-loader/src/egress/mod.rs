//! Loads and attaches the filters that enforce egress policies (`ebpf/programs/src/bin/egress.rs`), and writes their rules.
//!
//! ```text
//! <pin_root>/<node id>/egress/<allocation>-<address>/     one allocation's maps and links
//! ```
//!
//! A filter stays in force while no agent runs. The next one replaces its programs and keeps its maps.

mod grants;

pub use grants::EgressGrants;

use std::{
    collections::BTreeSet,
    fs,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
};

use abi::{Be32, EgressDenial, EgressKey, egress, maps};
use aya::{
    Ebpf, EbpfLoader,
    maps::{
        Array, HashMap, Map, MapData, MapError,
        lpm_trie::{Key, LpmTrie},
    },
    programs::tc::TcHandle,
};
use dataplane::egress::{Entry, destination, key};
use nix::net::if_::if_nametoindex;

use crate::{
    Aligned, Config, HookError, KernelError, PreflightError,
    datapath::{
        pins::{self, Pins},
        tc_link::{attach_first, filter_handle},
    },
    error::on_map,
    loading,
    netdev::in_netns,
    sys,
};

pub(crate) static OBJECT: &Aligned<[u8]> = &Aligned(*include_bytes!("../../objects/egress.bpf.o"));

/// The directory beside the data path's maps and links.
pub(crate) const DIRECTORY: &str = "egress";
const OWN_MAPS: [&str; 4] = [egress::ADDRESSES, egress::GRANTS, egress::CONNECTIONS, egress::FLOWS];

/// An allocation with a filter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FilteredAlloc {
    pub short_id: String,
    pub address: Ipv4Addr,
}

pub struct EgressFilters {
    directory: PathBuf,
    pins: Pins,
    rules: LpmTrie<MapData, EgressKey, u32>,
    denials: HashMap<MapData, Be32, EgressDenial>,
    /// The handle of our clsact filters. `None` on kernels with tcx.
    filter_handle: Option<TcHandle>,
}

impl EgressFilters {
    /// The data path must have been attached with this configuration.
    pub fn open(config: &Config) -> Result<Self, KernelError> {
        let pins = Pins::of(&config.pin_root, &config.node_id);
        let rules = MapData::from_pin(pins.map(maps::EGRESS_RULES)).and_then(|map| Map::LpmTrie(map).try_into());
        let denials = MapData::from_pin(pins.map(maps::EGRESS_DENIALS)).and_then(|map| Map::LruHashMap(map).try_into());
        Ok(Self {
            denials: denials.map_err(on_map(maps::EGRESS_DENIALS))?,
            directory: config.pin_root.join(&config.node_id).join(DIRECTORY),
            pins,
            rules: rules.map_err(on_map(maps::EGRESS_RULES))?,
            filter_handle: filter_handle(config),
        })
    }

    /// The filters that exist, wholly or in part.
    pub fn list(&self) -> Vec<FilteredAlloc> {
        let parse = |entry: fs::DirEntry| {
            let name = entry.file_name();
            let (short_id, address) = name.to_str()?.rsplit_once('-')?;
            let address = u32::from_str_radix(address, 16).ok()?.into();
            Some(FilteredAlloc { short_id: short_id.to_owned(), address })
        };
        fs::read_dir(&self.directory).into_iter().flatten().flatten().filter_map(parse).collect()
    }

    /// The rules of all allocations.
    pub fn rules(&self) -> Result<BTreeSet<Entry>, KernelError> {
        let entry = |key: Key<EgressKey>| Entry { prefix_len: key.prefix_len(), key: key.data() };
        self.rules.keys().map(|key| key.map(entry).map_err(on_map(maps::EGRESS_RULES))).collect()
    }

    pub fn add_rule(&mut self, entry: &Entry) -> Result<(), KernelError> {
        let key = Key::new(entry.prefix_len, entry.key);
        self.rules.insert(&key, &entry.verdict(), 0).map_err(on_map(maps::EGRESS_RULES))
    }

    pub fn remove_rule(&mut self, entry: &Entry) -> Result<(), KernelError> {
        self.rules.remove(&Key::new(entry.prefix_len, entry.key)).map_err(on_map(maps::EGRESS_RULES))
    }

    /// Filters what the allocation sends from now on. `veth` is the host side's index, and `link` the name of the other
    /// side in `netns`.
    pub fn attach(&self, alloc: &FilteredAlloc, veth: u32, netns: &Path, link: &str) -> Result<(), HookError> {
        let directory = self.directory_of(alloc);
        fs::create_dir_all(&directory).map_err(|source| KernelError::Path { path: directory.clone(), source })?;
        let mut object = self.load(&directory)?;
        self.set_address(alloc, alloc.address.into())?;
        let handle = self.filter_handle;
        let attach_inbound = || {
            let ifindex = if_nametoindex(link).map_err(|_| PreflightError::NoInterface(link.to_owned()))?;
            attach_first(&mut object, egress::INBOUND_PROGRAM, ifindex, &directory, handle)
        };
        in_netns(netns, attach_inbound)??;
        Ok(attach_first(&mut object, egress::OUTBOUND_PROGRAM, veth, &directory, handle)?)
    }

    /// Sets the address from which the allocation may send IPv6.
    pub fn set_ipv6_address(&self, alloc: &FilteredAlloc, address: Ipv6Addr) -> Result<(), KernelError> {
        self.set_address(alloc, address.into())
    }

    /// Removes a filter whose veth is gone.
    pub fn remove(&mut self, alloc: &FilteredAlloc) -> Result<(), KernelError> {
        // The address's next owner must not inherit it. Most allocations have none.
        let _ = self.denials.remove(&alloc.address.into());
        pins::remove_directory(&self.directory_of(alloc))
    }

    /// The last destination that the allocation at this address was denied, unless that was too long ago.
    pub fn last_denial(&self, address: Ipv4Addr, age_max: std::time::Duration) -> Option<SocketAddr> {
        let denial = self.denials.get(&address.into(), 0).ok()?;
        (u64::from(sys::seconds().saturating_sub(denial.at_s)) <= age_max.as_secs()).then(|| destination(&denial.to))
    }

    /// The pin to pass to [`EgressGrants::open`].
    pub fn grants_path(&self, alloc: &FilteredAlloc) -> PathBuf {
        self.directory_of(alloc).join(egress::GRANTS)
    }

    fn load(&self, directory: &Path) -> Result<Ebpf, KernelError> {
        let mut loader = EbpfLoader::new();
        for map in OWN_MAPS {
            loading::pin_map(&mut loader, map, directory.join(map));
        }
        for map in [maps::EGRESS_RULES, maps::EGRESS_DENIALS, maps::REASONS] {
            loading::pin_map(&mut loader, map, self.pins.map(map));
        }
        loading::object("egress", &mut loader, &OBJECT.0)
    }

    fn set_address(&self, alloc: &FilteredAlloc, address: IpAddr) -> Result<(), KernelError> {
        let own = key(alloc.address, SocketAddr::new(address, 0));
        let write = || -> Result<(), MapError> {
            let map = MapData::from_pin(self.directory_of(alloc).join(egress::ADDRESSES))?;
            Array::<_, EgressKey>::try_from(Map::Array(map))?.set(own.family.into(), &own, 0)
        };
        write().map_err(on_map(egress::ADDRESSES))
    }

    /// A bpffs allows no dots in names.
    fn directory_of(&self, alloc: &FilteredAlloc) -> PathBuf {
        self.directory.join(format!("{}-{:08x}", alloc.short_id, alloc.address.to_bits()))
    }
}
