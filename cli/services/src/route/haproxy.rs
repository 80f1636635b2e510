//! `meshctl route haproxy`: the backends and rules with which HAProxy follows the route tags.

use super::cluster;
use anyhow::{Context, Result};
use clap::Args;
use cli_base::client::Endpoint;
use nomad_api::routes::cluster::{Balancer, BalancerRule, BalancerSlot};
use std::net::SocketAddr;

/// As the ingress does when an instance dies with a request.
const RETRIES: &str = "retry-on conn-failure empty-response
    http-request disable-l7-retry unless { method GET HEAD OPTIONS TRACE PUT DELETE }";

#[derive(Args)]
pub struct Options {
    /// What follows `bind` in the frontend, such as ":443 ssl crt /etc/haproxy/site.pem"; may be repeated
    #[arg(long, default_value = ":80")]
    bind: Vec<String>,
    /// The port of the nodes' ingress
    #[arg(long, default_value_t = 9999)]
    ingress_port: u16,
    /// The port of its health checks
    #[arg(long, default_value_t = 9998)]
    admin_port: u16,
    /// Send all requests to the ingress, as a first step to removing the slots
    #[arg(long)]
    no_slots: bool,
}

pub fn run(endpoint: &Endpoint, options: &Options) -> Result<()> {
    let routes = cluster::fetch(endpoint, &cluster::Query { omits_targets: true, ..cluster::Query::default() })?;
    let mut balancer = routes
        .decode()?
        .balancer
        .context("no node has slots, or this is not a management token; set `slots` in the nodes' `ingress` block")?;
    if options.no_slots {
        balancer.rules.clear();
        balancer.slots.clear();
    }
    println!("{}", render(&balancer, options));
    Ok(())
}

fn render(balancer: &Balancer, options: &Options) -> String {
    let mut lines = vec![format!(
        "\
# Printed by `meshctl route haproxy`. Print it again when nodes or routes change. Until then, the health check of a slot
# that has changed fails, and its requests go to the ingress.
frontend meshctl
    mode http
    bind {}
    timeout http-keep-alive {}s
    option idle-close-on-response
    # The ingress and the instances take these for this proxy's word.
    http-request del-header x-forwarded- -m beg
    http-request del-header forwarded
    http-request del-header x-real-ip
    http-request set-header X-Forwarded-For %[src]
    http-request set-header X-Forwarded-Proto %[ssl_fc,iif(https,http)]
    http-request set-header X-Forwarded-Port %[dst_port]
    # The ingress judges unusual hosts.
    use_backend ingress unless {{ req.fhdr(host) -m reg ^[A-Za-z0-9._-]+(:[0-9]+)?$ }}",
        options.bind.join("\n    bind "),
        balancer.idle_timeout_seconds
    )];
    for rule in &balancer.rules {
        let condition = condition(rule);
        if let Some(port) = rule.slot {
            let is_usable = format!("{{ nbsrv(slot-{port}) gt 0 }} {{ nbsrv(slot-{port}-outdated) eq 0 }}");
            lines.push(format!("    use_backend slot-{port} if {condition} {is_usable}"));
        }
        // Also after a slot's rule, because a later one may match the same requests.
        lines.push(format!("    use_backend ingress if {condition}"));
    }
    lines.push("    default_backend ingress".to_owned());

    let serving = "balance roundrobin\n    option redispatch 1";
    lines.push(backend("ingress", options.ingress_port, "/health", serving, balancer, options));
    for BalancerSlot { port, health_path, .. } in &balancer.slots {
        let settings = format!("{serving}\n    {RETRIES}");
        lines.push(backend(&format!("slot-{port}"), *port, health_path, &settings, balancer, options));
        // A node that has missed a change would otherwise be the only one to pass, and get all requests. HAProxy counts
        // servers as up until their first check, so this also keeps a new process off the slot until then.
        let only_checked = "# It gets no requests, and is down while the slot is as printed.\n    no log";
        let settings = format!("{only_checked}\n    http-check expect status 404");
        lines.push(backend(&format!("slot-{port}-outdated"), *port, health_path, &settings, balancer, options));
    }
    lines.join("\n")
}

fn backend(name: &str, port: u16, health_path: &str, settings: &str, balancer: &Balancer, options: &Options) -> String {
    let mut text = format!("\nbackend {name}\n    mode http\n    option httpchk GET {health_path}\n    {settings}\n");
    text += &format!("    default-server check port {} inter 1s fall 1 rise 1", options.admin_port);
    // A node's name may have any character.
    for node in &balancer.nodes {
        text += &format!("\n    server {} {}", node.address, SocketAddr::new(node.address, port));
    }
    text
}

/// The servers send only hosts and paths whose characters mean nothing to HAProxy.
fn condition(rule: &BalancerRule) -> String {
    if rule.unnormalized_path {
        return "{ path_sub // /. % }".to_owned();
    }
    if !rule.header.is_empty() {
        return format!("{{ req.hdr({}) -m found }}", rule.header);
    }
    let host = match rule.host.strip_prefix('*') {
        _ if rule.host.is_empty() => String::new(),
        Some(suffix) => format!("{{ req.hdr(host),field(1,:) -i -m end {suffix} }} "),
        None => format!("{{ req.hdr(host),field(1,:) -i -m str {} }} ", rule.host),
    };
    format!("{host}{{ path_beg {} }}", rule.path)
}
