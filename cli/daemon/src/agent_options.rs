//! The options of `meshctl agent run`, and the configuration that they make with the files.

use super::{acl_config, join_secrets, listeners, users};
use super::{join_addresses, read_secret};
use crate::config_files::ConfigFiles;
use agent::AgentMode;
use agent::{AgentConfig, AuthScheme, HostLabel, IngressOptions, Matcher, Recursion, Secure, Strategy, VaultConfig};
use anyhow::{Context, Result, ensure};
use clap::Args;
use cli_base::input::parse_key_value;
use cli_base::peers::resolve;
use cloud::Cloud;
use config::{ClientGateway, ClientGc, ContainerEngine, HostPort, JoinAddress, Settings};
use model::NodePorts;
use model::node::topology::{Topology, is_network_name};
use model::scheduling::capacity::DYNAMIC_PORTS;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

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
        let advertise = Some(IpAddr::V4(Ipv4Addr::LOCALHOST));
        let uplink = Some(named.clone().unwrap_or_default());
        // The token file is not read, as the user may lack permission.
        let token = Some(String::new());
        let config = Self { uplink, servers, advertise, token, ..Self::default() }.config(settings)?;
        Ok(AgentConfig { uplink: named, ..config })
    }

    /// The agent's configuration: flags take precedence over files, and files over defaults.
    pub(super) fn config(self, settings: &Settings) -> Result<AgentConfig> {
        let section = settings.client.clone().unwrap_or_default();
        ensure!(section.enabled != Some(false), "client: disabled by `enabled = false` in the configuration");
        let uplink = self.uplink.or(section.network_interface);
        let uplink = uplink.context(
            "uplink: not set; set -uplink or `network_interface` to the interface that \
             reaches other machines, such as eth0",
        )?;
        let servers = join_addresses(if self.servers.is_empty() { &section.servers } else { &self.servers });
        let advertised = settings.advertise.http.as_ref().map(resolve_advertise).transpose()?;
        let explicit_address = self.advertise.or(advertised);
        let address = explicit_address.map_or_else(|| interface_address(&uplink), Ok)?;
        let defaults = AgentConfig::for_address(address);
        let engine = |options, socket, file: &ContainerEngine| {
            engine(options, socket, file, self.docker_volumes, self.docker_allow_privileged)
        };
        let data_dir = self.data_dir.or(section.state_dir).or_else(|| settings.data_dir.clone());
        let with_own_port =
            |address: SocketAddr| SocketAddr::new(address.ip(), section.http_port.unwrap_or(address.port()));
        let http_bind = self.http.or_else(|| listeners::http_address(settings).map(with_own_port));
        let (dns_bind, dns_more_addresses) = listeners::dns_addresses(settings);
        let name = self.name.or_else(|| settings.name.clone()).unwrap_or(defaults.name);
        let has_gateway_flag = self.gateway || self.gateway_port.is_some() || self.gateway_advertise.is_some();
        let gateway = ClientGateway {
            enabled: has_gateway_flag || section.gateway.enabled,
            port: self.gateway_port.or(section.gateway.port),
            advertise: self.gateway_advertise.or(section.gateway.advertise),
        };
        Ok(AgentConfig {
            data_dir: data_dir.unwrap_or(defaults.data_dir),
            alloc_dir: section.alloc_dir,
            compatibility_mode: settings.compatibility_mode == Some(true),
            mode: section.mode.as_deref().and_then(AgentMode::parse).unwrap_or_default(),
            node_id: section.node_id.as_deref().map(str::parse).transpose().context("client.node_id")?,
            region: settings.region.clone().unwrap_or(defaults.region),
            join_secrets: join_secrets(settings)?,
            consul: consul_config(settings)?,
            drivers: section.drivers,
            disable_remote_exec: section.disable_remote_exec,
            dynamic_volumes: agent::DynamicVolumes {
                volumes_dir: section.host_volumes_dir,
                plugin_dir: section.host_volume_plugin_dir,
                register_dirs: section.host_volume_register_dirs,
            },
            name: name.clone(),
            datacenter: self.datacenter.or_else(|| settings.datacenter.clone()).unwrap_or(defaults.datacenter),
            class: self.class.or(section.class).unwrap_or(defaults.class),
            pool: self.pool.or(section.pool).unwrap_or(defaults.pool),
            meta: section.meta.into_iter().chain(self.meta).collect(),
            limits: agent::NodeLimits {
                cpu_mhz: section.cpu_mhz,
                memory_mb: section.memory_mb,
                reserved_cpu_mhz: section.reserved.cpu_mhz.unwrap_or(0),
                reserved_memory_mb: section.reserved.memory_mb.unwrap_or(defaults.limits.reserved_memory_mb),
                reserved_disk_mb: section.reserved.disk_mb.unwrap_or(0),
            },
            reserved_cores: section.reserved.cores,
            host_volumes: section.host_volumes.into_iter().map(convert_host_volume).chain(self.host_volumes).collect(),
            host_networks: section.host_networks.into_iter().map(convert_host_network).collect(),
            ports: NodePorts::new(section.dynamic_ports.unwrap_or(DYNAMIC_PORTS), &section.reserved.ports),
            cni: agent::CniDirectories {
                networks: section.cni_config_dir.unwrap_or(defaults.cni.networks),
                plugins: section.cni_path.unwrap_or(defaults.cni.plugins),
            },
            devices: group_devices(self.devices),
            telemetry: telemetry(settings.telemetry),
            log_sinks: super::telemetry::log_sinks(section.log_sinks),
            gc: gc_limits(&section.gc, defaults.gc),
            vault: vault(settings)?,
            cloud: self.cloud.or(section.cloud.as_deref().and_then(Cloud::parse)),
            disk_limits: section.disk_limits.unwrap_or(defaults.disk_limits),
            container_disk_limits: section.container_disk_limits.unwrap_or(defaults.container_disk_limits),
            servers,
            token: token(self.token, self.token_file.or(section.token_file).as_deref())?,
            lifecycle: agent::LifecycleConfig {
                aws: settings.aws.clone().unwrap_or_default(),
                drain_on_shutdown: section.drain_on_shutdown,
                leave_on: settings.leave_on,
            },
            uplink: Some(uplink),
            follows_uplink: explicit_address.is_none(),
            topology: Topology {
                network: self.network.or(section.network).unwrap_or_default(),
                gateway: gateway.role(),
            },
            plain_routes: section.plain_routes.unwrap_or(defaults.plain_routes),
            wireguard: section.wireguard.unwrap_or(defaults.wireguard),
            tune_uplink: section.tune_uplink.unwrap_or(defaults.tune_uplink),
            inspect_traffic: section.inspect_traffic.unwrap_or(defaults.inspect_traffic),
            vip_clients: section.vip_clients,
            flows: section.flows,
            external_ports_from: section.min_outside_port.unwrap_or(defaults.external_ports_from),
            pin_root: self.pin_root.or(section.pin_root).unwrap_or(defaults.pin_root),
            http_bind,
            http_options: listeners::http_options(settings, http_bind.map_or(0, |address| address.port())),
            http_tls: settings.tls.as_ref().map(listeners::tls_files),
            http_per_client_max: listeners::per_client_max(settings),
            acl: acl_config(settings),
            audit: settings.audit.clone(),
            consul_bind: self.consul.or_else(|| listeners::consul_address(settings)),
            consul_options: listeners::consul_options(settings),
            consul_https: listeners::consul_https(settings),
            dns_bind: self.dns.or(dns_bind),
            dns_more_addresses,
            ingress: ingress(settings, &name, self.ingress, self.ingress_admin),
            dns_domain: settings.dns.domain.clone().unwrap_or(defaults.dns_domain),
            dns_consul: resolve_consul_dns(&settings.dns.consul),
            dns_xdp_rate_limit: (settings.dns.xdp_rate_limit.or(defaults.dns_xdp_rate_limit))
                .filter(|_| settings.dns.xdp != Some(false)),
            dns_recursion: Recursion {
                servers: settings.dns.recursors.clone(),
                clients: settings.dns.allow_recursion.iter().map(|range| (range.addr(), range.prefix_len())).collect(),
            },
            kill_timeout_max: section.kill_timeout_max.unwrap_or(defaults.kill_timeout_max),
            raw_exec: self.raw_exec || settings.plugins.raw_exec.unwrap_or(false),
            allow_caps: settings.plugins.allow_caps.clone(),
            docker: engine(defaults.docker, self.docker_socket, &settings.plugins.docker),
            podman: engine(defaults.podman, self.podman_socket, &settings.plugins.podman),
            artifact_dirs: section.artifact_dirs.into_iter().chain(self.artifact_dirs).collect(),
            ..defaults
        })
    }
}

