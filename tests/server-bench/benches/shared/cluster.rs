//! The cluster that the benchmarks measure: servers in this process, connected by Raft with fsync and mTLS.

use crate::support;
use cluster_state::{Command, Envelope};
use model::{Role, Timestamp};
use pki::Credentials;
use server::{Mode, Server, ServerConfig, Timing};
use std::time::Duration;
use tonic::transport::Channel;
use wire::pb;

const WHOLE_DAY: Duration = Duration::from_secs(24 * 3600);

/// Voting servers named `s1`, `s2` and so on, the first of which leads at the start.
pub struct Cluster {
    pub servers: Vec<Server>,
    pub dir: tempfile::TempDir,
}

impl Cluster {
    /// Starts `size` servers and waits until all of them vote. `adjust` changes the configuration of each.
    pub async fn start(size: usize, adjust: impl Fn(&mut ServerConfig)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut servers: Vec<Server> = Vec::new();
        for number in 1..=size {
            let mode = match servers.first() {
                None => Mode::init(),
                Some(first) => {
                    let token = support::token(first, Role::Server).await;
                    Mode::Join { servers: vec![first.rpc_address()], token }
                }
            };
            let mut config = support::config(dir.path(), &format!("s{number}"), mode);
            adjust(&mut config);
            servers.push(Server::start(config, http_api::new).await.unwrap());
        }
        support::eventually("all servers vote", || async {
            let voters = support::get(&servers[0], "/v1/status/peers").await.json();
            (voters.as_array()?.len() == size).then_some(())
        })
        .await;
        Self { servers, dir }
    }

    pub fn leader(&self) -> &Server {
        self.servers.iter().find(|server| server.is_leader()).unwrap_or(&self.servers[0])
    }

    /// The credentials of a server, because commands are proposed in the way that servers forward them.
    pub fn credentials(&self) -> Credentials {
        support::credentials_of(self.dir.path(), "s1")
    }

    /// A new connection to the leader, for [`propose`].
    pub fn leader_channel(&self) -> Channel {
        let leader = self.leader();
        let tls = self.credentials().client_config().unwrap();
        pki::channel(leader.rpc_address(), &pki::server_name(leader.id()), tls).unwrap()
    }

    pub async fn shutdown(self) {
        for server in self.servers {
            server.shutdown().await;
        }
    }
}

/// Lets nodes without a session stay ready for the whole benchmark.
pub fn keep_nodes_ready(config: &mut ServerConfig) {
    config.timing = Timing {
        heartbeat_interval: WHOLE_DAY,
        session_grace: WHOLE_DAY,
        node_down_after: WHOLE_DAY,
        ..Timing::default()
    };
}

/// Forwards a command to the leader as a follower does, and waits until it is committed.
pub async fn propose(channel: Channel, proposed_at: Timestamp, command: Command) {
    let envelope = Envelope { proposed_at, feature_level: command.feature_level(), command };
    let request = pb::ProposeRequest { envelope: wire::command::encode(&envelope) };
    pb::servers_client::ServersClient::new(channel).propose(request).await.unwrap();
}
