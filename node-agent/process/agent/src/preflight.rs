//! Checks that run before anything on the machine changes. Every error names the configuration key and
//! the remedy.

use agent_core::config::{AgentConfig, UplinkModeSetting};
use agent_core::datapath::NAT_ADVICE;
use agent_core::node::data_dir::{DataDir, DataDirError};
use bpf_loader::netdev::nic::{self, LinkType};
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};

pub use bpf_loader::PreflightError as DataPathError;
pub use cgroups::unusable_reason as missing_for_limits;
pub use drivers::missing_for_exec;

#[derive(Debug, thiserror::Error)]
pub enum PreflightError {
    #[error("permission denied: the agent must run as root (it needs CAP_BPF, CAP_NET_ADMIN and cgroups)")]
    NotRoot,
    #[error(
        "name: invalid node name `{0}`: expected a DNS label of 1 to 63 letters, digits, `-` or `_`; set one with --name"
    )]
    Name(String),
    #[error("{key}: {exposed}")]
    Exposed { key: &'static str, exposed: http_util::InsecureListenerError },
    #[error("tls: {0}")]
    Tls(pki::CertificateError),
    #[error(
        "dns.{key}: {server} is this agent's own DNS address; choose another server, or change one of the two ports"
    )]
    OwnDns { key: &'static str, server: SocketAddr },
    #[error("ingress: port {0} is configured twice; HTTP, HTTPS and the admin listener need different ports")]
    IngressPorts(u16),
    #[error(
        "{key}: failed to bind {address}; stop the program that uses it, or choose another port with `-{}` or `ports` in the \
         configuration",
        key.trim_end_matches("_bind")
    )]
    PortInUse { key: &'static str, address: SocketAddr, source: io::Error },
    #[error(
        "address: {address} is not an address of this machine; use one that other nodes reach directly. \
         If a router translates it: {NAT_ADVICE}"
    )]
    ForeignAddress { address: std::net::IpAddr, source: io::Error },
    #[error("address: {0} is an IPv6 address, which is not supported yet; use an IPv4 address")]
    NotIpv4(std::net::IpAddr),
    #[error(
        "client.wireguard: `client.plain_routes` would send packets between nodes unencrypted; turn one of them off"
    )]
    WireguardWithPlainRoutes,
    #[error("client.gateway: a gateway needs the data path; run the agent as root, in mode `full`")]
    GatewayWithoutDataPath,
    #[error("{key}: interface `{name}` not found; list the interfaces with `ip link`")]
    NoInterface { key: &'static str, name: String },
    #[error(
        "{key}: `{name}` is not an Ethernet interface, a tun device or a WireGuard device; choose the interface through \
         which other nodes and clients connect"
    )]
    UnsupportedInterface { key: &'static str, name: String },
    #[error("client.uplink_mode: the layer-3 device `{0}` cannot run native XDP; remove the setting")]
    NativeAtLayer3(String),
    #[error(
        "client.kernel_port_interfaces: `{0}` is the uplink, where kernel ports are always open; list only the others"
    )]
    UplinkAmongFurther(String),
    #[error(
        "address: {address} is not an address of the uplink `{uplink}`; list its addresses with `ip addr` and set one with --advertise"
    )]
    NotOnUplink { address: std::net::IpAddr, uplink: String },
    #[error("no cgroup2 hierarchy is mounted; mount one with `mount -t cgroup2 cgroup2 /sys/fs/cgroup`")]
    NoCgroup2,
    #[error(transparent)]
    Datapath(#[from] bpf_loader::PreflightError),
    #[error("pin_root: {0} is not on a bpffs; mount one: mount -t bpf bpf /sys/fs/bpf")]
    NoBpffs(PathBuf),
    #[error(
        "token: this node has no certificate yet; create a token on a server with `meshctl token create --role agent`, and \
         write it to the file that `token_file` names"
    )]
    NoToken,
    #[error("servers: expected at least one server's RPC address, such as 10.0.0.1:4647")]
    NoServers,
    #[error("supervisor: {0} is not a file; expected the path of the meshctl binary")]
    NoSupervisor(PathBuf),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
}

