//! What the agent reports about itself in Nomad's API, and its list of servers.

use super::params::HttpResult;
use super::{ApiState, json_body};
use axum::extract::{Query, State};
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use config::HostPort;
use http_util::HttpError;
use model::TaskPhase;
use ordered::CollectMap;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// The default port of a server's address.
pub(super) const RPC_PORT: u16 = 4647;
const SERVERS_MAX: usize = 64;

pub(super) async fn agent_self(State(agent): State<ApiState>) -> Response {
    let node = agent.description.node();
    let config = agent.config();
    let version = if config.compatibility_mode { model::NOMAD_VERSION } else { node.version.as_str() };
    let http = config.nomad_api();
    let tls = config.http_tls.as_ref();
    let headers: BTreeMap<_, _> = config.http_options.response_headers.iter().cloned().collect_map();
    let body = json!({
        "config": {
            "Name": node.name,
            "NodeName": node.name,
            "Datacenter": node.datacenter,
            "Region": config.region,
            "DataDir": config.data_dir.to_string_lossy(),
            "BindAddr": http.map(|http| http.ip()),
            "Addresses": { "HTTP": http.map(|http| http.ip()) },
            "AdvertiseAddrs": { "HTTP": http.map(|http| SocketAddr::new(node.address, http.port())) },
            "Ports": { "HTTP": http.map(|http| http.port()) },
            "HTTPAPIResponseHeaders": headers,
            "Version": { "Version": version, "VersionPrerelease": "", "VersionMetadata": "", "Revision": "" },
            "Server": { "Enabled": false },
            "Client": client_config(&agent),
            "ACL": { "Enabled": agent.authorizer.is_acl_enabled(model::acl::Api::Nomad) },
            "TLSConfig": {
                "EnableHTTP": tls.is_some(),
                "EnableRPC": true,
                "VerifyHTTPSClient": tls.is_some_and(|tls| tls.authorities.is_some()),
                "VerifyServerHostname": true,
            },
        },
        // Only servers are members.
        "member": nomad_api::AgentMember { status: "none".to_owned(), ..Default::default() },
        "stats": { "client": client_section(&agent), "runtime": http_util::host::runtime_stats(model::VERSION) },
    });
    json_body(StatusCode::OK, &body)
}

fn client_config(agent: &ApiState) -> Value {
    let node = agent.description.node();
    let config = agent.config();
    json!({
        "Enabled": true,
        "StateDir": config.data_dir.to_string_lossy(),
        "NodeClass": node.class,
        "NodePool": node.pool,
        "Meta": config.node.meta,
        "DisableRemoteExec": config.tasks.disable_remote_exec,
        "Servers": config.servers.iter().map(|name| cloud::redact(name)).collect::<Vec<_>>(),
    })
}

/// `stats.client` of `agent/self`.
pub(super) fn client_section(agent: &ApiState) -> Value {
    let session = agent.session.borrow().clone();
    let reports = agent.reports.borrow();
    let servers: Vec<String> = session.servers.iter().map(SocketAddr::to_string).collect();
    json!({
        "node_id": agent.description.node().id.to_string(),
        "known_servers": servers.join(","),
        "connected_to": session.connected_to.map(|server| server.to_string()).unwrap_or_default(),
        "num_allocations": reports.len().to_string(),
        "running_allocations": reports.values().filter(|update| is_running(update)).count().to_string(),
    })
}

fn is_running(update: &model::AllocUpdate) -> bool {
    update.task_states.values().any(|state| state.phase == TaskPhase::Running)
}

