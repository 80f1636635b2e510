//! Data that a template can request in addition to its inputs.
//!
//! The agent stores checksums of the `Debug` form of these types, to find out after a restart whether a template's data
//! has changed. If that form changes for the same data, an upgrade renders templates again and may restart their tasks.

use ipnet::IpNet;
use std::collections::BTreeMap;
use std::fmt;

/// Something that a rendering has requested.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Dependency {
    /// A file in the task's directory.
    File(String),
    Key(String),
    /// All keys below a prefix.
    KeyPrefix(String),
    /// The instances of a service; only healthy ones, unless `any` is set.
    Service {
        name: String,
        any: bool,
    },
    /// Like `Service`, but only instances in the service mesh, with the address at which they accept its connections.
    Connect {
        name: String,
        any: bool,
    },
    /// The names of all services in the job's namespace.
    Services,
    /// The names of the services in a namespace, and in one datacenter or all.
    ServicesIn {
        namespace: String,
        datacenter: Option<String>,
    },
    /// The names of the cluster's datacenters.
    Datacenters,
    /// The job's namespace and region.
    Scope,
    Variable(String),
    /// The paths of all variables below a prefix.
    VariablePrefix(String),
    /// A node by name; `None` for the task's own.
    Node(Option<String>),
    Nodes,
    /// The addresses of the task's node.
    Addresses,
    /// A secret in Vault. With `data`, they are written to the path, and the response is the secret.
    Secret {
        path: String,
        data: BTreeMap<String, String>,
    },
    /// The response to a write without data.
    EmptyWrite(String),
    /// The names below a path in Vault.
    Secrets(String),
    /// For all instances of a service: their checks, or else their weights and tagged addresses.
    InstanceDetails {
        name: String,
        checks: bool,
    },
    /// The instances in the job's namespace on the node with this ID.
    NodeServices(String),
    /// The indexes and times of the keys or variables that another dependency of the same rendering has found.
    Metadata(Box<Dependency>),
    /// Like `Service`, for what another region exports. `place` is its name, or that of one of its datacenters. Absent
    /// only if no region is linked.
    Imported {
        name: String,
        any: bool,
        place: String,
    },
}

impl Dependency {
    /// What a request costs regardless of its result, in steps of the budget. This also limits how many queries a
    /// template can make the agent keep open.
    pub(crate) fn steps(&self) -> usize {
        match self {
            // These search the whole cluster.
            Dependency::Services | Dependency::ServicesIn { .. } | Dependency::NodeServices(_) => 5000,
            Dependency::Node(_) | Dependency::File(_) => 400,
            _ => 100,
        }
    }
}

impl fmt::Display for Dependency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Dependency::File(path) => write!(f, "file {path}"),
            Dependency::Key(path) => write!(f, "key {path}"),
            Dependency::KeyPrefix(path) => write!(f, "keys below {path}"),
            Dependency::Service { name, .. } => write!(f, "service {name}"),
            Dependency::Imported { name, place, .. } => write!(f, "service {name}@{place}"),
            Dependency::Connect { name, .. } => write!(f, "mesh service {name}"),
            Dependency::Services | Dependency::ServicesIn { .. } => f.write_str("the list of services"),
            Dependency::Datacenters => f.write_str("the list of datacenters"),
            Dependency::Scope => f.write_str("the job's namespace and region"),
            Dependency::Variable(path) => write!(f, "variable {path}"),
            Dependency::VariablePrefix(path) => write!(f, "variables below {path}"),
            Dependency::Node(Some(name)) => write!(f, "node {name}"),
            Dependency::Node(None) => f.write_str("the task's node"),
            Dependency::Nodes => f.write_str("the list of nodes"),
            Dependency::Addresses => f.write_str("the node's addresses"),
            Dependency::Secret { path, data } if data.is_empty() => write!(f, "vault.read({path})"),
            Dependency::Secret { path, .. } | Dependency::EmptyWrite(path) => write!(f, "vault.write({path})"),
            Dependency::Secrets(path) => write!(f, "vault.list({path})"),
            Dependency::InstanceDetails { name, checks: true } => write!(f, "checks of service {name}"),
            Dependency::InstanceDetails { name, .. } => write!(f, "weights and tagged addresses of service {name}"),
            Dependency::NodeServices(id) => write!(f, "services of node {id}"),
            Dependency::Metadata(of) => write!(f, "metadata of {of}"),
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum Fetched {
    Found(Content),
    /// It does not exist.
    Absent,
    /// It is not known yet.
    Pending,
    /// It will never be available. The reason is shown to the user.
    Refused(String),
}

