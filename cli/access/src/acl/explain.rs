//! `meshctl acl explain`: whether a token may do something, and which rule decides.

use anyhow::Result;
use clap::Args;
use cli_base::client::{Endpoint, with_query};
use cli_base::output::{Reply, key_values};
use nomad_api::replies::{AclExplanation, AclRuleSource};
use std::process::ExitCode;

/// The resources that only Consul's API has.
const CONSUL_RESOURCES: [&str; 6] = ["key:", "session:", "query:", "event:", "intentions:", "mesh:"];
/// 1 is for errors.
const DENIED: u8 = 2;

#[derive(Args)]
pub struct Options {
    /// A capability in the namespace such as `submit-job`, RESOURCE:ACCESS such as `variables:read`, `key:write` or
    /// `node:read`, or `management`
    action: String,
    /// The resource's name, key or path [default: all resources]
    name: Option<String>,
    /// The token's accessor ID, or `anonymous`; needs `acl:read` [default: your own token]
    #[arg(long, value_name = "ID")]
    accessor: Option<String>,
    /// Ask about Consul's API, as is done for keys, sessions, queries, events, intentions and `mesh`
    #[arg(long)]
    consul: bool,
    /// Ask about every key that starts with the name
    #[arg(long)]
    recurse: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub fn run(endpoint: &Endpoint, options: &Options) -> Result<ExitCode> {
    let is_consul = options.consul || CONSUL_RESOURCES.iter().any(|resource| options.action.starts_with(resource));
    let path = if is_consul { "/v1/mesh/consul/acl/explain" } else { "/v1/acl/explain" };
    let query = [
        ("action", Some(options.action.as_str())),
        ("name", options.name.as_deref()),
        ("accessor", options.accessor.as_deref()),
        ("recurse", options.recurse.then_some("true")),
    ];
    let reply: Reply<AclExplanation> = endpoint.get(&with_query(path, query))?;
    reply.print(options.json, describe)?;
    Ok(if reply.decode()?.allowed { ExitCode::SUCCESS } else { ExitCode::from(DENIED) })
}

fn describe(explanation: AclExplanation) -> String {
    let mut fields = fields![
        "Result" => if explanation.allowed { "allowed" } else { "denied" },
        "Caller" => explanation.token.label,
        "Permission" => explanation.permission,
        "Reason" => explanation.reason,
    ];
    fields.extend(explanation.rule.map(|rule| ("Rule", rule)));
    fields.extend(explanation.sources.iter().map(|source| ("From", describe_source(source))));
    key_values(&fields)
}

fn describe_source(AclRuleSource { policy, direct, roles }: &AclRuleSource) -> String {
    let roles: Vec<String> = roles.iter().map(|role| format!("role {role:?}")).collect();
    match (direct, roles.join(" and ").as_str()) {
        (_, "") => policy.clone(),
        (true, roles) => format!("{policy}, directly and through {roles}"),
        (false, roles) => format!("{policy}, through {roles}"),
    }
}
