//! The agent's side of the service mesh's maps. [`crate::MeshSockets`] is that of the mesh proxy.

use abi::{Be32, MeshPort, MeshPortKey, MeshRuleKey, maps as name};
use aya::{
    Ebpf, Pod,
    maps::{
        HashMap, MapData,
        lpm_trie::{Key, LpmTrie},
    },
};
use dataplane::mesh::{MeshImage, MeshWrite};

use crate::{
    KernelError,
    error::on_map,
    maps::{prefixes, removed, take},
};

pub(crate) struct MeshMaps {
    ports: LpmTrie<MapData, MeshPortKey, MeshPort>,
    rules: LpmTrie<MapData, MeshRuleKey, u32>,
    netns: HashMap<MapData, u64, Be32>,
    listeners: HashMap<MapData, u64, u32>,
}

impl MeshMaps {
    pub fn take(object: &mut Ebpf) -> Result<Self, KernelError> {
        Ok(Self {
            ports: take(object, name::MESH_PORTS)?,
            rules: take(object, name::MESH_RULES)?,
            netns: take(object, name::MESH_NETNS)?,
            listeners: take(object, name::MESH_LISTENERS)?,
        })
    }

    pub fn write(&mut self, write: &MeshWrite) -> Result<(), KernelError> {
        match *write {
            MeshWrite::SetPort(at, port) => self.ports.insert(&key(at), &port, 0).map_err(on_map(name::MESH_PORTS)),
            MeshWrite::RemovePort(at) => removed(name::MESH_PORTS, self.ports.remove(&key(at))),
            MeshWrite::SetRule(at, rule) => self.rules.insert(&key(at), &rule, 0).map_err(on_map(name::MESH_RULES)),
            MeshWrite::RemoveRule(at) => removed(name::MESH_RULES, self.rules.remove(&key(at))),
        }
    }

    pub fn image(&self) -> Result<MeshImage, KernelError> {
        Ok(MeshImage {
            ports: prefixes(name::MESH_PORTS, &self.ports)?,
            rules: prefixes(name::MESH_RULES, &self.rules)?,
        })
    }

    pub fn has_ports(&self) -> bool {
        self.ports.keys().next().is_some()
    }

    pub fn add_netns(&mut self, cookie: u64, source: Be32) -> Result<(), KernelError> {
        self.netns.insert(&cookie, &source, 0).map_err(on_map(name::MESH_NETNS))
    }

    pub fn remove_netns(&mut self, cookie: u64) -> Result<(), KernelError> {
        removed(name::MESH_NETNS, self.netns.remove(&cookie))?;
        removed(name::MESH_LISTENERS, self.listeners.remove(&cookie))
    }

    /// The namespaces that have any entry.
    pub fn namespaces(&self) -> Result<Vec<u64>, KernelError> {
        self.netns.keys().chain(self.listeners.keys()).collect::<Result<_, _>>().map_err(on_map(name::MESH_NETNS))
    }
}

fn key<K: Pod>((data, len): (K, u8)) -> Key<K> {
    Key::new(len.into(), data)
}
