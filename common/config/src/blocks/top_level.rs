//! The top level of the configuration, and its small blocks.

use super::{aws, client, drain, ingress, server, tls, vault};
use crate::reader::{Reader, UnsupportedKeys};
use crate::section::Section;
use crate::{Addresses, Advertise, Dns, Limits, Ports, Settings, Telemetry};
use std::net::SocketAddr;

const UNSUPPORTED: UnsupportedKeys = &[
    ("audit", "remove it"),
    ("consul", "the catalog is built in: remove it"),
    ("enable_debug", "remove it"),
    ("enable_syslog", "logs go to standard error, which journald collects"),
    ("http_api_response_headers", "remove it"),
    ("log_file", "logs go to standard error, which journald collects"),
    ("log_rotate_bytes", "remove it"),
    ("log_rotate_duration", "remove it"),
    ("log_rotate_max_files", "remove it"),
    ("plugin_dir", "the drivers are built in: remove it"),
    ("reporting", "remove it"),
    ("sentinel", "remove it"),
    ("syslog_facility", "remove it"),
    ("ui", "remove it"),
];

pub(crate) fn settings(mut top: Section, reader: &mut Reader<'_>) -> Settings {
    let mut settings = Settings {
        telemetry: telemetry(&mut top, reader),
        limits: limits(&mut top, reader),
        name: reader.text(&mut top, "name"),
        region: reader.text(&mut top, "region"),
        datacenter: reader.text(&mut top, "datacenter"),
        data_dir: reader.path(&mut top, "data_dir"),
        log_level: log_level(&mut top, reader),
        log_json: reader.flag(&mut top, "log_json"),
        bind: reader.address(&mut top, "bind_addr"),
        addresses: addresses(&mut top, reader),
        ports: ports(&mut top, reader),
        advertise: advertise(&mut top, reader),
        dns: dns(&mut top, reader),
        ingress: ingress::ingress(&mut top, reader),
        client: client::client(&mut top, reader),
        server: server::server(&mut top, reader),
        autopilot: server::autopilot(&mut top, reader),
        plugins: client::plugins(&mut top, reader),
        acl: acl(&mut top, reader),
        vault: vault::vault(&mut top, reader),
        tls: tls::tls(&mut top, reader),
        ..Settings::default()
    };
    // These are checked against the others.
    settings.aws = aws::aws(&mut top, reader, &settings);
    settings.leave_on = drain::leave_on(&mut top, reader, &settings);
    // Accepted without effect: there are no update checks that could be disabled.
    for key in ["disable_update_check", "disable_anonymous_signature"] {
        let _ = reader.flag(&mut top, key);
    }
    reader.finish(top, UNSUPPORTED);
    settings
}

fn acl(top: &mut Section, reader: &mut Reader<'_>) -> Option<bool> {
    let mut section = reader.section(top, "acl")?;
    let enabled = reader.flag(&mut section, "enabled");
    reader.finish(
        section,
        &[
            ("policy_ttl", "policies are not cached: remove it"),
            ("replication_token", "remove it"),
            ("role_ttl", "roles are not cached: remove it"),
            ("token_max_expiration_ttl", "remove it"),
            ("token_min_expiration_ttl", "remove it"),
            ("token_ttl", "remove it"),
        ],
    );
    enabled
}

fn log_level(top: &mut Section, reader: &mut Reader<'_>) -> Option<String> {
    let levels = ["trace", "debug", "info", "warn", "error"];
    let hint = Some(format!("use one of {}", levels.join(", ")));
    let known = |text: &str| levels.contains(&&*text.to_ascii_lowercase()).then(|| text.to_ascii_lowercase());
    reader.parsed(top, "log_level", "a log level", hint, known)
}

/// Servers and agents use no gossip protocol.
const GOSSIP: UnsupportedKeys = &[("serf", "there is no gossip; servers use the RPC port: remove it")];

fn addresses(top: &mut Section, reader: &mut Reader<'_>) -> Addresses {
    let Some(mut section) = reader.section(top, "addresses") else { return Addresses::default() };
    let addresses = Addresses {
        http: reader.address(&mut section, "http"),
        rpc: reader.address(&mut section, "rpc"),
        dns: reader.address(&mut section, "dns"),
        consul: reader.address(&mut section, "consul"),
        ingress: reader.address(&mut section, "ingress"),
        ingress_tls: reader.address(&mut section, "ingress_tls"),
        ingress_admin: reader.address(&mut section, "ingress_admin"),
    };
    reader.finish(section, GOSSIP);
    addresses
}

