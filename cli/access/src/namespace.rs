//! `meshctl namespace`: separates the jobs, variables and volumes of teams that share a cluster.

use super::quota;
use anyhow::{Result, ensure};
use clap::Subcommand;
use cli_base::client::{Endpoint, encode};
use cli_base::output::{Reply, key_values, map_table, or_empty, or_placeholder, print_json, table};
use cli_base::program::Program;
use cli_base::{lookup, spec_file};
use cluster_state::{AllowDenyList, Namespace};
use document::{Reader, Section};
use serde::de::IgnoredAny;
use std::path::Path;

#[derive(Subcommand)]
pub enum Command {
    /// Let the tasks of one namespace call the unpublished services of another
    Allow {
        /// Withdraw the permission instead
        #[arg(long)]
        remove: bool,
        /// The calling namespace; `*` in it matches any text
        source: String,
        /// The namespace of the services
        destination: String,
    },
    /// Create or update a namespace
    Apply {
        /// A description of the namespace
        #[arg(long)]
        description: Option<String>,
        /// The namespace's quota; "" for none
        #[arg(long)]
        quota: Option<String>,
        /// The file is JSON, as `namespace inspect` prints it
        #[arg(long)]
        json: bool,
        /// A name, an HCL file, or `-` for standard input
        input: String,
    },
    /// Delete an unused namespace, with its dead jobs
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
        Command::Allow { remove: false, source, destination } => allow(endpoint, &source, &destination)?,
        Command::Allow { remove: true, source, destination } => disallow(endpoint, &source, &destination)?,
        Command::Apply { description, quota, json, input } => {
            // Fields without a flag keep their values.
            let with_flags = |namespace: nomad_api::Namespace| nomad_api::Namespace {
                description: description.clone().or(namespace.description),
                quota: quota.clone().or(namespace.quota),
                ..namespace
            };
            let name = if input == "-" || Path::new(&input).is_file() {
                let namespace = with_flags(spec_file::read(Path::new(&input), json, "namespace", parse_namespace)?);
                endpoint.put::<IgnoredAny>("/v1/namespace", &namespace)?;
                namespace.name.unwrap_or_default()
            } else {
                let update = |current| nomad_api::Namespace { name: Some(input.clone()), ..with_flags(current) };
                let IgnoredAny = endpoint.update_with_cas(&path_of(&input), update)?;
                input
            };
            println!("Successfully applied namespace \"{name}\"!");
            warn_of_open_keys(endpoint, &name);
        }
        Command::Delete { name } => {
            endpoint.delete::<IgnoredAny>(&path_of(&name))?;
            println!("Successfully deleted namespace \"{name}\"!");
        }
        Command::Inspect { name, .. } | Command::Status { json: true, name } => {
            print_json(&endpoint.get(&path_of(&lookup::NAMESPACE.find(endpoint, &name)?.name))?)
        }
        Command::Status { json: false, name } => {
            let namespace: nomad_api::Namespace =
                endpoint.get(&path_of(&lookup::NAMESPACE.find(endpoint, &name)?.name))?;
            println!("{}", describe(&namespace));
            if let Some(name) = namespace.quota.filter(|name| !name.is_empty()) {
                println!("\nQuota Limits\n{}", quota::limits_of(endpoint, &name)?);
            }
        }
        Command::List { json } => {
            endpoint.get::<Reply<Vec<nomad_api::Namespace>>>("/v1/namespaces")?.print(json, |all| {
                let rows = all.into_iter().map(|namespace| [namespace.name, namespace.description].map(or_empty));
                table(["Name", "Description"], rows)
            })?
        }
    }
    Ok(())
}

fn allow(endpoint: &Endpoint, source: &str, destination: &str) -> Result<()> {
    ensure!(source != destination, "a namespace can always call itself; name the calling namespace first");
    // A mistyped name must not create a namespace, or wait in the list until somebody creates it.
    for name in [source, destination].into_iter().filter(|name| *name == destination || !name.contains('*')) {
        let found = endpoint.get_optional::<IgnoredAny>(&path_of(name))?;
        ensure!(found.is_some(), "namespace {name:?} not found; see `meshctl namespace list`");
    }
    let callers = [source.to_owned()];
    let IgnoredAny =
        endpoint.update_with_cas(&path_of(destination), |current: nomad_api::Namespace| current.allowing(&callers))?;
    println!("Namespace \"{source}\" may call the services of \"{destination}\".");
    Ok(())
}

fn disallow(endpoint: &Endpoint, source: &str, destination: &str) -> Result<()> {
    let allowed = endpoint.get::<nomad_api::Namespace>(&path_of(destination))?.allow_from.unwrap_or_default();
    ensure!(
        allowed.iter().any(|listed| listed == source),
        "namespace {destination:?} does not list {source:?}; see `meshctl namespace status {destination}`"
    );
    let without_source = |mut current: nomad_api::Namespace| {
        current.allow_from.get_or_insert_default().retain(|listed| listed != source);
        current
    };
    let IgnoredAny = endpoint.update_with_cas(&path_of(destination), without_source)?;
    println!("Removed \"{source}\" from the callers of \"{destination}\".");
    if let Some(pattern) = allowed.iter().find(|listed| *listed != source && scalar::matches_glob(listed, source)) {
        eprintln!("Warning: the pattern {pattern:?} still allows it");
    }
    Ok(())
}

