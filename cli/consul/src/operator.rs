//! `consul operator`: the Raft configuration and autopilot.

use super::api::Api;
use super::flags::Arguments;
use super::{Command, items, text};
use anyhow::{Context, Result, bail, ensure};
use cli_base::client::with_query;
use cli_base::output::table;
use serde_json::Value;

const AUTOPILOT: &str = "/v1/operator/autopilot/configuration";

pub(super) const COMMANDS: &[Command] = &[
    Command { name: "operator raft list-peers", usage: "", summary: "List the servers", flags: &[], run: list_peers },
    Command {
        name: "operator raft remove-peer",
        usage: "",
        summary: "Remove a server that has failed",
        flags: &[&[("address=IP:PORT", "Its RPC address"), ("id=ID", "Its ID")]],
        run: remove_peer,
    },
    Command {
        name: "operator raft transfer-leader",
        usage: "",
        summary: "Make another server the leader",
        flags: &[&[("id=ID", "The server [any other voter]")]],
        run: transfer_leader,
    },
    Command {
        name: "operator autopilot get-config",
        usage: "",
        summary: "Show autopilot's settings",
        flags: &[],
        run: get_config,
    },
    Command {
        name: "operator autopilot set-config",
        usage: "",
        summary: "Change autopilot's settings",
        flags: &[&[
            ("cleanup-dead-servers", "Remove failed servers automatically"),
            ("last-contact-threshold=DURATION", "The longest silence of a healthy server"),
            ("max-trailing-logs=COUNT", "How far a healthy server may lag"),
            ("min-quorum=COUNT", "The fewest servers that a cleanup leaves"),
            ("server-stabilization-time=DURATION", "How long a new server must be healthy before it votes"),
            ("redundancy-zone-tag=KEY", "A setting of Consul Enterprise"),
            ("disable-upgrade-migration", "A setting of Consul Enterprise"),
            ("upgrade-version-tag=KEY", "A setting of Consul Enterprise"),
        ]],
        run: set_config,
    },
];

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Switch,
    Number,
    Duration,
    Text,
}

/// Autopilot's settings: field, flag and type.
const SETTINGS: [(&str, &str, Kind); 8] = [
    ("CleanupDeadServers", "cleanup-dead-servers", Kind::Switch),
    ("LastContactThreshold", "last-contact-threshold", Kind::Duration),
    ("MaxTrailingLogs", "max-trailing-logs", Kind::Number),
    ("MinQuorum", "min-quorum", Kind::Number),
    ("ServerStabilizationTime", "server-stabilization-time", Kind::Duration),
    ("RedundancyZoneTag", "redundancy-zone-tag", Kind::Text),
    ("DisableUpgradeMigration", "disable-upgrade-migration", Kind::Switch),
    ("UpgradeVersionTag", "upgrade-version-tag", Kind::Text),
];

fn list_peers(api: &Api, _: &Arguments) -> Result<()> {
    let raft = api.get("/v1/operator/raft/configuration").context("Error getting peers")?;
    let row = |server: &Value| {
        let [node, id, address, voter, protocol] =
            ["Node", "ID", "Address", "Voter", "ProtocolVersion"].map(|field| text(&server[field]));
        cells![node, id, address, if server["Leader"] == true { "leader" } else { "follower" }, voter, protocol]
    };
    let rows = items(&raft["Servers"]).iter().map(row);
    println!("{}", table(["Node", "ID", "Address", "State", "Voter", "RaftProtocol"], rows));
    Ok(())
}

fn remove_peer(api: &Api, arguments: &Arguments) -> Result<()> {
    const FAILED: &str = "Error removing peer";
    let (key, value) = match (arguments.text("address"), arguments.text("id")) {
        (Some(address), None) => ("address", address),
        (None, Some(id)) => ("id", id),
        (None, None) => bail!("{FAILED}: an address or id is required for the peer to remove"),
        (Some(_), Some(_)) => bail!("{FAILED}: cannot give both an address and id"),
    };
    api.delete(&with_query("/v1/operator/raft/peer", [(key, Some(value))])).context(FAILED)?;
    println!("Removed peer with {key} {value:?}");
    Ok(())
}

fn transfer_leader(api: &Api, arguments: &Arguments) -> Result<()> {
    const FAILED: &str = "Error transferring leadership";
    let path = with_query("/v1/operator/raft/transfer-leader", [("id", arguments.text("id"))]);
    ensure!(api.write("POST", &path, ()).context(FAILED)?["Success"] == true, FAILED);
    println!("Success");
    Ok(())
}

fn get_config(api: &Api, _: &Arguments) -> Result<()> {
    let config = api.get(AUTOPILOT).context("Error querying Autopilot configuration")?;
    for (field, _, kind) in SETTINGS {
        let value = text(&config[field]);
        println!("{field} = {}", if kind == Kind::Text { format!("{value:?}") } else { value });
    }
    Ok(())
}

fn set_config(api: &Api, arguments: &Arguments) -> Result<()> {
    let Value::Object(mut config) = api.get(AUTOPILOT).context("Error querying for Autopilot configuration")? else {
        bail!("the response is not an autopilot configuration");
    };
    for (field, flag, kind) in SETTINGS {
        let value = match kind {
            Kind::Switch => arguments.switch(flag).map(Value::from),
            Kind::Number => arguments.number::<u64>(flag)?.map(Value::from),
            Kind::Duration => arguments.duration(flag)?.and(arguments.given(flag)).map(Value::from),
            Kind::Text => arguments.given(flag).map(Value::from),
        };
        config.extend(value.map(|value| (field.to_owned(), value)));
    }
    let path = format!("{AUTOPILOT}?cas={}", config.get("ModifyIndex").and_then(Value::as_u64).unwrap_or(0));
    let is_updated = api.put(&path, &config.into()).context("Error setting Autopilot configuration")?;
    ensure!(is_updated == true, "Configuration could not be atomically updated, please try again");
    println!("Configuration updated!");
    Ok(())
}
