//! `meshctl namespace`: separates the jobs, variables and volumes of users who share a cluster.

use crate::client::{Endpoint, encode};
use crate::commands::access::quota::limit_table;
use crate::commands::spec_file;
use crate::output::json::{entries, joined, list, print_json, text};
use crate::output::table::{columns, key_values, row};
use anyhow::Result;
use clap::Subcommand;
use config::document::{Reader, Section};
use model::{AllowDenyList, Namespace};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::Path;

#[derive(Subcommand)]
pub enum Command {
    /// Create a namespace, or change one
    Apply {
        /// What the namespace is for
        #[arg(long)]
        description: Option<String>,
        /// The quota that limits everything in it; "" for none
        #[arg(long)]
        quota: Option<String>,
        /// The file is JSON, as `namespace inspect` prints it
        #[arg(long)]
        json: bool,
        /// A name, an HCL file, or `-` for standard input
        input: String,
    },
    /// Delete a namespace that is not in use; jobs that have ended there are deleted, too
    Delete {
        /// The namespace's name
        name: String,
    },
    /// Print a namespace as JSON
    Inspect {
        /// Print JSON
        #[arg(long, hide = true)]
        json: bool,
        /// The namespace's name
        name: String,
    },
    /// List the namespaces that you have access to
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Show a namespace and its restrictions
    Status {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// The namespace's name
        name: String,
    },
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    match command {
        Command::Apply { description, quota, json, input } => {
            let name = if input == "-" || Path::new(&input).is_file() {
                let mut namespace: nomad_api::Namespace =
                    spec_file::read(Path::new(&input), json, "namespace", parse_namespace)?;
                namespace.description = description.or(namespace.description);
                namespace.quota = quota.or(namespace.quota);
                let _: Value = endpoint.put("/v1/namespace", &namespace)?;
                namespace.name.unwrap_or_default()
            } else {
                let given = [("Name", Some(input.clone())), ("Description", description), ("Quota", quota)];
                let _: Value = endpoint.update_with_cas(&path_of(&input), |known| with(known, &given))?;
                input
            };
            println!("Successfully applied namespace \"{name}\"!");
        }
        Command::Delete { name } => {
            let _: Value = endpoint.delete(&path_of(&name))?;
            println!("Successfully deleted namespace \"{name}\"!");
        }
        Command::Inspect { name, .. } | Command::Status { json: true, name } => {
            print_json(&endpoint.get::<Value>(&path_of(&name))?)
        }
        Command::Status { json: false, name } => {
            let namespace: Value = endpoint.get(&path_of(&name))?;
            println!("{}", describe(&namespace));
            if let Some(quota) = namespace["Quota"].as_str().filter(|name| !name.is_empty()) {
                println!("\nQuota Limits\n{}", limits(endpoint, quota)?);
            }
        }
        Command::List { json } => {
            let all: Value = endpoint.get("/v1/namespaces")?;
            if json { print_json(&all) } else { println!("{}", namespace_table(&all)) }
        }
    }
    Ok(())
}

fn path_of(name: &str) -> String {
    format!("/v1/namespace/{}", encode(name))
}

fn limits(endpoint: &Endpoint, quota: &str) -> Result<String> {
    let spec = endpoint.get(&format!("/v1/quota/{}", encode(quota)))?;
    Ok(limit_table(&spec, &endpoint.get(&format!("/v1/quota/usage/{}", encode(quota)))?))
}

/// The namespace with the fields that are given. The others stay.
fn with(mut namespace: Value, fields: &[(&str, Option<String>)]) -> Value {
    for (field, text) in fields.iter().filter_map(|(field, text)| Some((field, text.as_ref()?))) {
        namespace[field] = text.as_str().into();
    }
    namespace
}

fn parse_namespace(reader: &mut Reader<'_>) -> Namespace {
    let mut top = reader.top();
    top.name = "a namespace";
    let mut namespace = Namespace::named(&reader.text(&mut top, "name").unwrap_or_default());
    namespace.description = reader.text(&mut top, "description").unwrap_or_default();
    namespace.quota = reader.text(&mut top, "quota").filter(|name| !name.is_empty());
    namespace.meta = reader.text_map(&mut top, "meta");
    if let Some(mut section) = reader.section(&mut top, "capabilities") {
        namespace.drivers = choice(reader, &mut section, "enabled_task_drivers", "disabled_task_drivers");
        namespace.network_modes = choice(reader, &mut section, "enabled_network_modes", "disabled_network_modes");
        reader.finish(section, &[]);
    }
    if let Some(mut section) = reader.section(&mut top, "node_pool_config") {
        namespace.default_pool = reader.text(&mut section, "default").unwrap_or_default();
        namespace.pools = choice(reader, &mut section, "allowed", "denied");
        reader.finish(section, &[]);
    }
    if let Some(mut section) = reader.section(&mut top, "keys") {
        namespace.keys = choice(reader, &mut section, "allowed", "denied");
        reader.finish(section, &[]);
    }
    reader.finish(top, &[("vault", "leave it out"), ("consul", "leave it out")]);
    namespace
}

