//! `meshctl server`: lists the servers. The commands that run one are in [`crate::daemon`].

use crate::client::Endpoint;
use crate::daemon;
use crate::output::{or_empty, print_json, table};
use anyhow::Result;
use clap::Subcommand;
use nomad_api::{AgentMember, AgentMembers};
use serde::Deserialize;
use serde_json::Value;

#[derive(Subcommand)]
pub enum Command {
    #[command(flatten)]
    Daemon(Box<daemon::ServerCommand>),
    /// List the servers
    Members {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// Ignored, for compatibility with Nomad: the table is always the detailed one
        #[arg(long, hide = true)]
        detailed: bool,
    },
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    match command {
        Command::Daemon(command) => daemon::server(*command),
        Command::Members { json, .. } => members(endpoint, json),
    }
}

/// An [`AgentMembers`] whose members are left as the server sent them.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RawMembers {
    members: Value,
}

fn members(endpoint: &Endpoint, json: bool) -> Result<()> {
    const PATH: &str = "/v1/agent/members";
    if json {
        print_json(&endpoint.get::<RawMembers>(PATH)?.members);
        return Ok(());
    }
    let reply: AgentMembers = endpoint.get(PATH)?;
    let leader: Option<String> = endpoint.get("/v1/status/leader")?;
    let rows = reply.members.iter().map(|AgentMember { name, addr, port, status, tags, .. }| {
        let is_leader = leader == Some(format!("{addr}:{port}"));
        let tag = |key: &str| or_empty(tags.get(key));
        cells![name, addr, port, status, is_leader, tag("build"), tag("feature_level"), tag("dc"), tag("region")]
    });
    let heading = ["Name", "Address", "Port", "Status", "Leader", "Build", "Level", "Datacenter", "Region"];
    println!("{}", table(heading, rows));
    if let Some(notice) = upgrade_notice(&reply) {
        println!("\n{notice}");
    }
    Ok(())
}

/// A notice while some servers support a higher feature level than the cluster uses.
fn upgrade_notice(reply: &AgentMembers) -> Option<String> {
    let level = Some(reply.mesh_feature_level).filter(|level| *level > 0)?;
    let mut supported = reply.members.iter().filter_map(|member| member.tags.get("feature_level")?.parse::<u32>().ok());
    supported
        .any(|supported| supported > level)
        .then(|| format!("The cluster uses feature level {level} until every server supports a higher one."))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::mock::decode;
    use serde_json::json;

    #[test]
    fn servers_of_two_releases_cause_a_notice() {
        let notice = |levels: [&str; 2]| {
            let members = levels.map(|level| json!({ "Tags": { "feature_level": level } }));
            upgrade_notice(&decode(json!({ "MeshFeatureLevel": 8, "Members": members })))
        };
        assert_eq!(notice(["8", "8"]), None);
        assert!(notice(["8", "9"]).is_some_and(|line| line.contains("uses feature level 8 until")));
        assert_eq!(upgrade_notice(&AgentMembers::default()), None, "the reply has no level");
    }
}
