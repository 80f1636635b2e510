//! `meshctl route ports`: who has each port of a node, and whom it admits.

use super::scope::Node;
use anyhow::Result;
use cli_base::output::{columns, print_json, row};
use nomad_api::routes::{PortKind, RoutePort};
use std::collections::BTreeSet;
use std::net::SocketAddr;

pub fn run(node: &Node<'_>, json: bool) -> Result<()> {
    let report = node.require_report("ports=true")?;
    if json {
        print_json(&serde_json::to_value(&report.ports)?);
    } else {
        println!("Node {}\n{}", report.node, render(&report.ports));
    }
    Ok(())
}

fn render(ports: &[RoutePort]) -> String {
    if ports.is_empty() {
        return "No port is open at the node's addresses".to_owned();
    }
    let mut rows = vec![row(["Address", "Protocol", "Kind", "Owner", "Admitted From Outside", "Limited By"])];
    for port in ports {
        let kind = match port.kind {
            PortKind::KernelPort => "kernel port",
            PortKind::HostPort => "host port",
            PortKind::Program => "program",
            PortKind::Redirect => "redirect",
        };
        let limits = [
            (port.is_filtered, "firewall"),
            (port.has_allowlist, "mesh.allow or intentions"),
            (port.is_strict, "strict mesh"),
            (port.is_exempt, "(exempt from the firewall)"),
        ];
        let limits: Vec<&str> = limits.into_iter().filter_map(|(applies, name)| applies.then_some(name)).collect();
        let limits = if limits.is_empty() { "-".to_owned() } else { limits.join(", ") };
        rows.push(
            cells![SocketAddr::new(port.address, port.port), port.proto, kind, port.owner, port.clients, limits].into(),
        );
    }
    let caveats: BTreeSet<&str> =
        ports.iter().map(|port| port.caveat.as_str()).filter(|text| !text.is_empty()).collect();
    caveats.into_iter().fold(columns(&rows), |text, caveat| format!("{text}\nWarning: {caveat}"))
}