/// Performs all checks; read-only.
pub fn check(config: &AgentConfig) -> Result<(), PreflightError> {
    check_values(config)?;
    check_identity(config)?;
    check_machine(config)?;
    let data_dir = DataDir::inspect(&config.data_dir)?;
    // In compatibility mode, the agent waits in the background and says why it cannot join.
    let may_join = config.token.is_some() || !config.join_secrets.is_empty() || config.compatibility_mode;
    if !may_join && !data_dir.has_certificate() {
        return Err(PreflightError::NoToken);
    }
    Ok(())
}

/// The values that are usually among the agent's flags, which `meshctl doctor` does not see.
fn check_identity(config: &AgentConfig) -> Result<(), PreflightError> {
    // Nomad and Consul name a node after its host by default, with the domain.
    let is_host_name = || config.compatibility_mode && config.name.len() <= 253 && config.name.split('.').all(is_label);
    if !is_label(&config.name) && !is_host_name() {
        return Err(PreflightError::Name(config.name.clone()));
    }
    if config.servers.is_empty() && !config.compatibility_mode {
        return Err(PreflightError::NoServers);
    }
    Ok(())
}

fn check_values(config: &AgentConfig) -> Result<(), PreflightError> {
    let exposed = |key| move |exposed| PreflightError::Exposed { key, exposed };
    let needs_tokens = config.acl.protects_nomad_api();
    config
        .http_options
        .check(config.http_bind, config.http_tls.as_ref(), needs_tokens)
        .map_err(exposed("http_bind"))?;
    let needs_tokens = config.acl.protects_consul_api();
    config
        .consul_options
        .check(config.consul_bind, config.consul_tls(), needs_tokens)
        .map_err(exposed("consul_bind"))?;
    if let Some((address, tls)) = &config.consul_https {
        config.consul_options.check(Some(*address), Some(tls), needs_tokens).map_err(exposed("consul_https"))?;
    }
    check_ingress(config.ingress.as_ref())?;
    for (key, servers) in [("consul", &config.dns.consul_servers), ("recursors", &config.dns.options.recursors)] {
        if let Some(server) = servers.iter().copied().find(|server| is_own_dns(config, *server)) {
            return Err(PreflightError::OwnDns { key, server });
        }
    }
    if config.address.is_ipv6() && config.mode.has_data_path() {
        return Err(PreflightError::NotIpv4(config.address));
    }
    if config.data_path.wireguard && config.data_path.plain_routes {
        return Err(PreflightError::WireguardWithPlainRoutes);
    }
    if config.topology.gateway.is_some() && !config.mode.has_data_path() {
        return Err(PreflightError::GatewayWithoutDataPath);
    }
    Ok(())
}

/// Whether this agent would forward queries to itself.
fn is_own_dns(config: &AgentConfig, server: SocketAddr) -> bool {
    let ip = server.ip();
    config.dns.addresses().any(|own| {
        let is_here = ip == own.ip() || own.ip().is_unspecified() && (ip.is_loopback() || ip == config.address);
        is_here && server.port() == own.port()
    })
}

fn check_machine(config: &AgentConfig) -> Result<(), PreflightError> {
    if config.mode.has_data_path() {
        check_data_path_support(config)?;
    }
    if config.mode.runs_tasks() && !config.supervisor.is_file() {
        return Err(PreflightError::NoSupervisor(config.supervisor.clone()));
    }
    check_certificates(config)?;
    check_addresses(config)
}

pub fn check_ingress(ingress: Option<&ingress::Options>) -> Result<(), PreflightError> {
    let mut ports: Vec<u16> = ingress.iter().flat_map(|own| own.addresses()).map(|own| own.port()).collect();
    ports.sort_unstable();
    let repeated = ports.windows(2).find(|pair| pair[0] == pair[1]);
    repeated.map_or(Ok(()), |pair| Err(PreflightError::IngressPorts(pair[0])))
}

fn check_certificates(config: &AgentConfig) -> Result<(), PreflightError> {
    for files in config.http_tls.iter().chain(config.consul_https.iter().map(|(_, files)| files)) {
        files.read().map_err(PreflightError::Tls)?;
    }
    Ok(())
}

/// Whether this process, on this machine, can attach the data path.
pub fn check_data_path_support(config: &AgentConfig) -> Result<(), PreflightError> {
    check_privileges()?;
    if config.address.is_ipv6() {
        return Err(PreflightError::NotIpv4(config.address));
    }
    check_bpffs(&config.data_path.pin_root)?;
    check_interfaces(config)?;
    check_datapath(config)
}