fn parse_network(text: &str) -> Result<String> {
    ensure!(is_network_name(text), "expected 1 to 63 lower-case letters, digits and `-`");
    Ok(text.to_owned())
}

fn parse_gateway_address(text: &str) -> Result<SocketAddr> {
    ClientGateway::parse_advertise(text).context("expected an IP address with an optional port")
}

fn token(flag: Option<String>, file: Option<&Path>) -> Result<Option<String>> {
    match file.filter(|file| flag.is_none() && file.exists()) {
        Some(file) => read_secret(file, "token_file").map(Some),
        None => Ok(flag),
    }
}

/// A Consul server that does not resolve is skipped, as it may have been shut down after a migration.
fn resolve_consul_dns(servers: &[HostPort]) -> Vec<SocketAddr> {
    const PORT: u16 = 8600;
    let found = servers.iter().flat_map(|server| {
        resolve(server, PORT).inspect_err(|error| tracing::warn!("dns.consul: {error:#}; skipping it"))
    });
    found.flatten().collect()
}

/// `None` unless the files enable Vault.
pub(super) fn vault(settings: &Settings) -> Result<Option<VaultConfig>> {
    let Some(file) = settings.vault.clone().filter(|vault| vault.enabled == Some(true)) else { return Ok(None) };
    let address = file.address.as_deref().unwrap_or("https://vault.service.consul:8200");
    Ok(Some(VaultConfig {
        address: address.parse().with_context(|| format!("vault: invalid address {address}"))?,
        namespace: file.namespace.unwrap_or_default(),
        auth_path: file.jwt_auth_backend_path.map_or("jwt-nomad".to_owned(), |path| path.trim_matches('/').to_owned()),
        role: file.create_from_role.unwrap_or_default(),
        ca_file: file.ca_file,
        certificate: file.certificate,
        server_name: file.tls_server_name,
        skip_verify: file.tls_skip_verify.unwrap_or(false),
    }))
}