#[derive(Clone, Debug, PartialEq)]
pub enum Content {
    Bytes(Vec<u8>),
    /// Sorted by path.
    Keys(Vec<KeyValue>),
    /// The items of a variable.
    Items(BTreeMap<String, String>),
    Services(Vec<ServiceEntry>),
    /// Service names with the tags of all their instances.
    ServiceNames(BTreeMap<String, Vec<String>>),
    Paths(Vec<String>),
    /// Sorted by name.
    Datacenters(Vec<String>),
    Scope(Scope),
    Nodes(Vec<NodeEntry>),
    Addresses(Vec<InterfaceAddress>),
    /// Vault's response, an object from [`crate::exact_json::parse`].
    Secret(serde_json::Value),
    /// By instance ID, an object with `Checks`, or with `Weights` and `TaggedAddresses`, as in Consul's API.
    InstanceDetails(BTreeMap<String, serde_json::Value>),
    /// By path.
    Metadata(BTreeMap<String, EntryMetadata>),
}

impl Content {
    /// Approximately what it has cost the data source to produce this, in steps of the budget.
    pub(crate) fn steps(&self) -> usize {
        match self {
            Content::Bytes(bytes) => text_steps(bytes.len()),
            Content::Keys(keys) => {
                keys.iter().map(|key| text_steps(key.path.len()) + text_steps(key.value.len())).sum()
            }
            Content::Items(items) => map_steps(items),
            Content::Services(all) => all
                .iter()
                .map(|one| 30 + list_steps(&one.tags) + map_steps(&one.meta) + map_steps(&one.node_meta))
                .sum(),
            Content::ServiceNames(names) => names.values().map(|tags| 10 + list_steps(tags)).sum(),
            Content::Paths(names) | Content::Datacenters(names) => list_steps(names),
            Content::Nodes(nodes) => nodes.iter().map(|node| 10 + map_steps(&node.meta)).sum(),
            Content::Addresses(addresses) => 5000 + 100 * addresses.len(),
            Content::Scope(_) => 0,
            Content::Secret(answer) => json_steps(answer),
            Content::InstanceDetails(all) => all.values().map(|details| 4 + json_steps(details)).sum(),
            Content::Metadata(all) => all.keys().map(|path| 4 + text_steps(path.len())).sum(),
        }
    }
}

fn json_steps(json: &serde_json::Value) -> usize {
    2 + match json {
        serde_json::Value::String(text) => text.len() / 32,
        serde_json::Value::Array(items) => items.iter().map(json_steps).sum(),
        serde_json::Value::Object(fields) => fields.iter().map(|(key, value)| key.len() / 32 + json_steps(value)).sum(),
        _ => 0,
    }
}

fn text_steps(length: usize) -> usize {
    2 + length / 32
}

fn list_steps(list: &[String]) -> usize {
    list.iter().map(|item| text_steps(item.len())).sum()
}

fn map_steps(map: &BTreeMap<String, String>) -> usize {
    map.iter().map(|(key, value)| text_steps(key.len()) + text_steps(value.len())).sum()
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Scope {
    pub namespace: String,
    pub region: String,
}

#[derive(Clone, Default, PartialEq)]
pub struct KeyValue {
    pub path: String,
    pub value: Vec<u8>,
}

/// Shows the value as a string if it is one.
impl fmt::Debug for KeyValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = std::str::from_utf8(&self.value);
        let value: &dyn fmt::Debug = if let Ok(text) = &text { text } else { &self.value };
        f.debug_struct("KeyValue").field("path", &self.path).field("value", value).finish()
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EntryMetadata {
    pub create_index: u64,
    pub modify_index: u64,
    /// Of a key: how often it was locked, the client's flags, and the session that holds its lock, if any.
    pub lock_index: u64,
    pub flags: u64,
    pub session: String,
    /// Of a variable, in nanoseconds since 1970.
    pub create_time: u64,
    pub modify_time: u64,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct ServiceEntry {
    pub id: String,
    pub name: String,
    pub address: String,
    pub port: u16,
    pub tags: Vec<String>,
    pub meta: BTreeMap<String, String>,
    /// `passing`, `warning` or `critical`.
    pub status: String,
    pub node: String,
    pub node_address: String,
    pub node_meta: BTreeMap<String, String>,
    pub node_id: String,
    pub datacenter: String,
    pub alloc_id: String,
    pub job_id: String,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeEntry {
    pub id: String,
    pub name: String,
    pub address: String,
    pub datacenter: String,
    pub meta: BTreeMap<String, String>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct InterfaceAddress {
    pub interface: String,
    /// With the size of its network.
    pub address: IpNet,
    /// Whether the node's default route leads through the interface.
    pub is_default: bool,
}

/// The source of the data. Within one rendering, the same request must always return the same result.
pub trait Data {
    fn fetch(&self, wanted: &Dependency) -> Fetched;
}