fn choice(
    reader: &mut Reader<'_>,
    section: &mut Section,
    allowed: &'static str,
    denied: &'static str,
) -> AllowDenyList {
    let mut set = |key| -> BTreeSet<String> {
        reader.texts(section, key).unwrap_or_default().into_iter().map(|(_, name)| name).collect()
    };
    AllowDenyList { allowed: set(allowed), denied: set(denied) }
}

fn namespace_table(all: &Value) -> String {
    let mut rows = vec![row(["Name", "Description"])];
    rows.extend(list(all).iter().map(|one| ["Name", "Description"].map(|field| text(one, field)).to_vec()));
    columns(&rows)
}

fn describe(namespace: &Value) -> String {
    let (capabilities, pools) = (&namespace["Capabilities"], &namespace["NodePoolConfiguration"]);
    let keys = &namespace["Keys"];
    let names =
        |names: &Value, none: &str| Some(joined(names)).filter(|text| !text.is_empty()).unwrap_or(none.to_owned());
    let summary = key_values(&[
        ("Name", text(namespace, "Name")),
        ("Description", text(namespace, "Description")),
        ("Quota", text(namespace, "Quota")),
        ("Enabled Drivers", names(&capabilities["EnabledTaskDrivers"], "*")),
        ("Disabled Drivers", names(&capabilities["DisabledTaskDrivers"], "")),
        ("Enabled Network Modes", names(&capabilities["EnabledNetworkModes"], "*")),
        ("Disabled Network Modes", names(&capabilities["DisabledNetworkModes"], "")),
        ("Default Node Pool", text(pools, "Default")),
        ("Allowed Node Pools", names(&pools["Allowed"], "*")),
        ("Denied Node Pools", names(&pools["Denied"], "")),
        ("Allowed Keys", names(&keys["Allowed"], "*")),
        ("Denied Keys", names(&keys["Denied"], "")),
    ]);
    let meta: Vec<(&str, String)> =
        entries(&namespace["Meta"]).map(|(key, _)| (key.as_str(), text(&namespace["Meta"], key))).collect();
    if meta.is_empty() { summary } else { format!("{summary}\n\nMetadata\n{}", key_values(&meta)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(source: &str) -> (Namespace, Vec<String>) {
        let files = [("dev.hcl".to_owned(), source.to_owned())];
        let mut reader = Reader::new(&files);
        let read = parse_namespace(&mut reader);
        (read, reader.into_problems().into_iter().map(|problem| problem.message).collect())
    }

    /// Somebody else changes the namespace between reading and writing.
    #[test]
    fn apply_keeps_concurrent_changes_to_other_fields() {
        let (found, before) = ("200 OK", r#"{ "Name": "dev", "Quota": "small", "ModifyIndex": 7 }"#);
        let after = r#"{ "Name": "dev", "Quota": "large", "ModifyIndex": 9 }"#;
        let (endpoint, requests) = crate::client::recording_api_with(&[
            (found, before),
            ("409 Conflict", "cas error"),
            (found, after),
            (found, "null"),
        ]);
        let apply = |endpoint: &Endpoint, name: &str| {
            let description = Some("for tests".to_owned());
            run(endpoint, Command::Apply { description, quota: None, json: false, input: name.to_owned() })
        };
        apply(&endpoint, "dev").expect("is applied");
        let requests: Vec<String> = requests.iter().collect();
        let wrote = |number: usize, what: &str| assert!(requests[number].contains(what), "{}", requests[number]);
        wrote(1, "PUT /v1/namespace/dev?cas=7 ");
        wrote(3, "PUT /v1/namespace/dev?cas=9 ");
        wrote(3, r#""Quota":"large""#);
        wrote(3, r#""Description":"for tests""#);

        let (endpoint, requests) = crate::client::recording_api_with(&[("404 Not Found", ""), (found, "null")]);
        apply(&endpoint, "new").expect("is made");
        assert!(
            requests.iter().nth(1).is_some_and(|made| made.contains("?cas=0 ") && made.contains(r#""Name":"new""#))
        );
        let unread = apply(&crate::client::mock_api("500 Internal Server Error", "no leader"), "dev");
        assert!(unread.is_err(), "what cannot be read is not taken for new");
    }

    #[test]
    fn nomads_namespace_specification_parses() {
        let (namespace, problems) = read(
            r#"
            name = "dev"
            meta {
              team = "a"
            }
            capabilities {
              enabled_task_drivers = ["docker", "exec"]
              disabled_network_modes = ["host"]
            }
            node_pool_config {
              default = "dev"
              denied = ["prod-*"]
            }
            keys {
              allowed = ["dev/*"]
            }"#,
        );
        assert_eq!(problems, Vec::<String>::new());
        assert_eq!((namespace.name.as_str(), namespace.default_pool()), ("dev", "dev"));
        assert_eq!(namespace.drivers.allowed.len() + namespace.network_modes.denied.len(), 3);
        assert!(namespace.pools.denied.contains("prod-*") && namespace.meta["team"] == "a");
        assert!(namespace.allows_key("dev/a") && !namespace.allows_key("prod/a"));
        assert_eq!(read("name = \"a\"\nquotas = \"x\"").1.len(), 1);
    }
}