/// Whether this process may load eBPF programs.
pub fn check_privileges() -> Result<(), PreflightError> {
    if !nix::unistd::geteuid().is_root() {
        return Err(PreflightError::NotRoot);
    }
    Ok(bpf_loader::check_permission()?)
}

/// The checks of [`check`] that `meshctl doctor` has no finding of its own for. They hold beside a running agent too.
pub(crate) fn check_configuration(config: &AgentConfig) -> Result<(), PreflightError> {
    check_values(config)?;
    check_certificates(config)
}

/// Whether the data path can use the configured interfaces and address.
pub(crate) fn check_interfaces(config: &AgentConfig) -> Result<(), PreflightError> {
    let Some(uplink) = &config.uplink else { return Ok(()) };
    if link_type("uplink", uplink)? == LinkType::Layer3 && config.data_path.uplink_mode == UplinkModeSetting::Native {
        return Err(PreflightError::NativeAtLayer3(uplink.clone()));
    }
    for name in &config.data_path.kernel_port_interfaces {
        if name == uplink {
            return Err(PreflightError::UplinkAmongFurther(name.clone()));
        }
        // A VPN's interface may come after the agent.
        if nix::net::if_::if_nametoindex(name.as_str()).is_ok() {
            link_type("client.kernel_port_interfaces", name)?;
        }
    }

    let address = config.address;
    check_is_local(address)?;
    let of_uplink = nix::ifaddrs::getifaddrs().into_iter().flatten().filter(|entry| entry.interface_name == *uplink);
    if !of_uplink.filter_map(|entry| Some(entry.address?.as_sockaddr_in()?.ip())).any(|found| found == address) {
        return Err(PreflightError::NotOnUplink { address, uplink: uplink.clone() });
    }
    Ok(())
}

fn link_type(key: &'static str, name: &str) -> Result<LinkType, PreflightError> {
    match nic::link_type(name) {
        Ok(LinkType::Unsupported) => Err(PreflightError::UnsupportedInterface { key, name: name.to_owned() }),
        Ok(link_type) => Ok(link_type),
        Err(_) => Err(PreflightError::NoInterface { key, name: name.to_owned() }),
    }
}

fn check_is_local(address: IpAddr) -> Result<(), PreflightError> {
    UdpSocket::bind((address, 0)).map(drop).map_err(|source| PreflightError::ForeignAddress { address, source })
}

/// Checks the requirements of the data path. They are checked again when it is attached, once the node
/// has an id.
fn check_datapath(config: &AgentConfig) -> Result<(), PreflightError> {
    let node_id = "unknown".to_owned();
    let pin_root = config.data_path.pin_root.clone();
    let uplink = config.uplink.clone();
    let cgroup_root = agent_net::cgroup2_root().ok_or(PreflightError::NoCgroup2)?;
    Ok(bpf_loader::Datapath::preflight(&bpf_loader::Config {
        pin_root,
        node_id,
        uplink,
        interfaces: bpf_loader::Interfaces::default(),
        cgroup_root,
        sizes: bpf_loader::Sizes::default(),
        snat_port_min: config.data_path.snat_port_min,
        counting: bpf_loader::Counting::Packets,
        wireguard: None,
        dns: None,
        features: bpf_loader::Features::default(),
    })?)
}

fn check_bpffs(pin_root: &Path) -> Result<(), PreflightError> {
    if is_on_bpffs(pin_root) { Ok(()) } else { Err(PreflightError::NoBpffs(pin_root.to_owned())) }
}

pub(crate) fn is_on_bpffs(pin_root: &Path) -> bool {
    let existing = pin_root.ancestors().find(|path| path.is_dir());
    existing
        .and_then(|path| nix::sys::statfs::statfs(path).ok())
        .is_some_and(|fs| fs.filesystem_type() == nix::sys::statfs::BPF_FS_MAGIC)
}

