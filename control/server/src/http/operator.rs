//! Cluster operations: servers, leadership and join tokens.

use super::answer::{Answer, HttpError, json, show};
use super::body::Whole;
use super::options::Options;
use crate::cluster::membership::MembershipError;
use crate::cluster::regions;
use crate::raft::replica::{ProposeError, ServerState};
use crate::startup::{TokenRequest, create_token as make_token};
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use catalog::Catalog;
use futures::future::join_all;
use http_util::{parse_duration, read_body};
use model::{Index, Role, ServerId, ServerRecord, Table};
use serde::Deserialize;
use serde_json::{Value, json as json_value};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

type Shared = State<Arc<ServerState>>;

pub(super) async fn leader(State(member): Shared, options: Options) -> Answer {
    let address = member.leader_address().map(|address| address.to_string()).unwrap_or_default();
    Ok(json(&member, &options, Index::default(), &address))
}

pub(super) async fn peers(State(member): Shared, options: Options) -> Answer {
    show(&member, &options, &[Table::Servers], |catalog| {
        let voters = member.status.borrow().voters.clone();
        let servers = catalog.servers().filter(|server| voters.contains(&server.id.0));
        Ok(servers.map(|server| server.rpc_address.to_string()).collect::<Vec<_>>())
    })
    .await
}

pub(super) async fn raft_configuration(State(member): Shared, options: Options) -> Answer {
    show(&member, &options, &[Table::Servers], |catalog| {
        let status = member.raft.status();
        let servers = raft_servers(catalog, &status, |id| member.peers.address(id));
        Ok(nomad_api::RaftConfiguration { servers, index: status.applied })
    })
    .await
}

/// Removes a server given by `?id=` or `?address=`, as in Nomad.
pub(super) async fn remove_peer(State(member): Shared, options: Options) -> Answer {
    let id = named_server(&member, &options).await?.ok_or_else(|| {
        HttpError::bad_request("Must specify either ?id with the server's ID or ?address with its address")
    })?;
    member.remove_server(id).await?;
    Ok(json(&member, &options, Index::default(), &()))
}

/// Removes a failed server by its name. A server that is alive is refused: in Nomad it would rejoin
/// at once through gossip, but here it would be removed permanently.
pub(super) async fn force_leave(State(member): Shared, options: Options) -> Answer {
    let name = options.get("node").ok_or_else(|| HttpError::bad_request("node: say which server, by its name"))?;
    member.read_barrier().await?;
    // Nomad's server names end with the region.
    let name = name.strip_suffix(&format!(".{}", member.region)).unwrap_or(name);
    let known = member.snapshot().servers().find(|server| server.name == name).map(|server| server.id);
    let id = known.ok_or_else(|| HttpError::not_found(format!("node: no server is called `{name}`")))?;
    if id == member.id || member.hello_of(id).await.is_some() {
        return Err(HttpError::bad_request(format!(
            "node: `{name}` is alive, so it stays; `meshctl operator raft remove-peer -peer-id {id}` removes it all the same"
        )));
    }
    member.remove_server(id).await?;
    Ok(json(&member, &options, Index::default(), &()))
}

pub(super) async fn transfer_leadership(State(member): Shared, options: Options) -> Answer {
    let to = named_server(&member, &options).await?;
    member.transfer_leadership(to).await?;
    Ok(json(&member, &options, Index::default(), &()))
}

async fn named_server(member: &ServerState, options: &Options) -> Result<Option<ServerId>, HttpError> {
    match (options.get("id"), options.get("address")) {
        (Some(_), Some(_)) => Err(HttpError::bad_request("give either ?id or ?address, not both")),
        (Some(id), None) => match id.parse() {
            Ok(id) => Ok(Some(ServerId(id))),
            Err(_) => Err(HttpError::bad_request(format!("id: `{id}` is no server's id, which is a number"))),
        },
        (None, Some(address)) => {
            member.read_barrier().await?;
            let catalog = member.snapshot();
            let known = catalog.servers().find(|server| server.rpc_address.to_string() == address);
            let missing = || HttpError::not_found(format!("address: no server is at `{address}`"));
            known.map(|server| Some(server.id)).ok_or_else(missing)
        }
        (None, None) => Ok(None),
    }
}

impl From<MembershipError> for HttpError {
    fn from(error: MembershipError) -> Self {
        let text = error.to_string();
        match error {
            MembershipError::Unknown(_) => Self::not_found(text),
            MembershipError::Refused(_) => Self::bad_request(text),
            MembershipError::NotLeader | MembershipError::Unavailable(_) => Self::internal(text),
        }
    }
}

