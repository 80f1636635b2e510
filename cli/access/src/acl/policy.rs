//! `meshctl acl policy`.

use anyhow::Result;
use clap::{Args, Subcommand};
use cli_base::client::{Endpoint, encode};
use cli_base::input::read_text_argument;
use cli_base::output::{Reply, key_values, table};
use nomad_api::replies::{AclPolicy, AclPolicyListStub, JobAcl};
use serde::de::IgnoredAny;
use serde_json::{Value, json};

#[derive(Subcommand)]
pub enum Command {
    /// Create or replace a policy; `-` reads the rules from standard input
    Apply {
        /// A description of the policy
        #[arg(long, default_value = "")]
        description: String,
        #[command(flatten)]
        workload: Workload,
        /// The policy's name
        name: String,
        /// A file with Nomad or Consul ACL rules, in HCL or JSON
        file: String,
    },
    /// List the policies that you can read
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
    /// Delete a policy; tokens that have it lose its permissions
    Delete {
        /// The policy's name
        name: String,
    },
}

/// The workload identities that a policy is attached to.
#[derive(Args)]
pub struct Workload {
    /// Attach the policy to the workload identities of this job in -namespace
    #[arg(long, value_name = "JOB")]
    job: Option<String>,
    /// Limit it to this group
    #[arg(long, value_name = "GROUP", requires = "job")]
    group: Option<String>,
    /// Limit it to this task
    #[arg(long, value_name = "TASK", requires = "group")]
    task: Option<String>,
}

impl Workload {
    fn to_json(&self, namespace: Option<String>) -> Option<Value> {
        let Self { job, group, task } = self;
        let namespace = namespace.unwrap_or_else(|| model::namespace::DEFAULT.to_owned());
        job.as_ref().map(|job| json!({ "Namespace": namespace, "JobID": job, "Group": group, "Task": task }))
    }
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    let path_of = |name: &str| format!("/v1/acl/policy/{}", encode(name));
    match command {
        Command::Apply { description, workload, name, file } => {
            let rules = read_text_argument(&if file == "-" { file } else { format!("@{file}") })?;
            let workload = workload.to_json(endpoint.namespace());
            let request = json!({ "Name": name, "Description": description, "Rules": rules, "JobACL": workload });
            endpoint.put::<IgnoredAny>(&path_of(&name), &request)?;
            println!("Successfully wrote \"{name}\" ACL policy!");
        }
        Command::List { json } => {
            endpoint.get::<Reply<Vec<AclPolicyListStub>>>("/v1/acl/policies")?.print(json, |all| {
                table(["Name", "Description"], all.iter().map(|policy| cells![policy.name, policy.description]))
            })?
        }
        Command::Info { json, name } => endpoint.get::<Reply<AclPolicy>>(&path_of(&name))?.print(json, describe)?,
        Command::Delete { name } => {
            endpoint.delete::<IgnoredAny>(&path_of(&name))?;
            println!("Successfully deleted {name} policy!");
        }
    }
    Ok(())
}

fn describe(policy: AclPolicy) -> String {
    let mut fields = fields![
        "Name" => policy.name,
        "Description" => policy.description,
        "CreateIndex" => policy.create_index,
        "ModifyIndex" => policy.modify_index,
    ];
    if let Some(JobAcl { namespace, job_id, group, task }) = policy.job_acl {
        let parts: Vec<String> = [namespace, job_id, group, task].into_iter().filter(|part| !part.is_empty()).collect();
        fields.push(("Associated Workload", parts.join("/")));
    }
    format!("{}\n\nRules\n\n{}", key_values(&fields), policy.rules.trim_end())
}