fn ports(top: &mut Section, reader: &mut Reader<'_>) -> Ports {
    let Some(mut section) = reader.section(top, "ports") else { return Ports::default() };
    let ports = Ports {
        http: reader.number(&mut section, "http", 1, u16::MAX),
        rpc: reader.number(&mut section, "rpc", 1, u16::MAX),
        dns: reader.number(&mut section, "dns", 1, u16::MAX),
        consul: reader.number(&mut section, "consul", 1, u16::MAX),
        ingress: reader.number(&mut section, "ingress", 1, u16::MAX),
        ingress_tls: reader.number(&mut section, "ingress_tls", 1, u16::MAX),
        ingress_admin: reader.number(&mut section, "ingress_admin", 1, u16::MAX),
    };
    reader.finish(section, GOSSIP);
    ports
}

fn advertise(top: &mut Section, reader: &mut Reader<'_>) -> Advertise {
    let Some(mut section) = reader.section(top, "advertise") else { return Advertise::default() };
    let advertise =
        Advertise { http: reader.host_port(&mut section, "http"), rpc: reader.host_port(&mut section, "rpc") };
    reader.finish(section, GOSSIP);
    advertise
}

fn dns(top: &mut Section, reader: &mut Reader<'_>) -> Dns {
    let Some(mut section) = reader.section(top, "dns") else { return Dns::default() };
    let dns = Dns {
        domain: reader.text(&mut section, "domain"),
        consul: reader.host_ports(&mut section, "consul").unwrap_or_default(),
        recursors: nameservers(&mut section, reader, "recursors"),
        allow_recursion: reader.cidrs(&mut section, "allow_recursion").unwrap_or_default(),
        xdp: reader.flag(&mut section, "xdp"),
        xdp_rate_limit: reader.number(&mut section, "xdp_rate_limit", 1, 10_000_000),
    };
    if dns.xdp == Some(false) && dns.xdp_rate_limit.is_some() {
        let hint = "the resolver process has no rate limit: remove one of the two keys";
        reader.problem(section.at, "`xdp_rate_limit` has no effect with `xdp = false`", Some(hint.to_owned()));
    }
    if dns.recursors.is_empty() && !dns.allow_recursion.is_empty() {
        let hint = "the host's nameservers may forward to this agent, which would loop: set other `recursors`";
        reader.problem(section.at, "`allow_recursion` requires `recursors`", Some(hint.to_owned()));
    }
    reader.finish(section, &[]);
    dns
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

/// Nomad's `limits` block, plus keys of Consul's.
fn limits(top: &mut Section, reader: &mut Reader<'_>) -> Limits {
    let Some(mut section) = reader.section(top, "limits") else { return Limits::default() };
    let limits = Limits {
        http_max_conns_per_client: reader.number(&mut section, "http_max_conns_per_client", 0, u32::MAX),
        http_max_req_len: reader.number(&mut section, "http_max_req_len", 0, u32::MAX),
    };
    reader.finish(
        section,
        &[
            ("https_handshake_timeout", "the timeout is fixed at 10s: remove it"),
            ("kv_max_value_size", "the limit is fixed at 512 KiB: remove it"),
            ("request_limits", "remove it"),
            ("rpc_client_timeout", "remove it"),
            ("rpc_handshake_timeout", "the timeout is fixed at 5s: remove it"),
            ("rpc_max_burst", "remove it"),
            ("rpc_max_conns_per_client", "remove it"),
            ("rpc_rate", "remove it"),
            ("txn_max_req_len", "`http_max_req_len` also limits transactions"),
        ],
    );
    limits
}

/// Metrics can always be fetched, at `/v1/metrics?format=prometheus`.
fn telemetry(top: &mut Section, reader: &mut Reader<'_>) -> Telemetry {
    let Some(mut section) = reader.section(top, "telemetry") else { return Telemetry::default() };
    let at = section.at;
    if reader.flag(&mut section, "prometheus_metrics") == Some(false) {
        reader.problem(at, "`prometheus_metrics` cannot be disabled yet", Some("remove it".to_owned()));
    }
    // Accepted without effect: metrics are always current when they are fetched.
    let _ = reader.duration(&mut section, "collection_interval");
    let mut is_set = |key: &'static str| reader.flag(&mut section, key) == Some(true);
    let telemetry = Telemetry {
        allocation_metrics: is_set("publish_allocation_metrics"),
        node_metrics: is_set("publish_node_metrics"),
        disable_hostname: is_set("disable_hostname"),
        use_node_name: is_set("use_node_name"),
    };
    reader.finish(
        section,
        &[
            ("circonus_api_token", "scrape /v1/metrics with Prometheus instead"),
            ("datadog_address", "scrape /v1/metrics with Prometheus instead"),
            ("statsd_address", "scrape /v1/metrics with Prometheus instead"),
            ("statsite_address", "scrape /v1/metrics with Prometheus instead"),
        ],
    );
    telemetry
}
