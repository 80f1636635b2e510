//! `meshctl agent-info`: the statistics of the server or agent that the address leads to.

use anyhow::Result;
use cli_base::client::Endpoint;
use cli_base::output::{self, Reply};
use serde::Deserialize;
use std::collections::BTreeMap;

#[derive(Deserialize)]
struct AgentStats {
    stats: BTreeMap<String, BTreeMap<String, String>>,
}

pub fn run(endpoint: &Endpoint, json: bool) -> Result<()> {
    endpoint.get::<Reply<AgentStats>>("/v1/agent/self")?.print(json, |AgentStats { stats }| {
        let section = |(name, values): (String, BTreeMap<String, String>)| {
            std::iter::once(name).chain(values.into_iter().map(|(key, value)| format!("  {key} = {value}")))
        };
        output::lines(&stats.into_iter().flat_map(section).collect::<Vec<_>>())
    })
}
