//! What the agent reports about itself in Consul's API: `agent/self` and its log.

use super::ask_servers;
use crate::params::HttpResult;
use crate::{ApiState, json_body};
use agent_core::config::AgentConfig;
use axum::extract::{Request, State};
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use cluster_state::store::lock::TTL_MIN;
use consul_api::{AgentMember, AgentSelf};
use http_util::{HttpError, ListenerOptions};
use model::Node;
use model::node::consul_node::consul_meta;
use ordered::CollectMap;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

/// Clients use `agent/self` to see whether the agent runs, so it must answer even if the servers do not.
const SERVERS_TIMEOUT: Duration = Duration::from_millis(1500);
const REPLY_BYTES_MAX: usize = 1 << 20;

type Stats = BTreeMap<String, BTreeMap<String, String>>;

/// The servers' part of `agent/self`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ClusterView {
    member: AgentMember,
    stats: Stats,
}

pub(crate) async fn agent_self(State(agent): State<ApiState>, request: Request) -> Response {
    let view = tokio::time::timeout(SERVERS_TIMEOUT, cluster_view(&agent, request)).await.ok().flatten();
    let (member, mut stats) = view.map_or_else(|| (own_member(&agent), Stats::new()), |view| (view.member, view.stats));
    for (section, values) in own_stats(&agent) {
        stats.entry(section).or_default().extend(values);
    }
    let described = describe(agent.config(), &agent.description.node(), member);
    json_body(StatusCode::OK, &AgentSelf { stats: json!(stats), ..described })
}

pub(crate) async fn monitor(uri: Uri) -> HttpResult {
    let with_prefix = |error: HttpError| match error.status() {
        StatusCode::BAD_REQUEST => HttpError::bad_request(format!("Bad request: {}", error.text())),
        _ => error,
    };
    http_util::monitor::consul(&uri).map_err(with_prefix)
}

/// This node as a member, without the servers' help.
pub(super) fn own_member(agent: &ApiState) -> AgentMember {
    let node = agent.description.node();
    let config = agent.config();
    let server = agent.session.borrow().servers.iter().find(|server| server.ip() == node.address).copied();
    let is_server = config.local_server.is_some();
    let port = server.filter(|_| is_server || !config.compatibility_mode).map_or(0, |server| server.port());
    let alive = Node { status: model::NodeStatus::Ready, ..Node::clone(&node) };
    AgentMember::of_node(&alive, port, is_server, config.compatibility_mode)
}

async fn cluster_view(agent: &ApiState, request: Request) -> Option<ClusterView> {
    if !agent.servers.has_session() {
        return None;
    }
    let body = ask_servers(agent, request, "/v1/internal/agent/self").await.into_body();
    serde_json::from_slice(&axum::body::to_bytes(body, REPLY_BYTES_MAX).await.ok()?).ok()
}

fn own_stats(agent: &ApiState) -> Stats {
    let registrations = agent.registry.select(|_| true);
    let checks: usize = registrations.services.iter().map(|service| service.checks.len()).sum();
    let is_acl_enabled = agent.authorizer.is_acl_enabled(model::acl::Api::Consul);
    let stats = json!({
        "agent": {
            "services": registrations.services.len().to_string(),
            "checks": (checks + registrations.checks.len()).to_string(),
        },
        "build": { "version": model::CONSUL_VERSION, "prerelease": "", "revision": "", "meshctl_version": model::VERSION },
        "consul": {
            "acl": if is_acl_enabled { "enabled" } else { "disabled" },
            "server": agent.config().local_server.is_some().to_string(),
            "known_servers": agent.session.borrow().servers.len().to_string(),
        },
        "runtime": http_util::host::runtime_stats(model::VERSION),
    });
    serde_json::from_value(stats).expect("every value is a string")
}

