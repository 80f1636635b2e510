//! Makes the machine's own nameserver forward the cluster's domains to the agent, by one file that can be removed again.

use agent_core::config::AgentConfig;
use agent_daemons::resolver::{lookup, nameservers};
use drivers::ClusterDns;
use std::fs::{self, Permissions};
use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

const AGENT_UNIT: &str = "meshctl";
const AGENT_TIMEOUT: Duration = Duration::from_secs(15);
const RESOLVED_STUB: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 53);
/// Just below the addresses of the tasks' stubs.
const UNUSED_LOOPBACK: Ipv4Addr = Ipv4Addr::new(127, 127, 255, 254);
const HEADER: &str = "# Written by `meshctl host-dns enable`; `meshctl host-dns disable` removes it.\n";

/// A local nameserver that we can configure.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Nameserver {
    pub unit: &'static str,
    pub file: &'static str,
}

const RESOLVED: Nameserver = Nameserver { unit: "systemd-resolved", file: "/etc/systemd/resolved.conf.d/meshctl.conf" };
const DNSMASQ: Nameserver = Nameserver { unit: "dnsmasq", file: "/etc/dnsmasq.d/meshctl.conf" };

#[derive(Debug, thiserror::Error)]
pub enum HostDnsError {
    #[error("the agent's DNS port is switched off; set `ports.dns` in its configuration")]
    NoPort,
    #[error(
        "the agent does not answer DNS queries at {0}; start it and let it join, or name its configuration with -config"
    )]
    NoAgent(std::net::SocketAddr),
    #[error(
        "/etc/resolv.conf does not name a running systemd-resolved (127.0.0.53) or dnsmasq (127.0.0.1) first. Install one of \
         them and run this again, or have your nameserver forward the domains `{}` and `consul` to {}", .0.domain, .0.resolver
    )]
    Unsupported(ClusterDns),
    #[error(
        "systemd-resolved uses global nameservers, which would get mixed up with ours. Set them on the network interface \
         instead of in resolved.conf, and run this again"
    )]
    GlobalNameservers,
    #[error(
        "{0} does not pass on the agent's answers, so the change was undone; exempt the domains from its DNSSEC validation, and check that it reads {1}"
    )]
    NoEffect(&'static str, &'static str),
    #[error("{0} was not written by this command; move it away, and run this again")]
    ForeignFile(&'static str),
    #[error(
        "dnsmasq would not start again, because it binds all addresses of `lo`, and the agent has port 53 of one. Add \
         `except-interface=lo`, and a `listen-address` for 127.0.0.1 and each other address that it serves"
    )]
    SharedAddress,
    #[error("failed to change {0}; run this as root")]
    File(&'static str, #[source] io::Error),
    #[error("`{command}` failed: {reason}")]
    Command { command: String, reason: String },
}

/// Whether the machine's programs resolve the cluster's names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostDns {
    Works,
    NotEnabled,
    Broken,
}

/// Tells the supervisors of running tasks where the resolver listens now. Returns the settings for new tasks.
pub(crate) fn publish_to_tasks(config: &AgentConfig) -> Option<ClusterDns> {
    let cluster = config.dns.for_local_clients(&config.data_dir)?;
    if let Err(error) = fs::write(&cluster.address_file, cluster.resolver.to_string()) {
        tracing::warn!(%error, "failed to tell running tasks the address of the resolver");
    }
    Some(ClusterDns { is_port_taken: is_port_taken(), ..cluster })
}

/// Whether a program has port 53 of all addresses, as dnsmasq does by default.
pub fn is_port_taken() -> bool {
    UdpSocket::bind((UNUSED_LOOPBACK, 53)).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
}

/// `None` unless the agent itself answers.
pub fn check(config: &AgentConfig) -> Option<HostDns> {
    let cluster =
        config.dns.for_local_clients(&config.data_dir).filter(|cluster| knows_domain(cluster.resolver, cluster))?;
    Some(if is_forwarded(&cluster) {
        HostDns::Works
    } else if [RESOLVED, DNSMASQ].iter().any(|server| Path::new(server.file).exists()) {
        HostDns::Broken
    } else {
        HostDns::NotEnabled
    })
}

