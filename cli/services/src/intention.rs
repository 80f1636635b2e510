//! `meshctl intention`: controls which services may connect to each other through the service mesh.

use super::intention_suggest;
use anyhow::{Result, bail};
use clap::{Args, Subcommand};
use cli_base::client::{Endpoint, encode};
use cli_base::output::{Reply, table};
use consul_api::{Intention, IntentionCheck};
use nomad_api::ServiceRegistrationListStub;
use serde::de::IgnoredAny;
use serde_json::json;
use std::process::ExitCode;

#[derive(Args)]
pub struct ServicePair {
    /// The source is a service of this other region
    #[arg(long, value_name = "REGION")]
    source_region: Option<String>,
    /// The source: `service`, `namespace/service`, or `*` for all
    source: String,
    /// The destination service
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
        /// Replace an existing intention between these services
        #[arg(long)]
        replace: bool,
        /// A description of the intention
        #[arg(long, default_value = "")]
        description: String,
        #[command(flatten)]
        pair: ServicePair,
    },
    /// Delete an intention
    Delete {
        #[command(flatten)]
        pair: ServicePair,
    },
    /// Check whether one service may connect to another; the exit code is 1 if not
    Check {
        #[command(flatten)]
        pair: ServicePair,
    },
    /// List intentions in order of precedence
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Print the intentions that observed traffic needs, and what audit mode would deny
    Suggest(intention_suggest::Options),
}

impl ServicePair {
    fn path(&self, route: &str) -> String {
        let source = self.full_source();
        let source = encode(&source);
        let destination = encode(&self.destination);
        format!("/v1/connect/intentions/{route}?source={source}&destination={destination}")
    }

    /// An intention may precede its services, so an unknown name is no error. A token may also be unable to list them.
    fn warn_of_misspellings(&self, endpoint: &Endpoint) {
        let local_source = self.source_region.is_none().then_some(&self.source);
        for qualified in local_source.into_iter().chain([&self.destination]) {
            let (namespace, name) = qualified.split_once('/').unwrap_or(("default", qualified));
            let listed = endpoint.with_namespace(namespace).get::<Vec<ServiceRegistrationListStub>>("/v1/services");
            let Ok(listed) = listed else { continue };
            let services = listed.iter().flat_map(|list| &list.services).map(|service| service.service_name.as_str());
            if let Some(meant) = meant_service(name, services) {
                eprintln!("Warning: no service is named `{name}`, and the intention does not apply to `{meant}`");
            }
        }
    }

    fn label(&self) -> String {
        format!("{} => {}", self.full_source(), self.destination)
    }

    fn full_source(&self) -> String {
        in_region(self.source_region.as_deref().unwrap_or_default(), &self.source)
    }
}

/// `check` exits with 1 if connections are denied.
pub fn run(endpoint: &Endpoint, command: Command) -> Result<ExitCode> {
    match command {
        Command::Create { allow, deny, replace, description, pair } => {
            if !replace && endpoint.get_optional::<IgnoredAny>(&pair.path("exact"))?.is_some() {
                bail!("intention {} already exists; add `-replace` to change it", pair.label());
            }
            let action = if allow || !deny { "allow" } else { "deny" };
            endpoint
                .put::<IgnoredAny>(&pair.path("exact"), &json!({ "Action": action, "Description": description }))?;
            println!("Created: {} ({action})", pair.label());
            pair.warn_of_misspellings(endpoint);
        }
        Command::Delete { pair } => {
            let existed = endpoint.get_optional::<IgnoredAny>(&pair.path("exact"))?.is_some();
            endpoint.delete::<IgnoredAny>(&pair.path("exact"))?;
            if existed {
                println!("Deleted: {}", pair.label());
            } else {
                println!("Intention not found: {}; see `meshctl intention list`", pair.label());
            }
        }
        Command::Check { pair } => {
            if !endpoint.get::<IntentionCheck>(&pair.path("check"))?.allowed {
                println!("Denied");
                return Ok(ExitCode::FAILURE);
            }
            println!("Allowed");
        }
        Command::Suggest(options) => intention_suggest::run(endpoint, &options)?,
        Command::List { json } => {
            endpoint.get::<Reply<Vec<Intention>>>("/v1/connect/intentions")?.print(json, intention_table)?
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// The service that an unknown name resembles.
fn meant_service<'a>(name: &str, mut services: impl Iterator<Item = &'a str> + Clone) -> Option<&'a str> {
    if name == "*" || services.clone().any(|service| service == name) {
        return None;
    }
    let similar = usertext::nearest(name, services.clone());
    services.find(|service| service.eq_ignore_ascii_case(name)).or(similar)
}

/// A source as the API takes it. `region` is empty for the own one.
fn in_region(region: &str, source: &str) -> String {
    if region.is_empty() { source.to_owned() } else { format!("peer:{region}/{source}") }
}

fn intention_table(intentions: Vec<Intention>) -> String {
    let qualified = |namespace: &str, name: &str| match namespace {
        "default" => name.to_owned(),
        _ => format!("{namespace}/{name}"),
    };
    let rows = intentions.iter().map(|intention| {
        let source = in_region(&intention.source_peer, &qualified(&intention.source_ns, &intention.source_name));
        let destination = qualified(&intention.destination_ns, &intention.destination_name);
        let action = match intention.permissions.len() {
            0 => intention.action.clone(),
            _ => "by request".to_owned(),
        };
        cells![source, action, destination, intention.precedence, intention.description]
    });
    table(["Source", "Action", "Destination", "Precedence", "Description"], rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unknown_name_that_resembles_a_service_is_a_misspelling() {
        let meant = |name| meant_service(name, ["db", "billing", "web"].into_iter());
        assert_eq!(["DB", "biling"].map(meant), [Some("db"), Some("billing")]);
        assert_eq!(["db", "*", "search"].map(meant), [None; 3]);
    }
}
