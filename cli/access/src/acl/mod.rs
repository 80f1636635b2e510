//! `meshctl acl`: tokens, policies and roles.

mod explain;
mod policy;
mod role;
mod token;

pub use token::print as print_token;

use super::sso;
use anyhow::Result;
use clap::Subcommand;
use cli_base::client::Endpoint;
use cli_base::input::read_file;
use cli_base::success;
use nomad_api::replies::AclPolicyListStub;
use serde_json::json;
use std::path::PathBuf;
use std::process::ExitCode;

#[derive(Subcommand)]
pub enum Command {
    /// Create the initial management token; possible only once. Root on a server needs no other token for it
    Bootstrap {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// A file with the token's secret; `-` reads standard input [default: a generated one]
        file: Option<PathBuf>,
    },
    /// Manage ACL policies
    #[command(subcommand)]
    Policy(policy::Command),
    /// Manage ACL tokens
    #[command(subcommand)]
    Token(token::Command),
    /// Manage ACL roles, which are named sets of policies
    #[command(subcommand)]
    Role(role::Command),
    /// Manage auth methods, which let people and CI jobs log in through an identity provider
    #[command(subcommand)]
    AuthMethod(sso::methods::Command),
    /// Manage binding rules, which give roles and policies to logins
    #[command(subcommand)]
    BindingRule(sso::rules::Command),
    /// Say whether a token may do something, and which rule decides; the exit code is 2 if it may not
    Explain(explain::Options),
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<ExitCode> {
    success(match command {
        Command::Explain(options) => return explain::run(endpoint, &options),
        Command::Bootstrap { json, file } => {
            let secret = file.map(|file| read_file(&file)).transpose()?;
            let secret = secret.map(|(name, secret)| cli_base::input::non_empty_secret(&secret, &name)).transpose()?;
            let request = secret.map_or_else(|| json!({}), |secret| json!({ "BootstrapSecret": secret }));
            token::print(&endpoint.put("/v1/acl/bootstrap", &request)?, json)
        }
        Command::Policy(command) => policy::run(endpoint, command),
        Command::Token(command) => token::run(endpoint, command),
        Command::Role(command) => role::run(endpoint, command),
        Command::AuthMethod(command) => sso::methods::run(endpoint, command),
        Command::BindingRule(command) => sso::rules::run(endpoint, command),
    })
}

/// Tokens and roles may name policies that are written later, so the servers accept a typo.
fn warn_of_missing_policies(endpoint: &Endpoint, names: &[String]) {
    if names.is_empty() {
        return;
    }
    let Ok(known) = endpoint.get::<Vec<AclPolicyListStub>>("/v1/acl/policies") else { return };
    for name in names.iter().filter(|name| known.iter().all(|policy| policy.name != **name)) {
        eprintln!("warning: policy {name:?} does not exist; it grants nothing until `acl policy apply` creates it");
    }
}
