//! `meshctl operator stores`: which cluster owns the stores for backups and snapshots.

use anyhow::{Result, ensure};
use clap::Args;
use cli_base::client::Endpoint;
use cli_base::output::{Reply, table};
use cli_base::prompt;
use nomad_api::{StoreState, StoreStatus, StoresRequest};
use std::collections::BTreeMap;
use std::time::Duration;

/// Every node asks its stores.
const TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Args)]
pub struct Options {
    /// Take the stores from the lost cluster that this one was restored from. Never do this in a drill
    #[arg(long)]
    take_over: bool,
    /// Go on with the stores whose content is missing, as if they were new
    #[arg(long)]
    start_anew: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Only the backup store of this name
    name: Option<String>,
}

pub fn run(endpoint: &Endpoint, options: Options) -> Result<()> {
    let Options { take_over, start_anew, json, name } = options;
    if take_over && prompt::is_interactive() {
        let question =
            "Their owner then makes no more backups, and this cluster expires the existing ones. Take the stores?";
        ensure!(prompt::confirm(question)?, "nothing was changed");
    }
    let request = StoresRequest { name: name.unwrap_or_default(), take_over, start_anew };
    let reply: Reply<Vec<StoreStatus>> = endpoint.with_timeout(TIMEOUT).put("/v1/volumes/stores", &request)?;
    let all: Vec<StoreStatus> = serde_json::from_value(reply.json().clone())?;
    reply.print(json, |all| describe(&all))?;

    if take_over || start_anew {
        let has_problem = all.iter().filter_map(|store| store.state).any(|state| state.problem().is_some());
        ensure!(!has_problem, "some stores are not this cluster's yet; their state says what they need");
        ensure!(
            all.iter().all(|store| store.state.is_some()),
            "some machines could not examine a store; repeat the command once they can, or have been removed"
        );
    }
    Ok(())
}

/// One row for the machines that find the same.
fn describe(all: &[StoreStatus]) -> String {
    if all.is_empty() {
        return "No stores".to_owned();
    }
    let mut machines: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for store in all {
        let state = match store.state {
            None => format!("unknown: {}", store.error),
            Some(StoreState::New) => "has no owner yet".to_owned(),
            Some(state) => state.problem().unwrap_or("belongs to this cluster").to_owned(),
        };
        machines.entry((&store.name, &store.destination, state)).or_default().push(&store.machine);
    }
    let rows = machines.into_iter().map(|((name, destination, state), names)| {
        let seen_by = if names.len() > 3 { format!("{} nodes", names.len()) } else { names.join(",") };
        cli_base::cells![name, destination, seen_by, state]
    });
    table(["Name", "Destination", "Seen By", "State"], rows)
}
