//! `meshctl maint`: maintenance of this node, and of services that have registered themselves on it, like `consul maint`.

use crate::client::{Endpoint, encode};
use crate::output::json::{entries, text};
use crate::output::table::{columns, row};
use anyhow::{Result, bail};
use clap::Args;
use serde_json::Value;

#[derive(Args)]
pub struct Options {
    /// Send no more clients to the service, or to anything on this node
    #[arg(long, conflicts_with = "disable")]
    enable: bool,
    /// Take the service or the node into use again
    #[arg(long)]
    disable: bool,
    /// The service's id; without it, the whole node is meant. To keep new work away from it, use `node eligibility` or
    /// `node drain`; for services of jobs, `job stop`
    #[arg(long, value_name = "ID")]
    service: Option<String>,
    /// Why, for others who look at the service
    #[arg(long, default_value = "", requires = "enable")]
    reason: String,
}

pub fn run(endpoint: &Endpoint, options: &Options) -> Result<()> {
    if !options.enable && !options.disable {
        if options.service.is_some() {
            bail!("give -enable or -disable");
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
    println!("{what} is {}", if options.enable { "in maintenance" } else { "in use again" });
    Ok(())
}

/// What is in maintenance, with the reasons. The node itself has no service.
fn maintenance_table(checks: &Value) -> String {
    let mut rows = vec![row(["Service", "ID", "Reason"])];
    let checks = entries(checks).filter(|(_, check)| check["Type"] == "maintenance");
    rows.extend(
        checks.map(|(_, check)| ["ServiceName", "ServiceID", "Notes"].map(|field| text(check, field)).to_vec()),
    );
    if rows.len() == 1 { "Neither this node nor a service of it is in maintenance".to_owned() } else { columns(&rows) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::recording_api;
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
        assert_eq!(maintenance_table(&checks), "Service  ID     Reason\nweb      web-1  new disk");
    }
}
