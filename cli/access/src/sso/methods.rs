//! `meshctl acl auth-method`.

use super::{read_config, show, with_fields};
use anyhow::Result;
use clap::{Args, Subcommand};
use cli_base::client::{Endpoint, encode};
use cli_base::output::{Reply, key_values, table};
use serde::de::IgnoredAny;
use serde_json::{Value, json};

#[derive(Subcommand)]
pub enum Command {
    /// Create an auth method
    Create {
        /// The name by which logins choose it
        #[arg(long, requires_all = ["kind", "max_token_ttl", "config"])]
        name: String,
        #[command(flatten)]
        fields: Fields,
    },
    /// List the auth methods
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Show an auth method
    #[command(alias = "read")]
    Info {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// The auth method's name
        name: String,
    },
    /// Update an auth method; fields without a flag keep their values
    Update {
        #[command(flatten)]
        fields: Fields,
        /// The auth method's name
        name: String,
    },
    /// Delete an auth method, with its binding rules and the tokens that it has issued
    Delete {
        /// The auth method's name
        name: String,
    },
}

#[derive(Args)]
pub struct Fields {
    /// OIDC for people, or JWT for programs
    #[arg(long = "type", value_name = "TYPE")]
    kind: Option<String>,
    /// How long its tokens are valid, such as 8h
    #[arg(long, value_name = "DURATION")]
    max_token_ttl: Option<String>,
    /// local, or global for tokens that other regions copy [default: local]
    #[arg(long, value_name = "LOCALITY")]
    token_locality: Option<String>,
    /// The name of its tokens, with ${auth_method_type}, ${auth_method_name} and ${value.NAME}
    #[arg(long, value_name = "FORMAT")]
    token_name_format: Option<String>,
    /// The name on the web interface's sign-in button
    #[arg(long, value_name = "TEXT")]
    display_name: Option<String>,
    /// A description of the auth method
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Use it for logins that name no method
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    default: Option<bool>,
    /// The provider's configuration as JSON, @FILE, or `-` for standard input
    #[arg(long, value_name = "JSON")]
    config: Option<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    let path_of = |name: &str| format!("/v1/acl/auth-method/{}", encode(name));
    match command {
        Command::Create { name, fields } => fields.write(endpoint, "/v1/acl/auth-method", json!({ "Name": name })),
        Command::List { json } => endpoint.get::<Reply<Vec<Value>>>("/v1/acl/auth-methods")?.print(json, |methods| {
            let columns = ["Name", "Type", "Default"];
            table(columns, methods.iter().map(|method| columns.map(|field| show(&method[field]))))
        }),
        Command::Info { json, name } => endpoint.get::<Reply<Value>>(&path_of(&name))?.print(json, describe),
        Command::Update { fields, name } => {
            // The servers keep every other field that a request leaves out.
            let current: Value = endpoint.get(&path_of(&name))?;
            fields.write(endpoint, &path_of(&name), json!({ "Default": current["Default"] }))
        }
        Command::Delete { name } => {
            endpoint.delete::<IgnoredAny>(&path_of(&name))?;
            println!("ACL auth method {name} successfully deleted");
            Ok(())
        }
    }
}

impl Fields {
    fn write(self, endpoint: &Endpoint, path: &str, base: Value) -> Result<()> {
        let texts = [
            ("Type", self.kind),
            ("MaxTokenTTL", self.max_token_ttl),
            ("TokenLocality", self.token_locality),
            ("TokenNameFormat", self.token_name_format),
            ("DisplayName", self.display_name),
            ("Description", self.description),
        ];
        let mut request = with_fields(base, texts);
        if let Some(is_default) = self.default {
            request["Default"] = json!(is_default);
        }
        if let Some(config) = self.config {
            request["Config"] = read_config(&config)?;
        }
        endpoint.put_with_warnings::<Reply<Value>>(path, &request)?.print(self.json, describe)
    }
}

fn describe(method: Value) -> String {
    let labels = [
        ("Name", "Name"),
        ("Type", "Type"),
        ("Display Name", "DisplayName"),
        ("Description", "Description"),
        ("Locality", "TokenLocality"),
        ("Max Token TTL", "MaxTokenTTL"),
        ("Token Name Format", "TokenNameFormat"),
        ("Default", "Default"),
        ("Create Index", "CreateIndex"),
        ("Modify Index", "ModifyIndex"),
    ];
    let mut fields = Vec::from(labels.map(|(label, field)| (label, show(&method[field]))));
    fields.retain(|(_, value)| !value.is_empty());
    let config = method["Config"].as_object().into_iter().flatten().map(|(field, value)| (field.as_str(), show(value)));
    let config: Vec<_> = config.filter(|(_, value)| !["", "false"].contains(&value.as_str())).collect();
    format!("{}\n\nAuth Method Config\n{}", key_values(&fields), key_values(&config))
}