/// Returns the nameserver that was changed; `None` if the names resolve already.
pub fn enable(config: &AgentConfig) -> Result<Option<Nameserver>, HostDnsError> {
    let cluster = config.dns.for_local_clients(&config.data_dir).ok_or(HostDnsError::NoPort)?;
    let first = nameservers().first().map(|server| server.ip());
    let server = match first {
        Some(first) if first == RESOLVED_STUB && RESOLVED.is_active() => RESOLVED,
        Some(first) if first.is_loopback() && DNSMASQ.is_active() => DNSMASQ,
        _ if is_forwarded(&cluster) => return Ok(None),
        _ => return Err(HostDnsError::Unsupported(cluster)),
    };
    // A new node may have no names for minutes, or until its servers are up. The change then cannot be checked.
    let can_check = await_agent(&cluster);
    if !can_check && !is_running(AGENT_UNIT) {
        return Err(HostDnsError::NoAgent(cluster.resolver));
    }
    let before = fs::read_to_string(server.file).ok();
    if before.is_some() && !server.has_our_file() {
        return if is_forwarded(&cluster) { Ok(None) } else { Err(HostDnsError::ForeignFile(server.file)) };
    }

    // A Consul that the machine uses keeps its domain.
    let takes_consul = before.as_ref().map_or_else(|| !resolves_consul(), |text| text.contains("consul"))
        && !(server == DNSMASQ && has_consul_rule());
    let mut domains = vec![cluster.domain.as_str()];
    domains.extend(takes_consul.then_some("consul"));
    let text = if server == RESOLVED { resolved_text(&cluster, &domains)? } else { dnsmasq_text(&cluster, &domains) };
    if before.as_ref() == Some(&text) && is_forwarded(&cluster) {
        return Ok(None);
    }

    // The machine must not be left with a nameserver that does not start.
    server.check_configuration()?;
    server.write(Some(&text))?;
    let error = match server.restart() {
        Ok(()) if !can_check || is_forwarded(&cluster) => return Ok(Some(server)),
        Ok(()) => HostDnsError::NoEffect(server.unit, server.file),
        Err(error) => error,
    };
    server.write(before.as_deref())?;
    server.restart()?;
    Err(error)
}

/// Returns the nameservers that were changed.
pub fn disable() -> Result<Vec<Nameserver>, HostDnsError> {
    let mut changed = Vec::new();
    for server in [RESOLVED, DNSMASQ].into_iter().filter(|server| server.has_our_file()) {
        server.write(None)?;
        if server.is_active() {
            server.check_configuration()?;
            server.restart()?;
        }
        changed.push(server);
    }
    Ok(changed)
}

/// Returns whether it has begun to answer in time.
fn await_agent(cluster: &ClusterDns) -> bool {
    let began = Instant::now();
    while !knows_domain(cluster.resolver, cluster) {
        if began.elapsed() > AGENT_TIMEOUT {
            return false;
        }
        std::thread::sleep(AGENT_TIMEOUT / 60);
    }
    true
}

fn is_running(unit: &str) -> bool {
    let state = run(&["systemctl", "show", "--property", "SubState", "--value", unit]);
    state.is_ok_and(|state| matches!(state.trim(), "start" | "running"))
}

fn resolved_text(cluster: &ClusterDns, domains: &[&str]) -> Result<String, HostDnsError> {
    if !Path::new(RESOLVED.file).exists() && uses_global_nameservers(&run(&["resolvectl", "dns"])?) {
        return Err(HostDnsError::GlobalNameservers);
    }
    Ok(format!("{HEADER}[Resolve]\nDNS={}\nDomains=~{}\n", cluster.resolver, domains.join(" ~")))
}

/// Reads the output of `resolvectl dns`. Without any nameserver it uses `FallbackDNS`, which ours would switch off.
fn uses_global_nameservers(listing: &str) -> bool {
    let mut with_servers = listing.lines().filter(|line| !line.trim_end().ends_with(':'));
    with_servers.next().is_none_or(|first| first.starts_with("Global"))
}

fn dnsmasq_text(cluster: &ClusterDns, domains: &[&str]) -> String {
    let domains = domains.join("/");
    let server = format!("{}#{}", cluster.resolver.ip(), cluster.resolver.port());
    format!("{HEADER}server=/{domains}/{server}\nrebind-domain-ok=/{domains}/\n")
}

fn resolves_consul() -> bool {
    nameservers()
        .first()
        .is_some_and(|server| lookup(*server, "consul.service.consul").is_ok_and(|found| !found.is_empty()))
}

/// With two rules for one domain, dnsmasq would ask either server.
fn has_consul_rule() -> bool {
    dnsmasq_settings().lines().any(|line| line.starts_with("server") && line.contains("consul/"))
}

/// The lines of the operator's own files, without spaces.
fn dnsmasq_settings() -> String {
    let others = fs::read_dir("/etc/dnsmasq.d").into_iter().flatten().flatten().map(|entry| entry.path());
    let files = others.filter(|path| path != Path::new(DNSMASQ.file)).chain(["/etc/dnsmasq.conf".into()]);
    files.filter_map(|path| fs::read_to_string(path).ok()).map(|text| text.replace([' ', '\t'], "") + "\n").collect()
}