fn check_addresses(config: &AgentConfig) -> Result<(), PreflightError> {
    let address = config.address;
    // Without tunnels, the address may be one that a NAT translates.
    if config.mode.has_data_path() {
        check_is_local(address)?;
    }
    let in_use = |key, address| move |source| PreflightError::PortInUse { key, address, source };
    if let Some(http_bind) = config.http_bind {
        TcpListener::bind(http_bind).map_err(in_use("http_bind", http_bind))?;
    }
    if daemon::is_running(&agent_daemons::resolver::directory(&config.data_dir)) {
        // A resolver started by an earlier agent is already listening there.
        return Ok(());
    }
    if let Some(dns_bind) = config.dns.bind {
        UdpSocket::bind(dns_bind).map_err(in_use("dns_bind", dns_bind))?;
        TcpListener::bind(dns_bind).map_err(in_use("dns_bind", dns_bind))?;
    }
    Ok(())
}

/// Whether a node can have this name: it has to be a single label in DNS.
pub fn is_label(name: &str) -> bool {
    (1..=63).contains(&name.len()) && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    fn config(data_dir: &Path) -> AgentConfig {
        let mut config = AgentConfig::for_address(Ipv4Addr::LOCALHOST.into());
        config.name = "n1".to_owned();
        config.data_dir = data_dir.join("data");
        config.servers = vec!["127.0.0.1:4647".to_owned()];
        config.token = Some("mesh1.x".to_owned());
        config.http_bind = Some(([127, 0, 0, 1], 0).into());
        config.dns.bind = Some(([127, 0, 0, 1], 0).into());
        config
    }

    fn error_for(change: impl FnOnce(&mut AgentConfig)) -> String {
        let dir = tempfile::tempdir().unwrap();
        let mut config = config(dir.path());
        change(&mut config);
        let error = check(&config).unwrap_err().to_string();
        assert!(!config.data_dir.exists(), "preflight must not create anything");
        error
    }

    #[test]
    fn reduced_modes_need_no_bpf_and_compatibility_mode_no_servers() {
        let dir = tempfile::tempdir().unwrap();
        let mut base = AgentConfig { address: [192, 0, 2, 1].into(), ..config(dir.path()) };
        base.data_path.pin_root = "/tmp/pins".into();
        for mode in [crate::AgentMode::NoDataPath, crate::AgentMode::NoTasks] {
            let alone = AgentConfig { mode, token: None, servers: Vec::new(), ..base.clone() };
            assert!(matches!(check(&alone), Err(PreflightError::NoServers)));
            check(&AgentConfig { compatibility_mode: true, ..alone }).unwrap();
        }
    }

    #[test]
    #[ignore = "needs ebpf"]
    fn every_error_names_its_key() {
        let in_use = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = in_use.local_addr().unwrap();
        let message = error_for(|config| config.http_bind = Some(address));
        assert!(message.starts_with("http_bind: ") && message.contains("`-http` or `ports`"), "{message}");
        assert!(error_for(|config| config.http_bind = Some(([0, 0, 0, 0], 4646).into())).contains("require TLS"));
        assert!(error_for(|config| config.dns.bind = Some(address)).starts_with("dns_bind: "), "in use for TCP only");
        assert!(
            error_for(|config| config.dns.consul_servers = config.dns.addresses().collect())
                .starts_with("dns.consul: ")
        );
        assert!(
            error_for(|config| config.dns.options.recursors = config.dns.addresses().collect())
                .starts_with("dns.recursors: ")
        );
        assert!(error_for(|config| config.uplink = Some("nosuch0".to_owned())).contains("`nosuch0`"));
        assert!(error_for(|config| config.uplink = Some("lo".to_owned())).contains("not an Ethernet interface"));
        assert!(error_for(|config| config.address = [192, 0, 2, 1].into()).starts_with("address: "));
        assert!(error_for(|config| config.data_path.pin_root = "/tmp/pins".into()).starts_with("pin_root: "));
        let ingress = ingress::Options { admin: ([127, 0, 0, 1], 9999).into(), ..ingress::Options::default() };
        assert!(error_for(|config| config.ingress = Some(ingress)).starts_with("ingress: port 9999"));
        assert!(error_for(|config| config.token = None).starts_with("token: "));
        assert!(error_for(|config| config.servers.clear()).starts_with("servers: "));
        assert!(error_for(|config| config.name = "no spaces".to_owned()).starts_with("name: "));
    }
}