/// The listed servers, and removed ones that still vote. Without the latter, clients could not
/// determine the majority.
fn raft_servers(
    catalog: &Catalog,
    status: &consensus::Status,
    address: impl Fn(ServerId) -> Option<SocketAddr>,
) -> Vec<nomad_api::RaftServer> {
    let show = |id: ServerId, node: &str, address: Option<SocketAddr>| nomad_api::RaftServer {
        id: id.to_string(),
        node: node.to_owned(),
        address: address.map(|address| address.to_string()).unwrap_or_default(),
        leader: status.leader == Some(id.0),
        voter: status.voters.contains(&id.0),
        raft_protocol: "3".to_owned(),
    };
    let listed = catalog.servers().map(|server| show(server.id, &server.name, Some(server.rpc_address)));
    let in_raft = status.voters.iter().chain(&status.learners).copied().map(ServerId);
    let removed = in_raft.filter(|id| catalog.server(*id).is_none());
    listed.chain(removed.map(|id| show(id, "(removed)", address(id)))).collect()
}

/// Lists the servers that this one knows. As in Nomad, this works without a leader, so that clients
/// can find the other servers.
pub(super) async fn members(State(member): Shared, options: Options) -> Answer {
    let members = known_servers(&member).await;
    let catalog = member.snapshot();
    let answer = nomad_api::AgentMembers {
        server_name: member.name.clone(),
        server_region: member.region.clone(),
        server_dc: member.datacenter.clone(),
        members,
        mesh_feature_level: catalog.feature_level(),
    };
    Ok(json(&member, &options, catalog.table_index(Table::Servers), &answer))
}

/// Reports status 500 while there is no leader. Reads with `stale` may still work then.
pub(super) async fn health(State(member): Shared) -> Response {
    let (status, ok, message) = match member.leader() {
        _ if member.raft.is_disk_full() => (StatusCode::INTERNAL_SERVER_ERROR, false, "this server's disk is full"),
        Some(_) => (StatusCode::OK, true, "ok"),
        None => (StatusCode::INTERNAL_SERVER_ERROR, false, "no server leads the cluster"),
    };
    (status, axum::Json(json_value!({ "server": { "ok": ok, "message": message } }))).into_response()
}

pub(super) async fn agent_self(State(member): Shared, options: Options) -> Answer {
    let record = ServerRecord { id: member.id, name: member.name.clone(), rpc_address: member.rpc_address };
    let status = member.raft.status();
    let answer = json_value!({
        "config": {
            "Region": member.region,
            "Datacenter": member.datacenter,
            "NodeName": member.name,
            "Version": { "Version": model::VERSION, "VersionPrerelease": "", "VersionMetadata": "", "Revision": "" },
            "Server": { "Enabled": true },
            "ACL": { "Enabled": member.callers.is_acl_enabled() },
        },
        "member": agent_member(&member, &record).await,
        "stats": {
            "raft": {
                "term": status.term.to_string(),
                "commit_index": status.commit.to_string(),
                "applied_index": status.applied.to_string(),
                "state": format!("{:?}", status.role),
                "num_peers": status.voters.len().saturating_sub(1).to_string(),
            },
        },
    });
    Ok(json(&member, &options, Index::default(), &answer))
}

/// The most evaluations that a server can be told to plan at once.
const SCHEDULERS_MAX: usize = 256;
/// The kinds of jobs that every server's threads plan, and Nomad's word for garbage collection.
const PLANNED: [&str; 5] = ["service", "batch", "system", "sysbatch", "_core"];

/// The threads that plan on this server. Only those of the leader have work of their own; others help.
pub(super) async fn schedulers(State(member): Shared, options: Options) -> Answer {
    let status = if member.snapshot().scheduler_settings().is_paused { "Paused" } else { "Started" };
    let one = |number: usize| json_value!({ "id": format!("{}-{number}", member.id), "status": status, "enabled_schedulers": PLANNED });
    let all: Vec<_> = (1..=*member.schedulers.borrow()).map(one).collect();
    let answer = json_value!({ "server_id": member.id.to_string(), "schedulers": all });
    Ok(json(&member, &options, Index::default(), &answer))
}

pub(super) async fn scheduler_config(State(member): Shared, options: Options) -> Answer {
    let answer = json_value!({
        "server_id": member.id.to_string(),
        "num_schedulers": *member.schedulers.borrow(),
        "enabled_schedulers": PLANNED,
    });
    Ok(json(&member, &options, Index::default(), &answer))
}

#[derive(Deserialize)]
pub(super) struct SchedulerRequest {
    num_schedulers: usize,
    enabled_schedulers: Option<Vec<String>>,
}

/// Changes how many evaluations this server plans at once, until it is restarted.
pub(super) async fn set_scheduler_config(State(member): Shared, options: Options, body: Whole) -> Answer {
    let SchedulerRequest { num_schedulers: wanted, enabled_schedulers: enabled } = read_body(&body)?;
    if wanted > SCHEDULERS_MAX {
        return Err(HttpError::bad_request(format!("num_schedulers: a server has {SCHEDULERS_MAX} at most")));
    }
    let names = enabled.unwrap_or_default();
    let is_all = PLANNED.iter().all(|kind| *kind == "_core" || names.iter().any(|name| name == kind));
    if !names.is_empty() && !is_all {
        let reason = "enabled_schedulers: each plans every type of job; leave it out, or set num_schedulers to 0";
        return Err(HttpError::bad_request(reason));
    }
    member.schedulers.send_replace(wanted);
    if let Some(planning) = member.planning() {
        planning.resize_threads();
    }
    scheduler_config(State(member), options).await
}