/// Whether it binds each address of `lo`. The node's overlay address is one, and the resolver has its port 53.
fn binds_overlay_address(settings: &str) -> bool {
    let has = |start: &str| settings.lines().any(|line| line.starts_with(start));
    let is_limited = has("except-interface=lo") || (has("listen-address=") && !has("interface="));
    // Fedora's default. It means `interface=lo` with `bind-interfaces`, unless something else says where to listen.
    let is_told_where = ["interface=", "except-interface=", "listen-address=", "auth-server="].into_iter().any(has);
    let is_host_only = has("local-service=host") && !is_told_where;
    (has("bind-interfaces") || has("bind-dynamic") || is_host_only) && !is_limited
}

/// Only a nameserver on this machine can reach the agent's port.
fn is_forwarded(cluster: &ClusterDns) -> bool {
    nameservers().first().is_some_and(|server| server.ip().is_loopback() && knows_domain(*server, cluster))
}

fn knows_domain(server: std::net::SocketAddr, cluster: &ClusterDns) -> bool {
    lookup(server, &format!("ns.{}", cluster.domain)).is_ok_and(|addresses| !addresses.is_empty())
}

impl Nameserver {
    pub fn forwards_consul(self) -> bool {
        fs::read_to_string(self.file).is_ok_and(|text| text.contains("consul"))
    }

    fn has_our_file(self) -> bool {
        fs::read_to_string(self.file).is_ok_and(|text| text.starts_with(HEADER))
    }

    /// A mistake that somebody has made since its last start would keep it from starting again.
    fn check_configuration(self) -> Result<(), HostDnsError> {
        if self == DNSMASQ && binds_overlay_address(&dnsmasq_settings()) {
            return Err(HostDnsError::SharedAddress);
        }
        if self == DNSMASQ && Path::new("/etc/dnsmasq.d").is_dir() {
            run(&["dnsmasq", "--test", "--conf-dir=/etc/dnsmasq.d,.dpkg-dist,.dpkg-old,.dpkg-new,.rpmnew,.rpmsave"])?;
        }
        Ok(())
    }

    fn is_active(self) -> bool {
        run(&["systemctl", "is-active", self.unit]).is_ok()
    }

    /// `None` removes the file.
    fn write(self, text: Option<&str>) -> Result<(), HostDnsError> {
        let written = match text {
            Some(text) => write_readable(Path::new(self.file), text),
            None => fs::remove_file(self.file),
        };
        written.map_err(|error| HostDnsError::File(self.file, error))
    }

    fn restart(self) -> Result<(), HostDnsError> {
        run(&["systemctl", "restart", self.unit]).map(drop)
    }
}

/// systemd-resolved does not run as root, and the umask may be strict.
fn write_readable(path: &Path, text: &str) -> io::Result<()> {
    if let Some(directory) = path.parent().filter(|directory| !directory.exists()) {
        fs::create_dir_all(directory)?;
        fs::set_permissions(directory, Permissions::from_mode(0o755))?;
    }
    fs::write(path, text)?;
    fs::set_permissions(path, Permissions::from_mode(0o644))
}

fn run(words: &[&str]) -> Result<String, HostDnsError> {
    let reason = match Command::new(words[0]).args(&words[1..]).output() {
        Ok(output) if output.status.success() => return Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => error.to_string(),
    };
    Err(HostDnsError::Command { command: words.join(" "), reason })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dnsmasq_that_names_interfaces_also_binds_those_of_loopback() {
        for (settings, expected) in [
            ("#bind-interfaces\ninterface=eth0", false),
            ("bind-dynamic", true),
            ("local-service=host", true),
            ("local-service=host\ninterface=eth0", false),
            ("local-service", false),
            ("bind-interfaces\nlisten-address=127.0.0.1", false),
            ("bind-interfaces\nlisten-address=127.0.0.1\ninterface=eth0", true),
        ] {
            assert_eq!(binds_overlay_address(settings), expected, "{settings}");
        }
    }

    #[test]
    fn only_the_nameservers_of_interfaces_stay_apart_from_ours() {
        assert!(!uses_global_nameservers("Global:\nLink 2 (eth0): 10.0.0.2\nLink 3 (docker0):\n"));
        assert!(uses_global_nameservers("Global: 10.0.0.3\nLink 2 (eth0): 10.0.0.2\n"));
        assert!(uses_global_nameservers("Global:\nLink 2 (eth0):\n"));
    }
}
