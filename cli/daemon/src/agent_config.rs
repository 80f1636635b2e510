//! Turns the settings into an agent's configuration. This resolves what the parser cannot: host names, interfaces, users
//! and files with secrets.

use crate::{acl_config, join_addresses, join_secrets, listeners, read_secret, telemetry, users};
use agent::{AgentConfig, AuthScheme, DnsServerConfig, IngressOptions, Matcher, Secure, Strategy, VaultConfig};
use anyhow::{Context, Result, ensure};
use cli_base::peers::resolve;
use cloud::Cloud;
use config::{ContainerEngine, HostPort, Settings};
use model::node::topology::Topology;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

const INGRESS_TLS_PORT: u16 = 9443;
/// The mask of a /32.
const HOST_MASK: Ipv4Addr = Ipv4Addr::BROADCAST;

/// The configuration for these settings. `advertise` takes precedence over the address in them.
pub(super) fn from_settings(settings: &Settings, advertise: Option<IpAddr>) -> Result<AgentConfig> {
    let client = settings.client.clone().unwrap_or_default();
    ensure!(client.enabled != Some(false), "client: disabled by `enabled = false` in the configuration");

    // The node's address is the advertised one, or else that of its uplink.
    let uplink = client.network_interface.context(
        "uplink: not set; set -uplink or `network_interface` to the interface that \
         reaches other machines, such as eth0",
    )?;
    let advertised = settings.advertise.http.as_ref().map(resolve_advertise).transpose()?;
    let explicit_address = advertise.or(advertised);
    let address = explicit_address.map_or_else(|| interface_address(&uplink), Ok)?;

    let defaults = AgentConfig::for_address(address);
    let name = settings.name.clone().unwrap_or(defaults.name);
    let http_bind = listeners::http_address(settings)
        .map(|address| SocketAddr::new(address.ip(), client.http_port.unwrap_or(address.port())));
    // The token file may be deleted once the node has joined.
    let token_file = client.token_file.filter(|file| file.exists());
    let port_interfaces = client.data_path.kernel_port_interfaces.iter().chain([&uplink]).cloned().collect();
    Ok(AgentConfig {
        node: client.node,
        data_path: client.data_path,
        tasks: client.tasks,
        telemetry: settings.telemetry,
        audit: settings.audit.clone(),
        data_dir: client.state_dir.or_else(|| settings.data_dir.clone()).unwrap_or(defaults.data_dir),
        alloc_dir: client.alloc_dir,
        compatibility_mode: settings.compatibility_mode == Some(true),
        mode: client.mode.unwrap_or_default(),
        node_id: client.node_id.as_deref().map(str::parse).transpose().context("client.node_id")?,
        region: settings.region.clone().unwrap_or(defaults.region),
        datacenter: settings.datacenter.clone().unwrap_or(defaults.datacenter),
        join_secrets: join_secrets(settings)?,
        consul: consul_config(settings)?,
        log_sinks: telemetry::log_sinks(client.log_sinks),
        vault: vault(settings)?,
        cloud: client.cloud.as_deref().and_then(Cloud::parse),
        servers: join_addresses(&client.servers),
        token: token_file.map(|file| read_secret(&file, "token_file")).transpose()?,
        lifecycle: agent::LifecycleConfig {
            aws: settings.aws.clone().unwrap_or_default(),
            drain_on_shutdown: client.drain_on_shutdown,
            leave_on: settings.leave_on,
        },
        uplink: Some(uplink),
        follows_uplink: explicit_address.is_none(),
        topology: Topology { network: client.network.unwrap_or_default(), gateway: client.gateway.role() },
        http_bind,
        http_options: listeners::http_options(settings, http_bind.map_or(0, |address| address.port())),
        http_tls: settings.tls.as_ref().map(listeners::tls_files),
        http_per_client_max: listeners::per_client_max(settings),
        acl: acl_config(settings),
        consul_bind: listeners::consul_address(settings),
        consul_options: listeners::consul_options(settings),
        consul_https: listeners::consul_https(settings),
        dns: dns(settings),
        ingress: ingress(settings, &name, port_interfaces),
        name,
        raw_exec: settings.plugins.raw_exec.unwrap_or(defaults.raw_exec),
        allow_caps: settings.plugins.allow_caps.clone(),
        docker: engine(&settings.plugins.docker, defaults.docker),
        podman: engine(&settings.plugins.podman, defaults.podman),
        ..defaults
    })
}

