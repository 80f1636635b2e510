//! `meshctl acl token`.

use super::warn_of_missing_policies;
use anyhow::Result;
use clap::{Args, Subcommand, ValueEnum};
use cli_base::client::{Endpoint, encode};
use cli_base::input::{non_empty_secret, read_text_argument};
use cli_base::output::{Reply, api_time, key_values, or_placeholder, table};
use cli_base::program::Program;
use nomad_api::replies::AclToken;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

#[derive(Subcommand)]
pub enum Command {
    /// Create a token and print it; unless the servers store secrets, its secret is shown only this once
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
        /// Make the token valid in the regions that replicate from this one, too
        #[arg(long)]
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
    /// Replace a token's name, policies and roles; under the name `nomad`, those without a flag stay
    Update {
        /// The new type
        #[arg(long = "type", value_parser = ["client", "management"])]
        kind: Option<String>,
        /// For compatibility with Nomad: fails unless the token is global already
        #[arg(long, hide = true)]
        global: bool,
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
            let secret = secret.map(|secret| non_empty_secret(&read_text_argument(&secret)?, "-secret")).transpose()?;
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
                "SecretID": secret.unwrap_or_default(),
                "AccessorID": accessor.unwrap_or_default(),
            });
            warn_of_missing_policies(endpoint, &grants.policies);
            print(&endpoint.put("/v1/acl/token", &request)?, json)
        }
        Command::List { json } => endpoint.get::<Reply<Vec<AclToken>>>("/v1/acl/tokens")?.print(json, token_table),
        Command::Info { json, accessor } => print(&endpoint.get(&path_of(&accessor))?, json),
        Command::Update { kind, global, name, grants, accessor } => {
            let is_global = || endpoint.get::<AclToken>(&path_of(&accessor)).map(|token| token.global);
            anyhow::ensure!(!global || is_global()?, "a token cannot become global; create another one");
            let keeps = Program::current() == Program::Nomad && kind.as_deref() != Some("management");
            let update = |current: AclToken| {
                let roles = grants.roles();
                json!({
                    "AccessorID": accessor,
                    "Name": name.clone().unwrap_or(current.name),
                    "Type": kind.clone().unwrap_or(current.kind),
                    "Global": current.global,
                    "Policies": if keeps && grants.policies.is_empty() { json!(current.policies) } else { json!(grants.policies) },
                    "Roles": if keeps && roles.is_empty() { json!(current.roles) } else { json!(roles) },
                })
            };
            warn_of_missing_policies(endpoint, &grants.policies);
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
    if !token.secret_id.is_empty() {
        fields.push(("Secret ID", token.secret_id));
    }
    fields.extend(fields![
        "Name" => token.name,
        "Type" => token.kind,
        "Global" => token.global,
        "Create Time" => api_time(token.create_time),
        "Expiry Time" => or_placeholder(api_time(token.expiration_time), "<none>"),
        "Create Index" => token.create_index,
        "Modify Index" => token.modify_index,
        "Policies" => or_placeholder(token.policies.unwrap_or_default().join(","), none),
        "Roles" => or_placeholder(roles.join(","), none),
    ]);
    key_values(&fields)
}

fn token_table(tokens: Vec<AclToken>) -> String {
    let rows = tokens.into_iter().map(|AclToken { name, kind, global, accessor_id, expiration_time, .. }| {
        cells![name, kind, global, accessor_id, api_time(expiration_time)]
    });
    table(["Name", "Type", "Global", "Accessor ID", "Expires"], rows)
}
