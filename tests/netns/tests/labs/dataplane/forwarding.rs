//! A node's HTTP ports have every route of the servers' table.

use anyhow::{Result, ensure};
use netns::Machine;

/// Generated from the route table.
const REFERENCE: &str = include_str!("../../../../../docs/reference/http-api.md");

/// Each request is either handled by the node, or reaches a server, which refuses it because of `node_api`.
pub(super) fn every_route_is_served_or_forwarded(node: &Machine) -> Result<()> {
    let mut missing = Vec::new();
    let mut refused = 0;
    for (method, url) in routes() {
        // Streams never end, so only the beginning of a response counts.
        let reply = node.run(&["sh", "-c", &format!("curl -si --max-time 2 -X {method} '{url}' | head -c 2000")])?;
        if reply.contains("no such route") || reply.starts_with("HTTP/1.1 405") {
            missing.push(format!("{method} {url}"));
        }
        refused += usize::from(reply.contains("through nodes"));
    }
    ensure!(missing.is_empty(), "the node neither serves nor forwards {missing:?}");
    ensure!(refused > 150, "the servers refused only {refused} requests");
    Ok(())
}

/// The methods and URLs of the servers' routes, with `x` for each parameter.
fn routes() -> Vec<(&'static str, String)> {
    let of_servers = REFERENCE.split("## Permissions of agent routes").next().unwrap_or_default();
    let mut routes = Vec::new();
    let mut port = 4646;
    for row in of_servers.lines() {
        if row.starts_with('#') {
            port = 4646;
        } else if row.starts_with("Served on the agents' Consul port") {
            port = 8500;
        }
        let ["", methods, path, ..] = row.split('|').map(str::trim).collect::<Vec<_>>()[..] else { continue };
        let segments = path.trim_matches('`').split('/').map(|part| if part.starts_with('{') { "x" } else { part });
        let path = segments.collect::<Vec<_>>().join("/");
        // Only the agent itself may speak for its node.
        if path.starts_with("/v1/") && !path.starts_with("/v1/internal/agent/") {
            let methods = ["GET", "PUT", "DELETE"].into_iter().filter(|method| methods.contains(method));
            routes.extend(methods.map(|method| (method, format!("http://127.0.0.1:{port}{path}"))));
        }
    }
    routes
}