/// The ingress: flags take precedence over files, and files over defaults. `None` if the files disable it.
fn ingress(
    settings: &Settings,
    node_name: &str,
    listen: Option<SocketAddr>,
    admin: Option<SocketAddr>,
) -> Option<IngressOptions> {
    let (file, defaults) = (settings.ingress.clone(), IngressOptions::default());
    let listen_address = |default: SocketAddr, address: Option<IpAddr>, port: Option<u16>| {
        SocketAddr::new(address.unwrap_or(default.ip()), port.unwrap_or(default.port()))
    };
    let (addresses, ports) = (settings.addresses, settings.ports);
    let secure = SocketAddr::new(defaults.listen.ip(), INGRESS_TLS_PORT);
    let secure = listen_address(secure, addresses.ingress_tls, ports.ingress_tls);
    // Without certificates the port serves passthrough alone, so it is opened only if it is configured.
    let is_secure = file.certificates.is_some() || ports.ingress_tls.is_some() || addresses.ingress_tls.is_some();
    let options = IngressOptions {
        secure: is_secure.then_some(Secure { listen: secure, certificates: file.certificates }),
        tcp_ports: file.tcp_ports.unwrap_or_default(),
        listen: listen.unwrap_or(listen_address(defaults.listen, addresses.ingress, ports.ingress)),
        admin: admin.unwrap_or(listen_address(defaults.admin, addresses.ingress_admin, ports.ingress_admin)),
        matcher: file.matcher.as_deref().map_or(defaults.matcher, matcher),
        strategy: file.strategy.as_deref().map_or(defaults.strategy, strategy),
        request_id: file.request_id_header,
        trusted: file.trusted_proxies.unwrap_or(defaults.trusted),
        derives_forwarded: file.forwarded_headers.as_deref() == Some("derive"),
        is_health_only: false,
        counts_traffic: true,
        auth: file.auth.into_iter().map(auth_scheme).collect(),
        external_auth: file.external_auth.into_iter().map(external_auth).collect(),
        gzip_content_type: file.gzip_content_type,
        sts: file.sts,
        noroute_status: file.noroute_status.unwrap_or(defaults.noroute_status),
        proxy_protocol_peers: file.proxy_protocol.unwrap_or_default(),
        idle_timeout: file.idle_timeout,
        response_within: file.response_timeout,
        body_bytes_max: file.max_body_bytes,
        connections_max: file.max_connections.unwrap_or(defaults.connections_max),
        access_log: file.access_log,
        access_log_format: file.access_log_format.unwrap_or_default(),
        shutdown_delay: file.shutdown_delay.unwrap_or(defaults.shutdown_delay),
        tracing: file.tracing.map(|tracing| super::telemetry::tracing(tracing, node_name)),
    };
    (file.enabled != Some(false)).then_some(options)
}

