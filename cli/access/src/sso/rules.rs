//! `meshctl acl binding-rule`.

use super::{show, with_fields};
use anyhow::Result;
use clap::{Args, Subcommand};
use cli_base::client::{Endpoint, encode};
use cli_base::output::{Reply, key_values, table};
use serde::de::IgnoredAny;
use serde_json::{Value, json};

#[derive(Subcommand)]
pub enum Command {
    /// Create a binding rule
    Create {
        /// The auth method whose logins the rule applies to
        #[arg(long, value_name = "NAME", requires = "bind_type")]
        auth_method: String,
        #[command(flatten)]
        fields: Fields,
    },
    /// List the binding rules
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Show a binding rule
    #[command(alias = "read")]
    Info {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// The rule's ID
        id: String,
    },
    /// Update a binding rule; fields without a flag keep their values
    Update {
        #[command(flatten)]
        fields: Fields,
        /// Remove the selector, unless -selector sets one
        #[arg(long)]
        no_merge: bool,
        /// The rule's ID
        id: String,
    },
    /// Delete a binding rule; tokens keep what it has given them
    Delete {
        /// The rule's ID
        id: String,
    },
}

#[derive(Args)]
pub struct Fields {
    /// Which logins it applies to, such as `"ops" in list.groups` [default: all]
    #[arg(long, value_name = "EXPRESSION")]
    selector: Option<String>,
    /// What it gives: role, policy or management
    #[arg(long, value_name = "TYPE")]
    bind_type: Option<String>,
    /// The name of the role or policy; may contain ${value.NAME}
    #[arg(long, value_name = "NAME")]
    bind_name: Option<String>,
    /// A description of the rule
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    let path_of = |id: &str| format!("/v1/acl/binding-rule/{}", encode(id));
    match command {
        Command::Create { auth_method, fields } => {
            fields.write(endpoint, "/v1/acl/binding-rule", json!({ "AuthMethod": auth_method }))
        }
        Command::List { json } => endpoint.get::<Reply<Vec<Value>>>("/v1/acl/binding-rules")?.print(json, |rules| {
            let fields = ["ID", "Description", "AuthMethod", "Selector", "BindType", "BindName"];
            let rows = rules.iter().map(|rule| fields.map(|field| show(&rule[field])));
            table(["ID", "Description", "Auth Method", "Selector", "Bind Type", "Bind Name"], rows)
        }),
        Command::Info { json, id } => endpoint.get::<Reply<Value>>(&path_of(&id))?.print(json, describe),
        Command::Update { fields, no_merge, id } => {
            // The servers keep every other field that a request leaves out.
            let current: Value = if no_merge { Value::Null } else { endpoint.get(&path_of(&id))? };
            fields.write(endpoint, &path_of(&id), json!({ "Selector": current["Selector"] }))
        }
        Command::Delete { id } => {
            endpoint.delete::<IgnoredAny>(&path_of(&id))?;
            println!("ACL binding rule {id} successfully deleted");
            Ok(())
        }
    }
}

impl Fields {
    fn write(self, endpoint: &Endpoint, path: &str, base: Value) -> Result<()> {
        let texts = [
            ("Selector", self.selector),
            ("BindType", self.bind_type),
            ("BindName", self.bind_name),
            ("Description", self.description),
        ];
        endpoint.put::<Reply<Value>>(path, &with_fields(base, texts))?.print(self.json, describe)
    }
}

fn describe(rule: Value) -> String {
    key_values(&fields![
        "ID" => show(&rule["ID"]),
        "Description" => show(&rule["Description"]),
        "Auth Method" => show(&rule["AuthMethod"]),
        "Selector" => show(&rule["Selector"]),
        "Bind Type" => show(&rule["BindType"]),
        "Bind Name" => show(&rule["BindName"]),
        "Create Index" => show(&rule["CreateIndex"]),
        "Modify Index" => show(&rule["ModifyIndex"]),
    ])
}