/// The servers, and which of them are alive.
pub(super) async fn known_servers(member: &ServerState) -> Vec<nomad_api::AgentMember> {
    let servers: Vec<ServerRecord> = member.snapshot().servers().cloned().collect();
    join_all(servers.iter().map(|server| agent_member(member, server))).await
}

/// A server as an agent member. There is no gossip, so each server is asked for its status and release.
async fn agent_member(member: &ServerState, server: &ServerRecord) -> nomad_api::AgentMember {
    let hello = member.hello_of_any(server.id).await;
    let status = if hello.is_some() { "alive" } else { "failed" };
    let hello = hello.unwrap_or_default();
    let tags = [
        ("id", server.id.to_string()),
        ("role", "nomad".to_owned()),
        ("region", member.region.clone()),
        ("dc", member.datacenter.clone()),
        ("build", hello.version),
        ("feature_level", hello.feature_level.to_string()),
        ("port", server.rpc_address.port().to_string()),
    ];
    nomad_api::AgentMember {
        name: server.name.clone(),
        addr: server.rpc_address.ip().to_string(),
        port: server.rpc_address.port(),
        tags: tags.into_iter().map(|(key, value)| (key.to_owned(), value)).collect(),
        status: status.to_owned(),
        ..Default::default()
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct TokenBody {
    role: String,
    #[serde(default)]
    uses: Option<u32>,
    /// Nanoseconds, or a duration such as `1h`.
    #[serde(default, rename = "TTL")]
    ttl: Option<Value>,
}

const TOKEN_TTL_DEFAULT: Duration = Duration::from_secs(3600);

/// Creates a join token. Its text is shown only in this response and not stored.
pub(super) async fn create_token(State(member): Shared, options: Options, body: Whole) -> Answer {
    let request = token_request(read_body(&body)?)?;
    if request.role == Role::Region {
        regions::check_own_name(&member)?;
    }
    let (text, record) = make_token(&member, request).await.map_err(of_token)?;
    let answer = json_value!({
        "Token": text,
        "Role": record.role.as_str(),
        "Uses": record.uses_left,
        "ExpiresAt": nomad_api::rfc3339(record.expires_at),
    });
    Ok(json(&member, &options, Index::default(), &answer))
}

fn token_request(body: TokenBody) -> Result<TokenRequest, HttpError> {
    let role = match body.role.as_str() {
        "server" => Role::Server,
        "agent" => Role::Agent,
        "region" => Role::Region,
        other => return Err(HttpError::bad_request(format!("Role: `{other}` is none of server, agent and region"))),
    };
    let ttl = match body.ttl {
        None | Some(Value::Null) => TOKEN_TTL_DEFAULT,
        Some(value) => duration_of(&value).ok_or_else(|| {
            HttpError::bad_request(format!("TTL: `{value}` is no duration; write for example \"1h\""))
        })?,
    };
    if ttl.is_zero() {
        return Err(HttpError::bad_request("TTL: a token that has expired already is of no use"));
    }
    match body.uses.unwrap_or(1) {
        0 => Err(HttpError::bad_request("Uses: a token needs at least one use")),
        uses => Ok(TokenRequest { role, uses, ttl: Some(ttl) }),
    }
}

fn duration_of(value: &Value) -> Option<Duration> {
    match value {
        Value::String(text) => parse_duration(text),
        Value::Number(nanos) => nanos.as_u64().map(Duration::from_nanos),
        _ => None,
    }
}

fn of_token(error: anyhow::Error) -> HttpError {
    match error.downcast::<ProposeError>() {
        Ok(error) => error.into(),
        Err(error) => HttpError::internal(format!("{error:#}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::CatalogImage;

    #[test]
    fn a_removed_server_that_still_votes_is_shown() {
        let at = |id: u64| SocketAddr::from(([10, 0, 0, id as u8], 4647));
        let servers = [1, 2].map(|id| ServerRecord { id: ServerId(id), name: format!("s{id}"), rpc_address: at(id) });
        let catalog = Catalog::from_image(CatalogImage { servers: servers.into(), ..CatalogImage::default() });
        let status = consensus::Status {
            id: 1,
            leader: Some(1),
            term: 1,
            role: consensus::Role::Leader,
            commit: 9,
            applied: 9,
            voters: vec![1, 3],
            learners: vec![2, 4],
        };
        let shown = raft_servers(&catalog, &status, |id| (id.0 == 3).then(|| at(3)));
        let shown = shown.iter().map(|server| (server.id.as_str(), server.node.as_str(), server.voter));
        assert!(shown.eq([("1", "s1", true), ("2", "s2", false), ("3", "(removed)", true), ("4", "(removed)", false)]));
    }
}