const INGRESS_TLS_PORT: u16 = 9443;

fn auth_scheme((name, scheme): (String, config::AuthScheme)) -> (String, AuthScheme) {
    let realm = scheme.realm.unwrap_or_else(|| name.clone());
    (name, AuthScheme { file: scheme.file, realm })
}

fn external_auth((name, scheme): (String, config::ExternalAuth)) -> (String, agent::ExternalAuth) {
    let config::ExternalAuth { endpoint, set_auth_headers, append_auth_headers, timeout } = scheme;
    (name, agent::ExternalAuth { endpoint, set_auth_headers, append_auth_headers, timeout })
}

fn matcher(name: &str) -> Matcher {
    match name {
        "glob" => Matcher::Glob,
        "iprefix" => Matcher::IPrefix,
        _ => Matcher::Prefix,
    }
}

fn strategy(name: &str) -> Strategy {
    match name {
        "rr" => Strategy::RoundRobin,
        "least" => Strategy::Least,
        _ => Strategy::Random,
    }
}

fn convert_host_volume((name, volume): (String, config::HostVolume)) -> (String, model::HostVolume) {
    (name, model::HostVolume { path: volume.path.to_string_lossy().into_owned(), read_only: volume.read_only })
}

fn convert_host_network((name, network): (String, config::HostNetwork)) -> (String, agent::NetworkRule) {
    let config::HostNetwork { cidr, interface, reserved_ports } = network;
    (name, agent::NetworkRule { cidr, interface, reserved_ports })
}

fn telemetry(file: config::Telemetry) -> agent::Telemetry {
    let host = match file {
        config::Telemetry { disable_hostname: true, .. } => HostLabel::None,
        config::Telemetry { use_node_name: true, .. } => HostLabel::NodeName,
        _ => HostLabel::Hostname,
    };
    agent::Telemetry { tasks: file.allocation_metrics, node: file.node_metrics, host }
}

fn gc_limits(file: &ClientGc, defaults: agent::GcLimits) -> agent::GcLimits {
    agent::GcLimits {
        interval: file.interval.unwrap_or(defaults.interval),
        disk_usage_max: file.disk_usage_max.unwrap_or(defaults.disk_usage_max),
        inode_usage_max: file.inode_usage_max.unwrap_or(defaults.inode_usage_max),
        allocs_max: file.allocs_max.unwrap_or(defaults.allocs_max),
    }
}

fn engine(
    defaults: agent::DockerOptions,
    socket: Option<PathBuf>,
    file: &ContainerEngine,
    volumes: bool,
    allow_privileged: bool,
) -> agent::DockerOptions {
    agent::DockerOptions {
        socket: socket.or_else(|| file.socket.clone()).unwrap_or(defaults.socket),
        volumes: volumes || file.volumes.unwrap_or(false),
        allow_privileged: allow_privileged || file.allow_privileged.unwrap_or(false),
        allow_devices: file.allow_devices.clone(),
        allow_capabilities: file.allow_caps.clone().unwrap_or(defaults.allow_capabilities),
        image_unused: file.image_gc_delay.unwrap_or(defaults.image_unused),
        images: defaults.images,
        allow_runtimes: file.allow_runtimes.clone(),
        extra_labels: file.extra_labels.clone(),
        credentials: agent::RegistryCredentials { config: file.auth_config.clone(), helper: file.auth_helper.clone() },
    }
}

