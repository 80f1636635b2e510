//! Agent settings: `client {}`.
//!
//! Most keys belong to one of three groups, [`NodeConfig`], [`DataPathConfig`] and [`TaskConfig`]. Each group is declared
//! here with its defaults, and the agent takes it as it is. A new setting in a group therefore needs only its field, its
//! default and its line in the group's parser. [`Client`] itself has the keys that the binary resolves first, together
//! with other blocks, flags or the machine.

mod backups;
mod containers;
mod data_path;
mod mode;
mod node;
mod tasks;

pub use backups::BackupStore;
pub use containers::{ContainerConfig, ContainerRuntime, Registry};
pub use data_path::{DataPathConfig, MasqueradeMode, NetworkRule, UplinkModeSetting};
pub use mode::AgentMode;
pub use node::{NodeConfig, NodeLimits};
pub use tasks::{
    ArtifactLimits, CniDirectories, DiskLimits, DriverFilter, DynamicVolumes, GcLimits, PressureLimits, TaskConfig,
};

use super::{drain, log_sinks};
use crate::{DrainOnShutdown, JoinAddress, LogSink};
use document::{Reader, Section};
use model::node::topology::{GATEWAY_PORT_DEFAULT, GatewayRole, is_network_name};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Client {
    pub enabled: Option<bool>,
    pub mode: Option<AgentMode>,
    /// A UUID.
    pub node_id: Option<String>,
    /// The agent's data directory, instead of the top-level `data_dir`.
    pub state_dir: Option<PathBuf>,
    /// The directory of allocation directories.
    pub alloc_dir: Option<PathBuf>,
    /// The agent's port of Nomad's API, if a server on the same machine has `ports.http`.
    pub http_port: Option<u16>,
    /// The servers to join, and to reconnect to.
    pub servers: Vec<JoinAddress>,
    /// The file with the join token, which may be gone once the node has joined.
    pub token_file: Option<PathBuf>,
    /// The uplink's name.
    pub network_interface: Option<String>,
    /// The name of the network in which nodes reach each other directly.
    pub network: Option<String>,
    pub gateway: ClientGateway,
    /// The cloud whose metadata service describes this machine: `aws`, `gce` or `azure`.
    pub cloud: Option<String>,
    pub drain_on_shutdown: Option<DrainOnShutdown>,
    /// Where the tasks' output is shipped, by name.
    pub log_sinks: BTreeMap<String, LogSink>,
    pub node: NodeConfig,
    pub data_path: DataPathConfig,
    pub tasks: TaskConfig,
}

/// `gateway {}`: the node carries traffic to and from other networks and regions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClientGateway {
    /// True if there is a block that does not say otherwise.
    pub enabled: bool,
    pub port: Option<u16>,
    /// Port 0 stands for `port`.
    pub advertise: Option<SocketAddr>,
}

impl ClientGateway {
    /// Parses `IP` or `IP:PORT`. Nobody can dial the unspecified address.
    pub fn parse_advertise(text: &str) -> Option<SocketAddr> {
        let with_port = text.parse::<SocketAddr>().ok().filter(|address| address.port() != 0);
        let address = with_port.or_else(|| Some(SocketAddr::new(text.parse::<IpAddr>().ok()?, 0)));
        address.filter(|address| !address.ip().is_unspecified())
    }

    /// `None` unless it is enabled.
    pub fn role(self) -> Option<GatewayRole> {
        let port = self.port.unwrap_or(GATEWAY_PORT_DEFAULT);
        let advertise = self.advertise.map(|given| if given.port() == 0 { (given.ip(), port).into() } else { given });
        self.enabled.then_some(GatewayRole { port, advertise })
    }
}

pub(crate) fn client(top: &mut Section, reader: &mut Reader<'_>) -> Option<Client> {
    let mut section = reader.section(top, "client")?;
    let node = node::node(&mut section, reader);
    let uplink = reader.text(&mut section, "network_interface");
    let mut client = Client {
        enabled: reader.flag(&mut section, "enabled"),
        mode: mode(&mut section, reader),
        node_id: reader.uuid(&mut section, "node_id"),
        state_dir: reader.path(&mut section, "state_dir"),
        alloc_dir: reader.path(&mut section, "alloc_dir"),
        http_port: reader.number(&mut section, "http_port", 1, u16::MAX),
        servers: crate::address::join_addresses(reader, &mut section, "servers").unwrap_or_default(),
        token_file: reader.path(&mut section, "token_file"),
        network_interface: uplink.clone(),
        network: network(&mut section, reader),
        gateway: gateway(&mut section, reader),
        cloud: cloud(&mut section, reader),
        drain_on_shutdown: drain::drain_on_shutdown(&mut section, reader),
        log_sinks: log_sinks::log_sinks(&mut section, reader),
        data_path: data_path::data_path(&mut section, reader, uplink.as_deref(), *node.ports.dynamic.end()),
        tasks: tasks::tasks(&mut section, reader),
        node,
    };
    client.servers.extend(retry_join(&mut section, reader));
    reader.finish(section, &[]);
    Some(client)
}

fn mode(section: &mut Section, reader: &mut Reader<'_>) -> Option<AgentMode> {
    let name = reader.one_of(section, "mode", &AgentMode::ALL.map(AgentMode::as_str))?;
    AgentMode::ALL.into_iter().find(|mode| mode.as_str() == name)
}

fn cloud(section: &mut Section, reader: &mut Reader<'_>) -> Option<String> {
    let hint = Some("use one of aws, gce, azure".to_owned());
    let known = |text: &str| matches!(text, "aws" | "gce" | "azure").then(|| text.to_owned());
    reader.parsed(section, "cloud", "a cloud provider", hint, known)
}

fn network(section: &mut Section, reader: &mut Reader<'_>) -> Option<String> {
    let hint = Some("use 1 to 63 lower-case letters, digits and `-`".to_owned());
    reader.parsed(section, "network", "a network's name", hint, |text| is_network_name(text).then(|| text.to_owned()))
}

fn gateway(client: &mut Section, reader: &mut Reader<'_>) -> ClientGateway {
    let Some(mut section) = reader.section(client, "gateway") else { return ClientGateway::default() };
    let hint = Some("for example \"203.0.113.7\" or \"203.0.113.7:8443\"".to_owned());
    let gateway = ClientGateway {
        enabled: reader.flag(&mut section, "enabled").unwrap_or(true),
        port: reader.number(&mut section, "port", 1, u16::MAX),
        advertise: reader.parsed(&mut section, "advertise", "an IP address", hint, ClientGateway::parse_advertise),
    };
    reader.finish(section, &[]);
    gateway
}

/// `server_join { retry_join = [...] }`, which servers accept as well.
pub(crate) fn retry_join(section: &mut Section, reader: &mut Reader<'_>) -> Vec<JoinAddress> {
    let Some(mut join) = reader.section(section, "server_join") else { return Vec::new() };
    let addresses = crate::address::join_addresses(reader, &mut join, "retry_join").unwrap_or_default();
    reader.finish(join, &[]);
    addresses
}
