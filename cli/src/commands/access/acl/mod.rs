//! `meshctl acl`: tokens, policies and roles.

use crate::client::{Endpoint, encode};
use crate::commands::store::kv::read_text_argument;
use crate::output::json::{joined, list, print_json, text};
use crate::output::table::{columns, key_values, row};
use anyhow::Result;
use clap::{Args, Subcommand, ValueEnum};
use serde_json::{Value, json};
use std::path::PathBuf;

#[derive(Subcommand)]
pub enum Command {
    /// Create the first management token, which is possible once. As root on a server, this needs no other token
    Bootstrap {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// A file with the token's secret, which is a UUID; `-` reads it from standard input [default: a new one]
        file: Option<PathBuf>,
    },
    /// Manage policies, which say what tokens may do
    #[command(subcommand)]
    Policy(PolicyCommand),
    /// Create, show and delete tokens
    #[command(subcommand)]
    Token(TokenCommand),
    /// Manage roles, which are named groups of policies
    #[command(subcommand)]
    Role(RoleCommand),
}

#[derive(Subcommand)]
pub enum PolicyCommand {
    /// Create or replace a policy; `-` reads the rules from standard input
    Apply {
        /// What the policy is for
        #[arg(long, default_value = "")]
        description: String,
        #[command(flatten)]
        tasks: JobAcl,
        /// The policy's name
        name: String,
        /// A file with Nomad's blocks and Consul's rules, in HCL or JSON
        file: String,
    },
    /// List the policies that you may see
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Show a policy with its rules
    #[command(alias = "read")]
    Info {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// The policy's name
        name: String,
    },
    /// Delete a policy; tokens that name it lose what it allows
    Delete {
        /// The policy's name
        name: String,
    },
}

/// The tasks that have a policy by their own identity, which they send as their token.
#[derive(Args)]
pub struct JobAcl {
    /// Give the policy to the tasks of this job in -namespace
    #[arg(long, value_name = "JOB")]
    job: Option<String>,
    /// Only to the tasks of this group
    #[arg(long, value_name = "GROUP", requires = "job")]
    group: Option<String>,
    /// Only to this task
    #[arg(long, value_name = "TASK", requires = "group")]
    task: Option<String>,
}

impl JobAcl {
    fn to_json(&self, namespace: Option<String>) -> Option<Value> {
        let Self { job, group, task } = self;
        let namespace = namespace.unwrap_or_else(|| model::namespace::DEFAULT.to_owned());
        job.as_ref().map(|job| json!({ "Namespace": namespace, "JobID": job, "Group": group, "Task": task }))
    }
}

#[derive(Clone, Copy, ValueEnum)]
pub enum TokenType {
    Client,
    Management,
}

/// The policies and roles of a client token.
#[derive(Args)]
pub struct Grants {
    /// May be given several times
    #[arg(long = "policy", value_name = "NAME")]
    policies: Vec<String>,
    /// May be given several times
    #[arg(long = "role-name", value_name = "NAME")]
    role_names: Vec<String>,
    /// May be given several times
    #[arg(long = "role-id", value_name = "ID")]
    role_ids: Vec<String>,
}

impl Grants {
    fn roles(&self) -> Vec<Value> {
        let by_name = self.role_names.iter().map(|name| json!({ "Name": name }));
        by_name.chain(self.role_ids.iter().map(|id| json!({ "ID": id }))).collect()
    }
}