/// Fails with status 500 while there is no session, like Nomad's clients: tasks and the data path
/// continue, but the node receives no changes. Also fails while a part of the agent is stalled.
pub(super) async fn health(State(agent): State<ApiState>, uri: Uri) -> Response {
    // Without compatibility mode, `?type` selects nothing.
    let query = uri.query().filter(|_| agent.config().compatibility_mode).unwrap_or_default();
    let types: Vec<&str> = query.split('&').filter_map(|pair| pair.strip_prefix("type=")).collect();
    let mut checks = Vec::new();
    checks.extend((types.is_empty() || types.contains(&"client")).then(|| ("client", client_health(&agent))));
    checks.extend(types.contains(&"server").then(|| ("server", (false, "server not enabled".to_owned()))));
    let status = if checks.iter().all(|(_, (ok, _))| *ok) { StatusCode::OK } else { StatusCode::INTERNAL_SERVER_ERROR };
    let described =
        checks.into_iter().map(|(name, (ok, message))| (name.to_owned(), json!({ "ok": ok, "message": message })));
    json_body(status, &described.collect::<Map<_, _>>())
}

/// Whether the node has a session and acts on what it receives, and the message for `agent/health`.
pub(super) fn client_health(agent: &ApiState) -> (bool, String) {
    if let Some(stall) = agent.data_path.stall().or_else(|| agent.allocs.stall()) {
        return (false, stall);
    }
    let session = agent.session.borrow().clone();
    match session.connected_to {
        Some(_) => (true, "ok".to_owned()),
        None => (false, session.last_error.unwrap_or_else(|| "not connected to a server yet".to_owned())),
    }
}

/// The servers that the cluster advertises, or before that the configured ones.
pub(super) async fn servers(State(agent): State<ApiState>) -> Response {
    let mut servers: Vec<String> = agent.session.borrow().servers.iter().map(SocketAddr::to_string).collect();
    if servers.is_empty() {
        servers = agent.server_names.borrow().iter().map(|name| cloud::redact(name)).collect();
    }
    json_body(StatusCode::OK, &servers)
}

/// Replaces the configured servers with those in `?address`, of which at least one has to accept this node.
pub(super) async fn set_servers(
    State(agent): State<ApiState>,
    Query(query): Query<Vec<(String, String)>>,
) -> HttpResult {
    let hosts = query.iter().filter(|(name, _)| name == "address").map(|(_, host)| with_port(host, RPC_PORT));
    let names = hosts.collect::<Result<Vec<_>, _>>().map_err(HttpError::bad_request)?;
    if !(1..=SERVERS_MAX).contains(&names.len()) {
        return Err(HttpError::bad_request("missing server address; give 1 to 64 as `?address=HOST:PORT`"));
    }
    let results = futures::future::join_all(names.iter().map(|name| check_server(&agent, name))).await;
    if results.iter().all(Result::is_err) {
        let failures: Vec<String> = results.into_iter().filter_map(Result::err).collect();
        return Err(HttpError::bad_request(failures.join("; ")));
    }
    agent.set_servers(names);
    Ok(().into_response())
}

/// Checks that the server at `host:port` belongs to this node's cluster or, if it has none yet, would admit it.
pub(super) async fn check_server(agent: &ApiState, name: &str) -> Result<(), String> {
    let mut failure = format!("Failed to resolve {name}; check the name");
    for address in tokio::net::lookup_host(name).await.into_iter().flatten().take(SERVERS_MAX) {
        let checked = if agent.servers.is_enrolled() {
            pki::check_cluster(address, &agent.servers.ca_pem()).await.map_err(|error| match error {
                pki::FirstContactError::UnknownCa { .. } => "it belongs to another cluster than this node; to move \
                    the node, stop its agent and empty its data directory"
                    .to_owned(),
                error => usertext::one_line(&error),
            })
        } else {
            let admission = agent_core::cluster::enroll::check_admission(&agent.config().join(), address).await;
            admission.map_err(|error| usertext::one_line(&error))
        };
        match checked {
            Ok(()) => return Ok(()),
            Err(reason) => failure = format!("Failed to join {name}: {reason}"),
        }
    }
    Err(failure)
}

/// As `host:port`. Cloud queries are not accepted, because they could name any URL.
pub(super) fn with_port(host: &str, default_port: u16) -> Result<String, String> {
    let HostPort { host, port } =
        HostPort::parse(host).map_err(|error| format!("Failed to resolve {host:?}: {error}"))?;
    let port = port.unwrap_or(default_port);
    Ok(if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") })
}
