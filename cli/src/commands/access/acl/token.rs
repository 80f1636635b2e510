//! `meshctl acl token`.

use crate::client::{Endpoint, encode};
use crate::commands::input::read_text_argument;
use crate::output::{Reply, key_values, or_empty, or_placeholder, table};
use anyhow::Result;
use clap::{Args, Subcommand, ValueEnum};
use nomad_api::replies::AclToken;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

#[derive(Subcommand)]
pub enum Command {
    /// Create a token and print it; its secret is shown only this once
    Create {
        /// A human-readable name
        #[arg(long, default_value = "")]
        name: String,
        /// The token type; a management token has all permissions
        #[arg(long = "type", value_enum, default_value = "client")]
        kind: TokenType,
        #[command(flatten)]
        grants: Grants,
        /// How long the token is valid, e.g. 8h [default: until it is deleted]
        #[arg(long)]
        ttl: Option<String>,
        /// Only recorded, for compatibility with Nomad: tokens are not replicated between regions
        #[arg(long, hide = true)]
        global: bool,
        /// The Secret ID, to import a token from another cluster; `-` reads standard input, `@file` a file [default: a
        /// generated one]
        #[arg(long)]
        secret: Option<String>,
        /// The Accessor ID [default: a generated one]
        #[arg(long)]
        accessor: Option<String>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// List the tokens, without their secrets
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Show a token
    #[command(alias = "read")]
    Info {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// The token's accessor ID
        accessor: String,
    },
    /// Replace a token's name, policies and roles
    Update {
        /// The new name
        #[arg(long)]
        name: Option<String>,
        #[command(flatten)]
        grants: Grants,
        /// The token's accessor ID
        accessor: String,
    },
    /// Delete a token and close all streams that use it
    Delete {
        /// The token's accessor ID
        accessor: String,
    },
    /// Show the token in use
    #[command(name = "self")]
    Own {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

#[derive(Clone, Copy, ValueEnum)]
pub enum TokenType {
    Client,
    Management,
}

/// The policies and roles of a client token.
#[derive(Args)]
pub struct Grants {
    /// A policy; may be repeated
    #[arg(long = "policy", value_name = "NAME")]
    policies: Vec<String>,
    /// A role by name; may be repeated
    #[arg(long = "role-name", value_name = "NAME")]
    role_names: Vec<String>,
    /// A role by ID; may be repeated
    #[arg(long = "role-id", value_name = "ID")]
    role_ids: Vec<String>,
}

impl Grants {
    fn roles(&self) -> Vec<Value> {
        let by_name = self.role_names.iter().map(|name| json!({ "Name": name }));
        by_name.chain(self.role_ids.iter().map(|id| json!({ "ID": id }))).collect()
    }
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    let path_of = |accessor: &str| format!("/v1/acl/token/{}", encode(accessor));
    match command {
        Command::Create { name, kind, grants, ttl, global, secret, accessor, json } => {
            let secret = secret.map(|secret| read_text_argument(&secret)).transpose()?.unwrap_or_default();
            let kind = match kind {
                TokenType::Client => "client",
                TokenType::Management => "management",
            };
            let request = json!({
                "Name": name,
                "Type": kind,
                "Policies": grants.policies,
                "Roles": grants.roles(),
                "ExpirationTTL": ttl,
                "Global": global,
                "SecretID": secret.trim(),
                "AccessorID": accessor.unwrap_or_default(),
            });
            print(&endpoint.put("/v1/acl/token", &request)?, json)
        }
        Command::List { json } => endpoint.get::<Reply<Vec<AclToken>>>("/v1/acl/tokens")?.print(json, token_table),
        Command::Info { json, accessor } => print(&endpoint.get(&path_of(&accessor))?, json),
        Command::Update { name, grants, accessor } => {
            let update = |current: AclToken| {
                json!({
                    "AccessorID": accessor,
                    "Name": name.clone().unwrap_or(current.name),
                    "Policies": grants.policies,
                    "Roles": grants.roles(),
                })
            };
            print(&endpoint.update_with_cas(&path_of(&accessor), update)?, false)
        }
        Command::Delete { accessor } => {
            endpoint.delete::<IgnoredAny>(&path_of(&accessor))?;
            println!("Token {accessor} successfully deleted");
            Ok(())
        }
        Command::Own { json } => print(&endpoint.get("/v1/acl/token/self")?, json),
    }
}

pub fn print(reply: &Reply<AclToken>, json: bool) -> Result<()> {
    reply.print(json, describe)
}

fn describe(token: AclToken) -> String {
    let roles: Vec<String> = token.roles.into_iter().flatten().map(|role| role.name).collect();
    let none = if token.kind == "management" { "n/a" } else { "<none>" };
    let mut fields = fields!["Accessor ID" => token.accessor_id];
    // The secret is only known right after the token was created.
    if !token.secret_id.is_empty() {
        fields.push(("Secret ID", token.secret_id));
    }
    fields.extend(fields![
        "Name" => token.name,
        "Type" => token.kind,
        "Global" => token.global,
        "Create Time" => or_empty(token.create_time),
        "Expiry Time" => token.expiration_time.as_deref().unwrap_or("<none>"),
        "Create Index" => token.create_index,
        "Modify Index" => token.modify_index,
        "Policies" => or_placeholder(token.policies.unwrap_or_default().join(","), none),
        "Roles" => or_placeholder(roles.join(","), none),
    ]);
    key_values(&fields)
}

fn token_table(tokens: Vec<AclToken>) -> String {
    let rows = tokens.into_iter().map(|AclToken { name, kind, global, accessor_id, expiration_time, .. }| {
        cells![name, kind, global, accessor_id, or_empty(expiration_time)]
    });
    table(["Name", "Type", "Global", "Accessor ID", "Expires"], rows)
}