fn describe(config: &AgentConfig, node: &Node, member: AgentMember) -> AgentSelf {
    let mut meta: BTreeMap<_, _> =
        consul_meta(&node.meta).into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect_map();
    if config.compatibility_mode {
        meta.insert("consul-network-segment".to_owned(), String::new());
    }
    AgentSelf {
        config: consul_api::AgentConfig {
            datacenter: node.consul_datacenter().to_owned(),
            primary_datacenter: node.consul_datacenter().to_owned(),
            node_name: node.name.clone(),
            node_id: node.consul_id(),
            server: config.local_server.is_some(),
            version: Some(model::CONSUL_VERSION.to_owned()),
            revision: String::new(),
            session_ttl_min: TTL_MIN.as_nanos() as u64,
        },
        debug_config: debug_config(config, node),
        // Where every agent of Consul starts. The measured coordinates are under `/v1/coordinate/`.
        coord: Some(json!({ "Vec": vec![0; 8], "Error": 1.5, "Adjustment": 0, "Height": 1e-5 })),
        member,
        stats: Value::Null,
        xds: json!({ "SupportedProxies": { "envoy": [] }, "Port": -1, "Ports": { "Plaintext": -1, "TLS": -1 } }),
        meta,
    }
}

/// The settings that have a counterpart here, under the names that Consul has for them internally.
fn debug_config(config: &AgentConfig, node: &Node) -> Value {
    let port = |address: Option<SocketAddr>| address.map_or(-1, |address| i32::from(address.port()));
    let https = config.consul_https.as_ref().map(|(address, _)| *address);
    let dns = config.dns.addresses().flat_map(|address| [format!("tcp://{address}"), format!("udp://{address}")]);
    let headers: BTreeMap<_, _> = config.consul_options.response_headers.iter().cloned().collect_map();
    json!({
        "NodeName": node.name,
        "NodeID": node.consul_id(),
        "Datacenter": node.consul_datacenter(),
        "PrimaryDatacenter": node.consul_datacenter(),
        "DataDir": config.data_dir.to_string_lossy(),
        "Version": model::CONSUL_VERSION,
        "VersionPrerelease": "",
        "Revision": "",
        "ServerMode": config.local_server.is_some(),
        "BindAddr": node.address,
        "AdvertiseAddrLAN": node.address,
        "AdvertiseAddrWAN": node.address,
        "RetryJoinLAN": config.servers.iter().map(|name| cloud::redact(name)).collect::<Vec<_>>(),
        "HTTPPort": port(config.consul_bind),
        "HTTPAddrs": listen_addresses(config.consul_bind, &config.consul_options),
        "HTTPSPort": port(https),
        "HTTPSAddrs": listen_addresses(https, &ListenerOptions::default()),
        "HTTPResponseHeaders": headers,
        "HTTPMaxConnsPerClient": config.http_per_client_max,
        "GRPCPort": -1,
        "GRPCTLSPort": -1,
        "GRPCAddrs": [],
        "DNSPort": port(config.dns.bind),
        "DNSAddrs": dns.collect::<Vec<_>>(),
        "DNSDomain": "consul.",
        "ACLsEnabled": config.acl.consul.is_some_and(|mode| mode != model::acl::ConsulAclMode::Disabled),
        "ACLDefaultPolicy": if config.acl.protects_consul_api() { "deny" } else { "allow" },
        "ConnectEnabled": false,
        // `consul debug` then leaves out the profiles of Go's runtime.
        "EnableDebug": false,
    })
}

fn listen_addresses(main: Option<SocketAddr>, options: &ListenerOptions) -> Vec<String> {
    let tcp = main.iter().chain(&options.more_addresses).map(|address| format!("tcp://{address}"));
    tcp.chain(options.unix_sockets.iter().map(|socket| format!("unix://{}", socket.path.display()))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_self_has_the_fields_that_clients_require_and_no_secret() {
        let node = agent_core::fixtures::node();
        let mut config = AgentConfig::for_address(node.address);
        config.servers =
            vec!["provider=aws tag_key=a tag_value=b access_key_id=k secret_access_key=hunter2".to_owned()];
        let actual = json!(describe(&config, &node, AgentMember::of_node(&node, 4647, false, false)));
        let version = actual["Config"]["Version"].as_str().expect("a version");
        // What Nomad's servers demand of the nodes for jobs with services.
        assert!(model::job::version::matches(version, ">= 1.8.0", model::job::version::Rules::Semver), "{version}");
        for field in ["ProtocolMin", "ProtocolMax", "ProtocolCur", "DelegateMin", "DelegateMax", "DelegateCur"] {
            assert!(actual["Member"][field].is_u64(), "{field}");
        }
        assert_eq!(actual["Config"]["SessionTTLMin"], 10_000_000_000_u64);
        assert_eq!(actual["DebugConfig"]["HTTPAddrs"], json!(["tcp://127.0.0.1:8500"]));
        assert!(!actual.to_string().contains("hunter2"));
    }
}
