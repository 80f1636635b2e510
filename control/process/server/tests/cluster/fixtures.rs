//! Clusters, jobs and agents that tests of several subjects start from.

use crate::support::{self, enrol, eventually, get, put, request, token};
use model::{NodeId, Role};
use serde_json::{Value, json};
use server::{Mode, Server, ServerConfig};
use wire::pb;
use wire::session::ServerMessage;

pub const JOB: &str = r#"
job "web" {
  datacenters = ["dc1"]
  group "app" {
    count = 2
    network {
      port "http" { to = 8080 }
    }
    service {
      name = "web"
      port = "http"
      provider = "nomad"
    }
    task "server" {
      driver = "raw_exec"
      config { command = "/bin/sleep" }
      resources {
        cpu = 100
        memory = 64
      }
    }
  }
}
"#;

pub async fn register(server: &Server) -> Value {
    let job = put(server, "/v1/jobs/parse", &json!({ "JobHCL": JOB, "Canonicalize": true })).await.json();
    put(server, "/v1/jobs", &json!({ "Job": job })).await.json()
}

pub async fn voters(server: &Server) -> Option<usize> {
    let reply = get(server, "/v1/operator/raft/configuration?stale").await;
    let servers = reply.json()["Servers"].as_array()?.clone();
    Some(servers.iter().filter(|server| server["Voter"] == true).count())
}

pub async fn wait_for_voters(server: &Server, count: usize) {
    let has_count = || async { (voters(server).await? == count).then_some(()) };
    eventually(&format!("the cluster has {count} voters"), has_count).await;
}

pub async fn three(dir: &std::path::Path) -> [Server; 3] {
    three_with(dir, |_| {}).await
}

/// Like [`three`], with a change to each server's configuration.
pub async fn three_with(dir: &std::path::Path, change: fn(&mut ServerConfig)) -> [Server; 3] {
    let start = async |name: &str, through: Option<&Server>| {
        let mode = match through {
            Some(peer) => Mode::Join { servers: vec![peer.rpc_address()], token: token(peer, Role::Server).await },
            None => Mode::init(),
        };
        let mut config = support::config(dir, name, mode);
        change(&mut config);
        Server::start(config, http_api::new).await.unwrap()
    };
    let s1 = start("s1", None).await;
    let s2 = start("s2", Some(&s1)).await;
    let s3 = start("s3", Some(&s2)).await;
    for server in [&s1, &s2, &s3] {
        wait_for_voters(server, 3).await;
    }
    [s1, s2, s3]
}

pub async fn agent(server: &Server, name: &str) -> (pki::Credentials, NodeId) {
    let id = NodeId::from_random(name.len() as u128 + 77);
    let credentials = enrol(server.rpc_address(), &token(server, Role::Agent).await, name, Some(id)).await.unwrap();
    (credentials, id)
}

pub fn allocations(message: ServerMessage) -> Option<(u64, Vec<model::Allocation>)> {
    match message {
        ServerMessage::Allocations { generation, allocs } if !allocs.is_empty() => Some((generation.0, allocs)),
        _ => None,
    }
}

pub async fn node_status(server: &Server, id: NodeId) -> String {
    get(server, &format!("/v1/node/{id}")).await.json()["Status"].as_str().unwrap().to_owned()
}

/// Number of connections and calls refused for this reason.
pub async fn refused(server: &Server, reason: &str) -> u64 {
    let metrics = get(server, "/v1/metrics?format=prometheus").await.body;
    let name = format!("meshctl_rpc_refused_total{{reason=\"{reason}\"}} ");
    metrics.lines().find_map(|line| line.strip_prefix(&name)).unwrap().parse().unwrap()
}

pub async fn delete(server: &Server, path: &str) -> support::Reply {
    request(server, "DELETE", path, "", "127.0.0.1").await
}

pub async fn put_empty(server: &Server, path: String) -> support::Reply {
    put(server, &path, &json!({})).await
}

/// A client of the gRPC service at the HTTP port.
pub type Followers = pb::events_client::EventsClient<tonic::transport::Channel>;

pub async fn followers(server: &Server) -> Followers {
    Followers::connect(format!("http://{}", server.http_address().unwrap())).await.unwrap()
}

/// Servers that form a cluster must know their ports before they listen.
pub fn free_ports<const N: usize>() -> [u16; N] {
    [(); N].map(|()| ::fixtures::reserved_address().port())
}
