//! The top level of the configuration, and its small blocks.

use super::{acl, audit, aws, client, consul_api, drain, ingress, join, listeners, plugins, server, tls, vault};
use crate::blocks::bounded::duration_within;
use crate::{Advertise, Dns, HostLabel, Limits, LogFile, Settings, Telemetry};
use document::Reader;
use document::Section;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

pub(crate) fn settings(mut top: Section, reader: &mut Reader<'_>) -> Settings {
    let (addresses, ports, listeners) = listeners::listeners(&mut top, reader);
    let mut settings = Settings {
        compatibility_mode: reader.flag(&mut top, "compatibility_mode"),
        telemetry: telemetry(&mut top, reader),
        limits: limits(&mut top, reader),
        name: reader.text(&mut top, "name"),
        region: reader.text(&mut top, "region"),
        datacenter: reader.text(&mut top, "datacenter"),
        data_dir: reader.path(&mut top, "data_dir"),
        log_level: log_level(&mut top, reader),
        log_json: reader.flag(&mut top, "log_json"),
        log_file: log_file(&mut top, reader),
        pid_file: reader.path(&mut top, "pid_file"),
        bind: reader.address(&mut top, "bind_addr"),
        addresses,
        ports,
        listeners,
        join: join::join(&mut top, reader),
        advertise: advertise(&mut top, reader),
        dns: dns(&mut top, reader),
        ingress: ingress::ingress(&mut top, reader),
        client: client::client(&mut top, reader),
        server: server::server(&mut top, reader),
        autopilot: server::autopilot(&mut top, reader),
        plugins: plugins::plugins(&mut top, reader),
        acl: acl::acl(&mut top, reader),
        vault: vault::vault(&mut top, reader),
        tls: tls::tls(&mut top, reader),
        ..Settings::default()
    };
    // These are checked against the others.
    settings.aws = aws::aws(&mut top, reader, &settings);
    settings.audit = audit::audit(&mut top, reader, &settings);
    settings.leave_on = drain::leave_on(&mut top, reader, &settings);
    settings.consul_api = consul_api::consul_api(&mut top, reader, &settings);
    settings.acl.consul_datacenter.clone_from(&settings.consul_api.datacenter);
    reader.finish(top, &[]);
    settings
}

fn log_level(top: &mut Section, reader: &mut Reader<'_>) -> Option<String> {
    let levels = ["trace", "debug", "info", "warn", "error"];
    let hint = Some(format!("use one of {}", levels.join(", ")));
    let known = |text: &str| levels.contains(&&*text.to_ascii_lowercase()).then(|| text.to_ascii_lowercase());
    reader.parsed(top, "log_level", "a log level", hint, known)
}

fn log_file(top: &mut Section, reader: &mut Reader<'_>) -> Option<LogFile> {
    const DAY: Duration = Duration::from_secs(86_400);
    let rotate_bytes = reader.number(top, "log_rotate_bytes", 0, u64::MAX).filter(|bytes| *bytes > 0);
    let rotate_after = reader.duration(top, "log_rotate_duration").filter(|time| !time.is_zero()).unwrap_or(DAY);
    // Consul's -1 keeps no rotated file, and 0 keeps all.
    let rotated_max = match reader.number(top, "log_rotate_max_files", -1, i32::MAX) {
        None | Some(0) => None,
        Some(count) => Some(usize::try_from(count).unwrap_or(0)),
    };
    Some(LogFile { path: reader.path(top, "log_file")?, rotate_bytes, rotate_after, rotated_max })
}

fn advertise(top: &mut Section, reader: &mut Reader<'_>) -> Advertise {
    let Some(mut section) = reader.section(top, "advertise") else { return Advertise::default() };
    let advertise = Advertise {
        http: crate::address::host_port(reader, &mut section, "http"),
        rpc: crate::address::host_port(reader, &mut section, "rpc"),
    };
    reader.finish(section, &[]);
    advertise
}

fn dns(top: &mut Section, reader: &mut Reader<'_>) -> Dns {
    let Some(mut section) = reader.section(top, "dns") else { return Dns::default() };
    let default = Dns::default();
    let dns = Dns {
        domain: reader.text(&mut section, "domain").unwrap_or(default.domain),
        consul: crate::address::host_ports(reader, &mut section, "consul").unwrap_or_default(),
        recursors: nameservers(&mut section, reader, "recursors"),
        allow_recursion: reader.cidrs(&mut section, "allow_recursion").unwrap_or_default(),
        xdp_rate_limit: xdp_rate_limit(&mut section, reader, default.xdp_rate_limit),
        recursor_timeout: duration_within(reader, &mut section, "recursor_timeout", "10ms", "30s"),
        service_ttls: service_ttls(&mut section, reader),
        node_ttl: duration_within(reader, &mut section, "node_ttl", "0s", "24h").map_or(0, |ttl| ttl.as_secs() as u32),
    };
    if dns.recursors.is_empty() && !dns.allow_recursion.is_empty() {
        let hint = "the host's nameservers may forward to this agent, which would loop: set other `recursors`";
        reader.problem(section.at, "`allow_recursion` requires `recursors`", Some(hint.to_owned()));
    }
    reader.finish(section, &[]);
    dns
}

