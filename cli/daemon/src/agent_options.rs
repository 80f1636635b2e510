//! The flags of `meshctl agent run`, and how they override the configuration files.

use crate::config_files::ConfigFiles;
use crate::{agent_config, listeners};
use agent::AgentConfig;
use agent::node::kept_settings::KeptSettings;
use anyhow::{Context, Result, ensure};
use clap::Args;
use cli_base::input::parse_key_value;
use cloud::Cloud;
use config::{ClientGateway, JoinAddress, Settings};
use model::node::topology::is_network_name;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

#[derive(Args, Clone, Default)]
pub struct AgentOptions {
    #[command(flatten)]
    pub(super) files: ConfigFiles,
    /// The data directory [default: /var/lib/meshctl/agent]
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// The node name, unique in the cluster [default: the host name]
    #[arg(long)]
    name: Option<String>,
    /// The node's datacenter [default: dc1]
    #[arg(long)]
    datacenter: Option<String>,
    /// The node's class, which constraints read as ${node.class}
    #[arg(long)]
    class: Option<String>,
    /// The node's pool, which jobs choose with `node_pool` [default: default]
    #[arg(long)]
    pool: Option<String>,
    /// Metadata as KEY=VALUE, which constraints read as ${meta.KEY}; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_key_value)]
    meta: Vec<(String, String)>,
    /// Server addresses, separated by commas, such as 10.0.0.1 or s1.example:4647, or a cloud query such as
    /// "provider=aws tag_key=… tag_value=…". Required here or in a file
    #[arg(long, value_delimiter = ',', value_name = "HOST[:PORT]", value_parser = JoinAddress::parse)]
    servers: Vec<JoinAddress>,
    /// A join token from `meshctl token create -role agent`; needed only at the first start
    #[arg(long, env = "MESHCTL_JOIN_TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// A file with the join token, readable only by its owner; it can be deleted once the node has joined
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// The interface to other nodes and clients, which gets the XDP program. Required here or as `network_interface` in
    /// a file
    #[arg(long)]
    uplink: Option<String>,
    /// The node's advertised address [default: the uplink's first IPv4 address; the agent exits for a restart if that
    /// changes]
    #[arg(long, value_name = "IP")]
    advertise: Option<IpAddr>,
    /// The network in which this node reaches other nodes directly; traffic to other networks takes gateways
    #[arg(long, value_name = "NAME", value_parser = parse_network)]
    network: Option<String>,
    /// Make this node a gateway to other regions and networks
    #[arg(long)]
    gateway: bool,
    /// The gateway's TCP port; implies -gateway [default: 8443]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    gateway_port: Option<u16>,
    /// The address that other gateways dial; implies -gateway [default: none; the gateway only dials out]
    #[arg(long, value_name = "IP[:PORT]", value_parser = parse_gateway_address)]
    gateway_advertise: Option<SocketAddr>,
    /// A directory on bpffs for maps and links, which stay when the agent stops [default: /sys/fs/bpf/meshctl]
    #[arg(long)]
    pin_root: Option<PathBuf>,
    /// The listen address of the node's HTTP API; any but loopback requires `tls` in the configuration [default:
    /// 127.0.0.1:4646]
    #[arg(long, value_name = "IP:PORT")]
    http: Option<SocketAddr>,
    /// The listen address of Consul's API; any but loopback requires `tls` in the configuration [default:
    /// 127.0.0.1:8500]
    #[arg(long, value_name = "IP:PORT")]
    consul: Option<SocketAddr>,
    /// The DNS listen address, besides port 53 of the node's overlay address [default: 127.0.0.1:8600]
    #[arg(long, value_name = "IP:PORT")]
    dns: Option<SocketAddr>,
    /// The address of the HTTP ingress, which starts once a service has a `urlprefix-` tag [default: port 9999 of all
    /// addresses]
    #[arg(long, value_name = "IP:PORT")]
    ingress: Option<SocketAddr>,
    /// The address of the ingress's health page and, for local clients, its route page [default: port 9998 of all
    /// addresses]
    #[arg(long, value_name = "IP:PORT")]
    ingress_admin: Option<SocketAddr>,
    /// The Docker engine's socket [default: /var/run/docker.sock]
    #[arg(long, value_name = "SOCKET")]
    docker_socket: Option<PathBuf>,
    /// The Podman engine's socket [default: /run/podman/podman.sock]
    #[arg(long, value_name = "SOCKET")]
    podman_socket: Option<PathBuf>,
    /// Let containers mount directories of this node and named volumes
    #[arg(long)]
    docker_volumes: bool,
    /// Allow privileged containers, and containers that use devices and namespaces of this node
    #[arg(long)]
    docker_allow_privileged: bool,
    /// A directory of this node that artifacts may be copied from; may be repeated
    #[arg(long = "artifact-dir", value_name = "DIR")]
    artifact_dirs: Vec<PathBuf>,
    /// A directory of this node that tasks may mount by this name; with `:ro`, read-only. May be repeated
    #[arg(long = "host-volume", value_name = "NAME=PATH[:ro]", value_parser = parse_host_volume)]
    host_volumes: Vec<(String, model::HostVolume)>,
    /// A device file that tasks may reserve, such as nvidia/gpu/1080ti=/dev/nvidia0; may be repeated
    #[arg(long = "device", value_name = "VENDOR/TYPE/MODEL=PATH", value_parser = parse_device)]
    devices: Vec<(model::DeviceName, String)>,
    /// The cloud provider to fingerprint: aws, gce or azure. Jobs read the results as ${attr.platform.…}
    #[arg(long, value_name = "NAME", value_parser = parse_cloud)]
    cloud: Option<Cloud>,
    /// Enable the raw_exec driver, which has no isolation
    #[arg(long)]
    raw_exec: bool,
}