/// Nomad has no key/value store, and its scripts expect no such line.
fn warn_of_open_keys(endpoint: &Endpoint, name: &str) {
    if Program::current() != Program::Meshctl {
        return;
    }
    // The namespace is stored, whether or not the token may read it.
    let Ok(namespace) = endpoint.get::<nomad_api::Namespace>(&path_of(name)) else { return };
    let keys = namespace.keys.unwrap_or_default();
    if keys.allowed.iter().chain(&keys.denied).all(Vec::is_empty) {
        eprintln!(
            "Warning: whoever may submit a job here can read the whole key/value store; limit that with \
             `keys {{ allowed = [\"{name}/*\"] }}` in the namespace's file"
        );
    }
}

fn path_of(name: &str) -> String {
    format!("/v1/namespace/{}", encode(name))
}

fn parse_namespace(reader: &mut Reader<'_>) -> Namespace {
    let mut top = reader.top();
    top.name = "a namespace";
    let mut namespace = Namespace::named(&reader.text(&mut top, "name").unwrap_or_default());
    namespace.description = reader.text(&mut top, "description").unwrap_or_default();
    namespace.quota = reader.text(&mut top, "quota").filter(|name| !name.is_empty());
    namespace.allow_from = reader.strings(&mut top, "allow_from");
    namespace.meta = reader.text_map(&mut top, "meta");
    if let Some(mut section) = reader.section(&mut top, "capabilities") {
        namespace.drivers = allow_deny_list(reader, &mut section, "enabled_task_drivers", "disabled_task_drivers");
        namespace.network_modes =
            allow_deny_list(reader, &mut section, "enabled_network_modes", "disabled_network_modes");
        reader.finish(section, &[]);
    }
    if let Some(mut section) = reader.section(&mut top, "node_pool_config") {
        namespace.default_pool = reader.text(&mut section, "default").unwrap_or_default();
        namespace.pools = allow_deny_list(reader, &mut section, "allowed", "denied");
        reader.finish(section, &[]);
    }
    if let Some(mut section) = reader.section(&mut top, "keys") {
        namespace.keys = allow_deny_list(reader, &mut section, "allowed", "denied");
        reader.finish(section, &[]);
    }
    if let Some(mut section) = reader.section(&mut top, "hosts") {
        namespace.hosts = allow_deny_list(reader, &mut section, "allowed", "denied");
        reader.finish(section, &[]);
    }
    reader.finish(top, &[("vault", "remove it"), ("consul", "remove it")]);
    namespace
}

fn allow_deny_list(
    reader: &mut Reader<'_>,
    section: &mut Section,
    allowed: &'static str,
    denied: &'static str,
) -> AllowDenyList {
    let mut list = |key| reader.strings(section, key).unwrap_or_default();
    AllowDenyList { allowed: list(allowed), denied: list(denied) }
}

fn describe(namespace: &nomad_api::Namespace) -> String {
    let capabilities = namespace.capabilities.clone().unwrap_or_default();
    let pools = namespace.node_pool_configuration.clone().unwrap_or_default();
    let keys = namespace.keys.clone().unwrap_or_default();
    let hosts = namespace.hosts.clone().unwrap_or_default();
    let denied = |names: Option<Vec<String>>| names.unwrap_or_default().join(",");
    let allowed = |names| or_placeholder(denied(names), "*");
    let summary = key_values(&fields![
        "Name" => or_empty(namespace.name.as_ref()),
        "Description" => or_empty(namespace.description.as_ref()),
        "Quota" => or_empty(namespace.quota.as_ref()),
        "Enabled Drivers" => allowed(capabilities.enabled_task_drivers),
        "Disabled Drivers" => denied(capabilities.disabled_task_drivers),
        "Enabled Network Modes" => allowed(capabilities.enabled_network_modes),
        "Disabled Network Modes" => denied(capabilities.disabled_network_modes),
        "Default Node Pool" => or_empty(pools.default),
        "Allowed Node Pools" => allowed(pools.allowed),
        "Denied Node Pools" => denied(pools.denied),
        "Allowed Keys" => allowed(keys.allowed),
        "Denied Keys" => denied(keys.denied),
        "Allowed Hosts" => allowed(hosts.allowed),
        "Denied Hosts" => denied(hosts.denied),
        "Allow From" => denied(namespace.allow_from.clone()),
    ]);
    match namespace.meta.as_ref().filter(|meta| !meta.is_empty()) {
        Some(meta) => format!("{summary}\n\nMetadata\n{}", map_table(meta)),
        None => summary,
    }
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

    /// Another client changes the namespace between the read and the write.
    #[test]
    fn apply_keeps_concurrent_changes_to_other_fields() {
        let found = "200 OK";
        let before = r#"{ "Name": "dev", "Quota": "small", "ModifyIndex": 7 }"#;
        let after = r#"{ "Name": "dev", "Quota": "large", "ModifyIndex": 9 }"#;
        let (endpoint, requests) = cli_base::client::mock::recording_api_with(&[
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

        let (endpoint, requests) =
            cli_base::client::mock::recording_api_with(&[("404 Not Found", ""), (found, "null")]);
        apply(&endpoint, "new").expect("is made");
        assert!(
            requests.iter().nth(1).is_some_and(|made| made.contains("?cas=0 ") && made.contains(r#""Name":"new""#))
        );
        let unread = apply(&cli_base::client::mock::mock_api("500 Internal Server Error", "no leader"), "dev");
        assert!(unread.is_err(), "an unreadable namespace is not treated as new");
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
        assert!(namespace.pools.denied.contains(&"prod-*".to_owned()) && namespace.meta["team"] == "a");
        assert!(namespace.allows_key("dev/a") && !namespace.allows_key("prod/a"));
        assert_eq!(read("name = \"a\"\nquotas = \"x\"").1.len(), 1);
    }
}
