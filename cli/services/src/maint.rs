//! `meshctl maint`: maintenance of this node, and of services that have registered themselves on it, like `consul
//! maint`.

use anyhow::{Result, bail};
use clap::Args;
use cli_base::client::{Endpoint, encode};
use cli_base::output::table;
use consul_api::HealthCheck;
use std::collections::BTreeMap;

#[derive(Args)]
pub struct Options {
    /// Enable maintenance mode, which takes the service or the whole node out of discovery and load balancing
    #[arg(long, conflicts_with = "disable")]
    enable: bool,
    /// Disable maintenance mode
    #[arg(long)]
    disable: bool,
    /// The ID of a service that was registered through this node's API [default: the whole node]. To stop new
    /// placements, use `node eligibility` or `node drain`
    #[arg(long, value_name = "ID")]
    service: Option<String>,
    /// The reason, which the maintenance check shows
    #[arg(long, default_value = "", requires = "enable")]
    reason: String,
}

pub fn run(endpoint: &Endpoint, options: &Options) -> Result<()> {
    if !options.enable && !options.disable {
        if options.service.is_some() {
            bail!("-service requires -enable or -disable");
        }
        println!("{}", maintenance_table(&endpoint.get("/v1/agent/checks")?));
        return Ok(());
    }
    let reason = if options.reason.is_empty() { String::new() } else { format!("&reason={}", encode(&options.reason)) };
    let (path, what) = match &options.service {
        Some(service) => (format!("service/maintenance/{}", encode(service)), service.as_str()),
        None => ("maintenance".to_owned(), "this node"),
    };
    endpoint.send("PUT", &format!("/v1/agent/{path}?enable={}{reason}", options.enable), &[], ())?;
    println!("Maintenance mode is now {} for {what}", if options.enable { "enabled" } else { "disabled" });
    Ok(())
}

/// The services in maintenance mode, with the reasons. The row of the node itself has no service.
fn maintenance_table(checks: &BTreeMap<String, HealthCheck>) -> String {
    let checks = checks.values().filter(|check| check.kind == "maintenance");
    let rows: Vec<_> = checks.map(|check| cells![check.service_name, check.service_id, check.notes]).collect();
    if rows.is_empty() {
        return "Neither this node nor any of its services is in maintenance mode".to_owned();
    }
    table(["Service", "ID", "Reason"], rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use cli_base::client::mock::recording_api;
    use serde_json::json;

    #[test]
    fn maintenance_is_enabled_with_the_reason() {
        for (service, path) in [(Some("web-1"), "service/maintenance/web-1"), (None, "maintenance")] {
            let (endpoint, requests) = recording_api("200 OK", "");
            let service = service.map(str::to_owned);
            run(&endpoint, &Options { enable: true, disable: false, service, reason: "new disk".to_owned() }).unwrap();
            let request = requests.recv().unwrap();
            assert!(request.starts_with(&format!("PUT /v1/agent/{path}?enable=true&reason=new%20disk ")), "{request}");
        }
    }

    #[test]
    fn services_in_maintenance_are_listed() {
        let check = json!({ "Type": "maintenance", "ServiceName": "web", "ServiceID": "web-1", "Notes": "new disk" });
        let checks = json!({ "a": check, "b": { "Type": "http", "ServiceName": "db" } });
        assert_eq!(
            maintenance_table(&cli_base::client::mock::decode(checks)),
            "Service  ID     Reason\nweb      web-1  new disk"
        );
    }
}