impl AgentOptions {
    /// A configuration for `meshctl doctor`, for which no option is required.
    pub fn doctor_config(
        settings: &Settings,
        uplink: Option<String>,
        servers: Vec<JoinAddress>,
    ) -> Result<AgentConfig> {
        let named = uplink.or_else(|| settings.client.as_ref()?.network_interface.clone());
        // Not taken from the interface, as that may be what is wrong.
        let follows_uplink = settings.advertise.http.is_none();
        let advertise = follows_uplink.then_some(IpAddr::V4(Ipv4Addr::LOCALHOST));
        let uplink = Some(named.clone().unwrap_or_default());
        // The token file is not read, as the user may lack permission.
        let token = Some(String::new());
        let config = Self { uplink, servers, advertise, token, ..Self::default() }.config(settings)?;
        Ok(AgentConfig { uplink: named, follows_uplink, ..config })
    }

    /// The agent's configuration: flags take precedence over files, and files over defaults.
    pub(super) fn config(&self, files: &Settings) -> Result<AgentConfig> {
        let mut settings = files.clone();
        self.override_settings(&mut settings);
        let mut config = agent_config::from_settings(&settings, self.advertise)?;
        self.override_resolved(&mut config, &settings);
        KeptSettings::load(&config.data_dir)?.add_to(&mut config);
        Ok(config)
    }

    /// Applies the flags that stand for a key of the files.
    fn override_settings(&self, settings: &mut Settings) {
        set(&mut settings.name, &self.name);
        set(&mut settings.datacenter, &self.datacenter);

        let client = settings.client.get_or_insert_default();
        set(&mut client.state_dir, &self.data_dir);
        set(&mut client.network_interface, &self.uplink);
        set(&mut client.network, &self.network);
        set(&mut client.token_file, &self.token_file);
        if self.token.is_some() {
            // The file is not needed then, so it must not cause an error.
            client.token_file = None;
        }
        if !self.servers.is_empty() {
            client.servers.clone_from(&self.servers);
        }

        client.gateway.enabled |= self.gateway || self.gateway_port.is_some() || self.gateway_advertise.is_some();
        set(&mut client.gateway.port, &self.gateway_port);
        set(&mut client.gateway.advertise, &self.gateway_advertise);

        set(&mut client.node.class, &self.class);
        set(&mut client.node.pool, &self.pool);
        client.node.meta.extend(self.meta.iter().cloned());
        client.node.host_volumes.extend(self.host_volumes.iter().cloned());
        set(&mut client.data_path.pin_root, &self.pin_root);
        client.tasks.artifact_dirs.extend_from_slice(&self.artifact_dirs);

        let plugins = &mut settings.plugins;
        set(&mut plugins.raw_exec, &self.raw_exec.then_some(true));
        set(&mut plugins.docker.socket, &self.docker_socket);
        set(&mut plugins.podman.socket, &self.podman_socket);
        for engine in [&mut plugins.docker, &mut plugins.podman] {
            set(&mut engine.volumes, &self.docker_volumes.then_some(true));
            set(&mut engine.allow_privileged, &self.docker_allow_privileged.then_some(true));
        }
    }

