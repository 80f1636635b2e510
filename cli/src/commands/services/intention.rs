//! `meshctl intention`: says which services may connect to which through the service mesh.

use crate::client::{Endpoint, encode};
use crate::output::json::{list, print_json, text};
use crate::output::table::{columns, row};
use anyhow::{Result, bail};
use clap::{Args, Subcommand};
use serde_json::{Value, json};

#[derive(Args)]
pub struct ServicePair {
    /// The service that connects, `namespace/service`, or `*` for all
    source: String,
    /// The service that it connects to
    destination: String,
}

#[derive(Subcommand)]
pub enum Command {
    /// Allow or deny connections from one service to another
    Create {
        /// Allow connections; the default
        #[arg(long, conflicts_with = "deny")]
        allow: bool,
        /// Deny connections
        #[arg(long)]
        deny: bool,
        /// Replace the intention that there is between them
        #[arg(long)]
        replace: bool,
        /// What the intention is for
        #[arg(long, default_value = "")]
        description: String,
        #[command(flatten)]
        sides: ServicePair,
    },
    /// Delete an intention
    Delete {
        #[command(flatten)]
        sides: ServicePair,
    },
    /// Say whether one service may connect to another
    Check {
        #[command(flatten)]
        sides: ServicePair,
    },
    /// List the intentions; of those that fit, the first decides
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

impl ServicePair {
    fn path(&self, route: &str) -> String {
        let (source, destination) = (encode(&self.source), encode(&self.destination));
        format!("/v1/connect/intentions/{route}?source={source}&destination={destination}")
    }

    fn label(&self) -> String {
        format!("{} => {}", self.source, self.destination)
    }
}

/// Returns whether the answer is yes, for scripts that ask by exit status.
pub fn run(endpoint: &Endpoint, command: Command) -> Result<bool> {
    match command {
        Command::Create { allow, deny, replace, description, sides: pair } => {
            if !replace && endpoint.get_optional::<Value>(&pair.path("exact"))?.is_some() {
                bail!("there is an intention {} already; add `-replace` to change it", pair.label());
            }
            let action = if allow || !deny { "allow" } else { "deny" };
            let _: Value =
                endpoint.put(&pair.path("exact"), &json!({ "Action": action, "Description": description }))?;
            println!("Created: {} ({action})", pair.label());
        }
        Command::Delete { sides: pair } => {
            let _: Value = endpoint.delete(&pair.path("exact"))?;
            println!("Deleted: {}", pair.label());
        }
        Command::Check { sides: pair } => {
            let answer: Value = endpoint.get(&pair.path("check"))?;
            let is_allowed = answer["Allowed"] == true;
            println!("{}", if is_allowed { "Allowed" } else { "Denied" });
            return Ok(is_allowed);
        }
        Command::List { json } => {
            let all: Value = endpoint.get("/v1/connect/intentions")?;
            if json { print_json(&all) } else { println!("{}", table(&all)) }
        }
    }
    Ok(true)
}

fn table(all: &Value) -> String {
    let mut rows = vec![row(["Source", "Action", "Destination", "Precedence", "Description"])];
    rows.extend(list(all).iter().map(|one| {
        let side = |side: &str| match text(one, &format!("{side}NS")).as_str() {
            "default" => text(one, &format!("{side}Name")),
            namespace => format!("{namespace}/{}", text(one, &format!("{side}Name"))),
        };
        vec![
            side("Source"),
            text(one, "Action"),
            side("Destination"),
            text(one, "Precedence"),
            text(one, "Description"),
        ]
    }));
    columns(&rows)
}