fn service_ttls(dns: &mut Section, reader: &mut Reader<'_>) -> BTreeMap<String, u32> {
    const TTL_MAX_SECONDS: u64 = 24 * 3600;
    let mut ttls = BTreeMap::new();
    for (service, text) in reader.text_map(dns, "service_ttl") {
        match usertext::scalar::duration(&text) {
            Ok(ttl) if ttl.as_secs() <= TTL_MAX_SECONDS => {
                _ = ttls.insert(service.to_lowercase(), ttl.as_secs() as u32)
            }
            _ => {
                let message = format!("invalid `service_ttl` `{text}` for `{service}`: expected a duration up to 24h");
                reader.problem(dns.at, message, None);
            }
        }
    }
    ttls
}

/// Reads `xdp` and `xdp_rate_limit`. `None` if the former is off.
fn xdp_rate_limit(dns: &mut Section, reader: &mut Reader<'_>, default: Option<u32>) -> Option<u32> {
    let is_enabled = reader.flag(dns, "xdp").unwrap_or(true);
    let limit = reader.number(dns, "xdp_rate_limit", 1, 10_000_000);
    if !is_enabled && limit.is_some() {
        let hint = "the resolver process has no rate limit: remove one of the two keys";
        reader.problem(dns.at, "`xdp_rate_limit` has no effect with `xdp = false`", Some(hint.to_owned()));
    }
    if is_enabled { limit.or(default) } else { None }
}

/// IP addresses with an optional port. Host names are not accepted, as resolving them needs a nameserver.
fn nameservers(section: &mut Section, reader: &mut Reader<'_>, key: &'static str) -> Vec<SocketAddr> {
    const PORT: u16 = 53;
    let mut servers = Vec::new();
    for (at, text) in reader.texts(section, key).unwrap_or_default() {
        match text.parse().ok().or_else(|| Some(SocketAddr::new(text.parse().ok()?, PORT))) {
            Some(server) => servers.push(server),
            None => reader.problem(at, format!("invalid value `{text}` for `{key}`: expected an IP address"), None),
        }
    }
    servers
}

/// In Nomad and Consul, zero means no limit. Here it selects the longest, so that stalled handshakes still end.
fn handshake_timeout(limits: &mut Section, reader: &mut Reader<'_>, key: &'static str) -> Option<Duration> {
    let timeout = duration_within(reader, limits, key, "0s", "1h")?;
    Some(if timeout.is_zero() { Duration::from_secs(3600) } else { timeout })
}

/// Nomad's `limits` block, plus keys of Consul's.
fn limits(top: &mut Section, reader: &mut Reader<'_>) -> Limits {
    let Some(mut section) = reader.section(top, "limits") else { return Limits::default() };
    let limits = Limits {
        http_max_conns_per_client: reader.number(&mut section, "http_max_conns_per_client", 0, u32::MAX),
        http_max_req_len: reader.number(&mut section, "http_max_req_len", 0, u32::MAX),
        https_handshake_timeout: handshake_timeout(&mut section, reader, "https_handshake_timeout"),
        rpc_handshake_timeout: handshake_timeout(&mut section, reader, "rpc_handshake_timeout"),
    };
    reader.finish(section, &[]);
    limits
}

/// Metrics can always be fetched, at `/v1/metrics?format=prometheus`.
fn telemetry(top: &mut Section, reader: &mut Reader<'_>) -> Telemetry {
    let Some(mut section) = reader.section(top, "telemetry") else { return Telemetry::default() };
    let mut is_set = |key: &'static str| reader.flag(&mut section, key) == Some(true);
    let telemetry = Telemetry {
        tasks: is_set("publish_allocation_metrics"),
        node: is_set("publish_node_metrics"),
        requires_token: is_set("require_token"),
        host: match (is_set("disable_hostname"), is_set("use_node_name")) {
            (true, _) => HostLabel::None,
            (false, true) => HostLabel::NodeName,
            (false, false) => HostLabel::Hostname,
        },
    };
    reader.finish(section, &[]);
    telemetry
}
