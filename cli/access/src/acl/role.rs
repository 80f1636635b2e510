//! `meshctl acl role`.

use super::warn_of_missing_policies;
use anyhow::Result;
use clap::Subcommand;
use cli_base::client::{Endpoint, encode};
use cli_base::output::{Reply, key_values, table};
use cli_base::program::Program;
use nomad_api::replies::{AclPolicyLink, AclRole};
use serde::de::IgnoredAny;
use serde_json::json;

#[derive(Subcommand)]
pub enum Command {
    /// Create a role
    Create {
        /// A human-readable name
        #[arg(long)]
        name: String,
        /// A description of the role
        #[arg(long, default_value = "")]
        description: String,
        /// A policy; may be repeated
        #[arg(long = "policy", value_name = "NAME", required = true)]
        policies: Vec<String>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// List the roles that you can read
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Show a role
    #[command(alias = "read")]
    Info {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// Look up the role by name instead of ID
        #[arg(long)]
        by_name: bool,
        /// The role's ID
        id: String,
    },
    /// Update a role; fields without a flag keep their values
    Update {
        /// The new name
        #[arg(long)]
        name: Option<String>,
        /// The new description
        #[arg(long)]
        description: Option<String>,
        /// Replaces the role's policies, or under the name `nomad` adds to them; may be repeated
        #[arg(long = "policy", value_name = "NAME")]
        policies: Vec<String>,
        /// Keep nothing of the role's present fields
        #[arg(long, requires_all = ["name", "policies"])]
        no_merge: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// The role's ID
        id: String,
    },
    /// Delete a role; tokens that have it lose its permissions
    Delete {
        /// The role's ID
        id: String,
    },
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    let path_of = |id: &str| format!("/v1/acl/role/{}", encode(id));
    match command {
        Command::Create { name, description, policies, json } => {
            let request = json!({ "Name": name, "Description": description, "Policies": links(&policies) });
            warn_of_missing_policies(endpoint, &policies);
            endpoint.put::<Reply<AclRole>>("/v1/acl/role", &request)?.print(json, describe)
        }
        Command::List { json } => endpoint.get::<Reply<Vec<AclRole>>>("/v1/acl/roles")?.print(json, |roles| {
            table(["ID", "Name", "Description"], roles.iter().map(|role| cells![role.id, role.name, role.description]))
        }),
        Command::Info { json, by_name, id } => {
            let path = if by_name { format!("/v1/acl/role/name/{}", encode(&id)) } else { path_of(&id) };
            endpoint.get::<Reply<AclRole>>(&path)?.print(json, describe)
        }
        Command::Update { name, description, policies, no_merge, json, id } => {
            let update = |current: AclRole| {
                let mut current = if no_merge { AclRole::default() } else { current };
                let keeps_policies = policies.is_empty() || Program::current() == Program::Nomad;
                current.policies.retain(|policy| keeps_policies && !policies.contains(&policy.name));
                current.policies.extend(links(&policies));
                json!({
                    "ID": id,
                    "Name": name.clone().unwrap_or(current.name),
                    "Description": description.clone().unwrap_or(current.description),
                    "Policies": current.policies,
                })
            };
            warn_of_missing_policies(endpoint, &policies);
            endpoint.update_with_cas::<_, _, Reply<AclRole>>(&path_of(&id), update)?.print(json, describe)
        }
        Command::Delete { id } => {
            endpoint.delete::<IgnoredAny>(&path_of(&id))?;
            println!("ACL role {id} successfully deleted");
            Ok(())
        }
    }
}

fn links(policies: &[String]) -> Vec<AclPolicyLink> {
    policies.iter().map(|name| AclPolicyLink { name: name.clone() }).collect()
}

fn describe(role: AclRole) -> String {
    let policies: Vec<String> = role.policies.into_iter().map(|policy| policy.name).collect();
    key_values(&fields![
        "ID" => role.id,
        "Name" => role.name,
        "Description" => role.description,
        "Policies" => policies.join(","),
        "Create Index" => role.create_index,
        "Modify Index" => role.modify_index,
    ])
}