#[derive(Subcommand)]
pub enum TokenCommand {
    /// Create a token and print it; its secret is shown only this once
    Create {
        /// A name to recognize it by
        #[arg(long, default_value = "")]
        name: String,
        /// A management token may do everything
        #[arg(long = "type", value_enum, default_value = "client")]
        kind: TokenType,
        #[command(flatten)]
        grants: Grants,
        /// How long the token is valid, e.g. 8h [default: until it is deleted]
        #[arg(long)]
        ttl: Option<String>,
        /// Only shown with the token, for scripts written for Nomad: each region has tokens of its own
        #[arg(long, hide = true)]
        global: bool,
        /// The Secret ID of a token from another cluster, so that its users need not change anything; `-` reads it from
        /// standard input, `@file` from a file [default: a new one]
        #[arg(long)]
        secret: Option<String>,
        /// Its Accessor ID [default: a new one]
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
    /// Delete a token, and end every stream that was opened with it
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

#[derive(Subcommand)]
pub enum RoleCommand {
    /// Create a role
    Create {
        /// A name to recognize it by
        #[arg(long)]
        name: String,
        /// What the role is for
        #[arg(long, default_value = "")]
        description: String,
        /// May be given several times
        #[arg(long = "policy", value_name = "NAME", required = true)]
        policies: Vec<String>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// List the roles that you may see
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
        /// Look the role up by its name instead of its id
        #[arg(long)]
        by_name: bool,
        /// The role's ID
        id: String,
    },
    /// Change a role; whatever is not given stays as it is
    Update {
        /// The new name
        #[arg(long)]
        name: Option<String>,
        /// The new description
        #[arg(long)]
        description: Option<String>,
        /// Replaces the role's policies; may be given several times
        #[arg(long = "policy", value_name = "NAME")]
        policies: Vec<String>,
        /// The role's ID
        id: String,
    },
    /// Delete a role; its tokens lose what it allows
    Delete {
        /// The role's ID
        id: String,
    },
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    match command {
        Command::Bootstrap { json, file } => {
            let secret_file = file.map(|file| crate::commands::workloads::job::file::read(&file)).transpose()?;
            let body = secret_file.map_or_else(|| json!({}), |(_, secret)| json!({ "BootstrapSecret": secret.trim() }));
            print_token(&endpoint.put("/v1/acl/bootstrap", &body)?, json);
            Ok(())
        }
        Command::Policy(command) => policy(endpoint, command),
        Command::Token(command) => token(endpoint, command),
        Command::Role(command) => role(endpoint, command),
    }
}

fn policy(endpoint: &Endpoint, command: PolicyCommand) -> Result<()> {
    let path_of = |name: &str| format!("/v1/acl/policy/{}", encode(name));
    match command {
        PolicyCommand::Apply { description, tasks, name, file } => {
            let tasks = tasks.to_json(endpoint.namespace());
            let rules = read_rules(&file)?;
            let body = json!({ "Name": name, "Description": description, "Rules": rules, "JobACL": tasks });
            let _: Value = endpoint.put(&path_of(&name), &body)?;
            println!("Successfully wrote \"{name}\" ACL policy!");
        }
        PolicyCommand::List { json } => {
            let policies: Value = endpoint.get("/v1/acl/policies")?;
            if json { print_json(&policies) } else { println!("{}", table(&policies, ["Name", "Description"])) }
        }
        PolicyCommand::Info { json, name } => {
            let policy: Value = endpoint.get(&path_of(&name))?;
            if json {
                print_json(&policy);
            } else {
                let mut fields = ["Name", "Description", "CreateIndex", "ModifyIndex"]
                    .map(|field| (field, text(&policy, field)))
                    .to_vec();
                fields.extend(job_acl_text(&policy).map(|tasks| ("Tasks", tasks)));
                println!("{}\n\nRules\n\n{}", key_values(&fields), text(&policy, "Rules").trim_end());
            }
        }
        PolicyCommand::Delete { name } => {
            let _: Value = endpoint.delete(&path_of(&name))?;
            println!("Successfully deleted {name} policy!");
        }
    }
    Ok(())
}

/// The tasks that have the policy by their identity, as `namespace/job/group/task`.
fn job_acl_text(policy: &Value) -> Option<String> {
    let tasks = policy.get("JobACL").filter(|tasks| !tasks.is_null())?;
    let parts = ["Namespace", "JobID", "Group", "Task"].map(|field| text(tasks, field));
    Some(parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("/"))
}

fn read_rules(file: &str) -> Result<String> {
    read_text_argument(&if file == "-" { file.to_owned() } else { format!("@{file}") })
}

fn token(endpoint: &Endpoint, command: TokenCommand) -> Result<()> {
    let path_of = |accessor: &str| format!("/v1/acl/token/{}", encode(accessor));
    match command {
        TokenCommand::Create { name, kind, grants, ttl, global, secret, accessor, json } => {
            let secret = secret.map(|secret| read_text_argument(&secret)).transpose()?.unwrap_or_default();

            let kind = match kind {
                TokenType::Client => "client",
                TokenType::Management => "management",
            };
            let body = json!({
                "Name": name,
                "Type": kind,
                "Policies": grants.policies,
                "Roles": grants.roles(),
                "ExpirationTTL": ttl,
                "Global": global,
                "SecretID": secret.trim(),
                "AccessorID": accessor.unwrap_or_default(),
            });
            print_token(&endpoint.put("/v1/acl/token", &body)?, json);
        }
        TokenCommand::List { json } => {
            let tokens: Value = endpoint.get("/v1/acl/tokens")?;
            if json { print_json(&tokens) } else { println!("{}", token_table(&tokens)) }
        }
        TokenCommand::Info { json, accessor } => print_token(&endpoint.get(&path_of(&accessor))?, json),
        TokenCommand::Update { name, grants, accessor } => {
            let edited = |current: Value| {
                json!({
                    "AccessorID": accessor,
                    "Name": name.clone().unwrap_or_else(|| text(&current, "Name")),
                    "Policies": grants.policies,
                    "Roles": grants.roles(),
                })
            };
            print_token(&endpoint.update_with_cas(&path_of(&accessor), edited)?, false);
        }
        TokenCommand::Delete { accessor } => {
            let _: Value = endpoint.delete(&path_of(&accessor))?;
            println!("Token {accessor} successfully deleted");
        }
        TokenCommand::Own { json } => print_token(&endpoint.get("/v1/acl/token/self")?, json),
    }
    Ok(())
}

fn print_token(token: &Value, as_json: bool) {
    if as_json {
        return print_json(token);
    }
    let or = |text: String, none: &str| if text.is_empty() { none.to_owned() } else { text };
    let roles: Vec<String> = list(&token["Roles"]).iter().map(|role| text(role, "Name")).collect();
    let is_management = token["Type"] == "management";
    let none = if is_management { "n/a" } else { "<none>" };
    let mut fields = vec![("Accessor ID", text(token, "AccessorID"))];
    // The secret is only known right after the token was created.
    fields
        .extend(Some(text(token, "SecretID")).filter(|secret| !secret.is_empty()).map(|secret| ("Secret ID", secret)));
    fields.extend([
        ("Name", text(token, "Name")),
        ("Type", text(token, "Type")),
        ("Global", text(token, "Global")),
        ("Create Time", text(token, "CreateTime")),
        ("Expiry Time", or(text(token, "ExpirationTime"), "<none>")),
        ("Create Index", text(token, "CreateIndex")),
        ("Modify Index", text(token, "ModifyIndex")),
        ("Policies", or(joined(&token["Policies"]), none)),
        ("Roles", or(roles.join(","), none)),
    ]);
    println!("{}", key_values(&fields));
}

fn token_table(tokens: &Value) -> String {
    let mut rows = vec![row(["Name", "Type", "Global", "Accessor ID", "Expires"])];
    for token in list(tokens) {
        let fields = ["Name", "Type", "Global", "AccessorID", "ExpirationTime"];
        rows.push(fields.map(|field| text(token, field)).to_vec());
    }
    columns(&rows)
}

fn table<const N: usize>(rows: &Value, fields: [&str; N]) -> String {
    let cells = list(rows).iter().map(|found| fields.map(|field| text(found, field)).to_vec());
    columns(&[row(fields)].into_iter().chain(cells).collect::<Vec<_>>())
}

fn role(endpoint: &Endpoint, command: RoleCommand) -> Result<()> {
    let path_of = |id: &str| format!("/v1/acl/role/{}", encode(id));
    let links = |names: &[String]| -> Vec<Value> { names.iter().map(|name| json!({ "Name": name })).collect() };
    match command {
        RoleCommand::Create { name, description, policies, json } => {
            let body = json!({ "Name": name, "Description": description, "Policies": links(&policies) });
            print_role(&endpoint.put("/v1/acl/role", &body)?, json);
        }
        RoleCommand::List { json } => {
            let roles: Value = endpoint.get("/v1/acl/roles")?;
            if json { print_json(&roles) } else { println!("{}", table(&roles, ["ID", "Name", "Description"])) }
        }
        RoleCommand::Info { json, by_name, id } => {
            let path = if by_name { format!("/v1/acl/role/name/{}", encode(&id)) } else { path_of(&id) };
            print_role(&endpoint.get(&path)?, json);
        }
        RoleCommand::Update { name, description, policies, id } => {
            let edited = |current: Value| {
                json!({
                    "ID": id,
                    "Name": name.clone().unwrap_or_else(|| text(&current, "Name")),
                    "Description": description.clone().unwrap_or_else(|| text(&current, "Description")),
                    "Policies": if policies.is_empty() { current["Policies"].clone() } else { json!(links(&policies)) },
                })
            };
            print_role(&endpoint.update_with_cas(&path_of(&id), edited)?, false);
        }
        RoleCommand::Delete { id } => {
            let _: Value = endpoint.delete(&path_of(&id))?;
            println!("ACL role {id} successfully deleted");
        }
    }
    Ok(())
}

fn print_role(role: &Value, as_json: bool) {
    if as_json {
        return print_json(role);
    }
    let policies: Vec<String> = list(&role["Policies"]).iter().map(|policy| text(policy, "Name")).collect();
    let fields = [
        ("ID", text(role, "ID")),
        ("Name", text(role, "Name")),
        ("Description", text(role, "Description")),
        ("Policies", policies.join(",")),
        ("Create Index", text(role, "CreateIndex")),
        ("Modify Index", text(role, "ModifyIndex")),
    ];
    println!("{}", key_values(&fields));
}