fn resolve_advertise(peer: &HostPort) -> Result<IpAddr> {
    let addresses = resolve(peer, server::HTTP_PORT).context("advertise")?;
    addresses.first().map(SocketAddr::ip).context("advertise: the name has no address")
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

fn group_devices(devices: Vec<(model::DeviceName, String)>) -> BTreeMap<model::DeviceName, model::Device> {
    let mut found: BTreeMap<_, model::Device> = BTreeMap::new();
    for (name, unit) in devices {
        found.entry(name).or_default().units.insert(unit);
    }
    found
}

/// The IPv4 address at which an interface is reached.
pub fn interface_address(interface: &str) -> Result<IpAddr> {
    let all = nix::ifaddrs::getifaddrs().context("uplink: failed to list the interfaces")?;
    let addresses = all.filter(|entry| entry.interface_name == interface).filter_map(|entry| {
        let mask = entry.netmask.and_then(|mask| Some(mask.as_sockaddr_in()?.ip()));
        Some((entry.address?.as_sockaddr_in()?.ip(), mask))
    });
    preferred_address(addresses).map(IpAddr::V4).with_context(|| {
        format!("uplink: {interface} is not an interface with an IPv4 address; check `ip addr`, or set -advertise")
    })
}

/// The mask of a /32.
const HOST_MASK: Ipv4Addr = Ipv4Addr::BROADCAST;

/// The first of an interface's addresses, which come with their masks. A /32 is often a floating address, and a
/// link-local one is a fallback, so those come last.
fn preferred_address(addresses: impl Iterator<Item = (Ipv4Addr, Option<Ipv4Addr>)>) -> Option<Ipv4Addr> {
    let rank = |(address, mask): &(Ipv4Addr, Option<Ipv4Addr>)| (address.is_link_local(), *mask == Some(HOST_MASK));
    addresses.min_by_key(rank).map(|(address, _)| address)
}

/// What Consul's API gets from the configuration: the node's names, and definitions of services and checks.
pub(super) fn consul_config(settings: &Settings) -> Result<agent::ConsulConfig> {
    let api = settings.consul_api.clone();
    let definitions = |all: Vec<config::Definition>| {
        all.into_iter().map(|config::Definition { source, json }| agent::Definition { source, json }).collect()
    };
    let find_user = |name: &str| users::find(name).with_context(|| format!("script_check_user: unknown user `{name}`"));
    let run_as = api.script_check_user.as_deref().map(find_user).transpose()?;
    Ok(agent::ConsulConfig {
        datacenter: api.datacenter,
        node_id: api.node_id,
        node_meta: api.node_meta,
        nomad_server: None,
        services: definitions(api.services),
        checks: definitions(api.checks),
        script_checks: api.enable_local_script_checks.then_some(agent::ScriptChecks { run_as }),
        registration_token: api.registration_token.map(|token| token.reveal().to_owned()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unresolvable_consul_server_is_skipped() {
        let [gone, there] = ["no\0name", "10.0.0.5"].map(|host| HostPort { host: host.to_owned(), port: None });
        assert_eq!(resolve_consul_dns(&[gone, there]), [([10, 0, 0, 5], 8600).into()]);
    }

    #[test]
    fn floating_and_link_local_addresses_come_last() {
        let given = |address: [u8; 4], mask: [u8; 4]| (Ipv4Addr::from(address), Some(Ipv4Addr::from(mask)));
        let link_local = given([169, 254, 0, 7], [255, 255, 0, 0]);
        let floating = given([10, 0, 0, 100], [255; 4]);
        let [first, second] = [9, 5].map(|last| given([10, 0, 0, last], [255, 255, 255, 0]));
        assert_eq!(preferred_address([link_local, floating, first, second].into_iter()), Some(first.0));
        assert_eq!(
            preferred_address([link_local, floating].into_iter()),
            Some(floating.0),
            "some clouds give no others"
        );
    }
}