fn dns(settings: &Settings) -> DnsServerConfig {
    let (bind, more_addresses) = listeners::dns_addresses(settings);
    let consul_servers = resolve_consul_dns(&settings.dns.consul);
    DnsServerConfig { options: settings.dns.clone(), bind, more_addresses, consul_servers }
}

fn resolve_advertise(peer: &HostPort) -> Result<IpAddr> {
    let addresses = resolve(peer, server::HTTP_PORT).context("advertise")?;
    addresses.first().map(SocketAddr::ip).context("advertise: the name has no address")
}

/// A Consul server that does not resolve is skipped, as it may have been shut down after a migration.
fn resolve_consul_dns(servers: &[HostPort]) -> Vec<SocketAddr> {
    const PORT: u16 = 8600;
    let found = servers.iter().flat_map(|server| {
        resolve(server, PORT).inspect_err(|error| tracing::warn!("dns.consul: {error:#}; skipping it"))
    });
    found.flatten().collect()
}

/// What Consul's API gets from the configuration: the node's names, and definitions of services and checks.
pub(super) fn consul_config(settings: &Settings) -> Result<agent::ConsulConfig> {
    let api = settings.consul_api.clone();
    let find_user = |name: &str| users::find(name).with_context(|| format!("script_check_user: unknown user `{name}`"));
    let run_as = api.script_check_user.as_deref().map(find_user).transpose()?;
    Ok(agent::ConsulConfig {
        datacenter: api.datacenter,
        node_id: api.node_id,
        node_meta: api.node_meta,
        nomad_server: None,
        services: api.services,
        checks: api.checks,
        script_checks: api.enable_local_script_checks.then_some(agent::ScriptChecks { run_as }),
        registration_token: api.registration_token.map(|token| token.reveal().to_owned()),
    })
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

fn engine(file: &ContainerEngine, defaults: agent::DockerOptions) -> agent::DockerOptions {
    agent::DockerOptions {
        socket: file.socket.clone().unwrap_or(defaults.socket),
        volumes: file.volumes.unwrap_or(false),
        allow_privileged: file.allow_privileged.unwrap_or(false),
        allow_devices: file.allow_devices.clone(),
        allow_capabilities: file.allow_caps.clone().unwrap_or(defaults.allow_capabilities),
        image_unused: file.image_gc_delay.unwrap_or(defaults.image_unused),
        is_image_unused_set: file.image_gc_delay.is_some(),
        images: defaults.images,
        allow_runtimes: file.allow_runtimes.clone(),
        extra_labels: file.extra_labels.clone(),
        pull_timeout: file.image_pull_timeout.unwrap_or(defaults.pull_timeout),
        pids_max: file.pids_limit,
        credentials: agent::RegistryCredentials { config: file.auth_config.clone(), helper: file.auth_helper.clone() },
    }
}

/// `None` if the settings disable the ingress. `interfaces` are those with kernel ports.
pub(crate) fn ingress(
    settings: &Settings,
    node_name: &str,
    mut interfaces: BTreeSet<String>,
) -> Option<IngressOptions> {
    let file = settings.ingress.clone();
    interfaces.extend(file.interfaces);
    let defaults = IngressOptions::default();
    let listen_address = |default: SocketAddr, address: Option<IpAddr>, port: Option<u16>| {
        SocketAddr::new(address.unwrap_or(default.ip()), port.unwrap_or(default.port()))
    };
    let Settings { addresses, ports, .. } = settings;
    let secure = SocketAddr::new(defaults.listen.ip(), INGRESS_TLS_PORT);
    let secure = listen_address(secure, addresses.ingress_tls, ports.ingress_tls);
    // Without certificates the port serves passthrough alone, so it is opened only if it is configured.
    let is_secure = file.certificates.is_some() || ports.ingress_tls.is_some() || addresses.ingress_tls.is_some();
    let is_secure = is_secure || file.client_certificates.is_some();
    let idle_seconds = file.upstream_idle_timeout.and_then(|time| u32::try_from(time.as_secs()).ok());
    let options = IngressOptions {
        secure: is_secure.then_some(Secure { listen: secure, certificates: file.certificates }),
        is_tls_port_optional: false,
        prefers_cluster_certificates: false,
        tcp_ports: file.tcp_ports.unwrap_or_default(),
        balancer_idle_timeout: file.slots.as_ref().map(|slots| slots.balancer_idle_timeout).unwrap_or_default(),
        slot_ports: file.slots.map(|slots| slots.ports).unwrap_or_default(),
        listen: listen_address(defaults.listen, addresses.ingress, ports.ingress),
        admin: listen_address(defaults.admin, addresses.ingress_admin, ports.ingress_admin),
        interfaces: Some(interfaces),
        matcher: file.matcher.as_deref().map_or(defaults.matcher, matcher),
        strategy: file.strategy.as_deref().map_or(defaults.strategy, strategy),
        request_id: file.request_id_header,
        names_proxies: file.trusted_proxies.is_some(),
        trusted: file.trusted_proxies.unwrap_or(defaults.trusted),
        derives_forwarded: file.forwarded_headers.as_deref() == Some("derive"),
        is_health_only: false,
        auth: file.auth.into_iter().map(auth_scheme).collect(),
        external_auth: file.external_auth.into_iter().map(external_auth).collect(),
        client_certificates: file.client_certificates.map(client_certificates),
        error_pages: file.error_pages,
        upstream: agent::UpstreamLimits {
            dial_timeout: file.dial_timeout.unwrap_or(defaults.upstream.dial_timeout),
            idle_connections_max: file.max_idle_upstream_connections.unwrap_or(defaults.upstream.idle_connections_max),
            idle_seconds_max: idle_seconds.unwrap_or(defaults.upstream.idle_seconds_max),
        },
        drain_timeout: file.drain_timeout,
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
        tracing: file.tracing.map(|tracing| telemetry::tracing(tracing, node_name)),
    };
    (file.enabled != Some(false)).then_some(options)
}

fn auth_scheme((name, scheme): (String, config::AuthScheme)) -> (String, AuthScheme) {
    let realm = scheme.realm.unwrap_or_else(|| name.clone());
    (name, AuthScheme { file: scheme.file, realm })
}

fn external_auth((name, scheme): (String, config::ExternalAuth)) -> (String, agent::ExternalAuth) {
    let config::ExternalAuth { endpoint, set_auth_headers, append_auth_headers, timeout } = scheme;
    (name, agent::ExternalAuth { endpoint, set_auth_headers, append_auth_headers, timeout })
}

fn client_certificates(file: config::ClientCertificates) -> agent::ClientCertificates {
    agent::ClientCertificates { authorities: file.ca_file, hosts: file.hosts, is_required: file.required }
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

/// The first of an interface's addresses, which come with their masks. A /32 is often a floating address, and a
/// link-local one is a fallback, so those come last.
fn preferred_address(addresses: impl Iterator<Item = (Ipv4Addr, Option<Ipv4Addr>)>) -> Option<Ipv4Addr> {
    let rank = |(address, mask): &(Ipv4Addr, Option<Ipv4Addr>)| (address.is_link_local(), *mask == Some(HOST_MASK));
    addresses.min_by_key(rank).map(|(address, _)| address)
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