    /// Applies the flags that have no key, or whose value is a resolved one, such as a whole listen address.
    fn override_resolved(&self, config: &mut AgentConfig, settings: &Settings) {
        set(&mut config.token, &self.token);
        set(&mut config.cloud, &self.cloud);
        for (name, unit) in &self.devices {
            config.devices.entry(name.clone()).or_default().units.insert(unit.clone());
        }
        if let Some(address) = self.http {
            config.http_bind = Some(address);
            config.http_options = listeners::http_options(settings, address.port());
        }
        set(&mut config.consul_bind, &self.consul);
        set(&mut config.dns.bind, &self.dns);
        if let Some(ingress) = &mut config.ingress {
            set(&mut ingress.listen, &self.ingress);
            set(&mut ingress.admin, &self.ingress_admin);
        }
    }
}

/// Overrides a setting, which may be optional, if its flag was given.
fn set<T: Clone>(setting: &mut impl From<T>, flag: &Option<T>) {
    if let Some(value) = flag {
        *setting = value.clone().into();
    }
}

fn parse_network(text: &str) -> Result<String> {
    ensure!(is_network_name(text), "expected 1 to 63 lower-case letters, digits and `-`");
    Ok(text.to_owned())
}

fn parse_gateway_address(text: &str) -> Result<SocketAddr> {
    ClientGateway::parse_advertise(text).context("expected an IP address with an optional port")
}

fn parse_host_volume(text: &str) -> Result<(String, model::HostVolume)> {
    let (name, path) = parse_key_value(text)?;
    let read_only = path.ends_with(":ro");
    let path = path.strip_suffix(":ro").unwrap_or(&path).to_owned();
    Ok((name, model::HostVolume { path, read_only }))
}

fn parse_cloud(text: &str) -> Result<Cloud> {
    Cloud::parse(text).with_context(|| format!("expected one of {}", Cloud::NAMES.join(", ")))
}

fn parse_device(text: &str) -> Result<(model::DeviceName, String)> {
    let (name, path) = parse_key_value(text)?;
    let known = model::DeviceName::parse(&name);
    known.map(|name| (name, path)).with_context(|| format!("invalid device name `{name}`: expected VENDOR/TYPE/MODEL"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::{Command, FromArgMatches};

    const FILE: &str = r#"
        name = "file"
        advertise { http = "192.0.2.1" }
        client {
          network_interface = "eth0"
          node_class        = "file"
          node_pool         = "file"
          tune_uplink       = true
          meta {
            rack = "file"
            row  = "file"
          }
        }"#;

    fn config(flags: &str) -> AgentConfig {
        let command = AgentOptions::augment_args(Command::new("run").no_binary_name(true));
        let matches = command.try_get_matches_from(flags.split_whitespace()).unwrap();
        let settings = config::read(&[("agent.hcl".to_owned(), FILE.to_owned())]).unwrap();
        AgentOptions::from_arg_matches(&matches).unwrap().config(&settings).unwrap()
    }

    #[test]
    fn flags_override_files_and_files_override_defaults() {
        let config = config("--name flag --class flag --meta rack=flag --advertise 192.0.2.2 --dns 127.0.0.1:53");
        assert_eq!([&config.name, &config.node.class, &config.node.meta["rack"]], ["flag"; 3]);
        assert_eq!(config.address, IpAddr::from([192, 0, 2, 2]));
        assert_eq!(config.dns.bind, Some(([127, 0, 0, 1], 53).into()));
        assert_eq!([&config.node.pool, &config.node.meta["row"]], ["file"; 2]);
        assert_eq!(config.data_path, config::DataPathConfig { tune_uplink: true, ..Default::default() });
    }

    #[test]
    fn container_flags_apply_to_both_engines() {
        let config = config("--docker-volumes");
        assert!(config.docker.volumes && config.podman.volumes);
        assert!(!config.docker.allow_privileged && !config.podman.allow_privileged);
    }
}
