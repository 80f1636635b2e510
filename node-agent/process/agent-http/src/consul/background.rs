//! What the registry needs from the servers over time: their decisions about the definitions in configuration files, and
//! the health of the nodes that alias checks mirror.

use super::local_catalog::{ServerReply, get_from_servers};
use crate::ApiState;
use crate::authz::Resource;
use agent_registry::Admission;
use axum::http::StatusCode;
use consul_api::NodeSummary;
use futures::future::BoxFuture;
use futures::future::join_all;
use model::acl::Api;
use std::time::Duration;
use tokio::time::sleep;

/// A token or its policy may be created after the agent's start.
const ADMISSION_INTERVAL: Duration = Duration::from_secs(5);
/// Between two reads of an aliased node, because a change of any check in the cluster ends the blocking query.
const ALIAS_PAUSE: Duration = Duration::from_millis(500);

/// Runs for as long as the agent does.
pub fn run(agent: ApiState) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        tokio::join!(admit_definitions(&agent), follow_aliased_nodes(&agent));
    })
}

async fn admit_definitions(agent: &ApiState) {
    let mut admissions = agent.registry.admissions();
    loop {
        let all = admissions.borrow_and_update().clone();
        let decide_all = async {
            join_all(all.iter().map(|admission| admit(agent, admission))).await;
            std::future::pending().await
        };
        tokio::select! {
            () = decide_all => {}
            changed = admissions.changed() => if changed.is_err() { return },
        }
    }
}

/// Asks until a server allows the definition.
async fn admit(agent: &ApiState, Admission { target, subject, token }: &Admission) {
    let mut is_logged = false;
    while agent.authorizer.is_acl_enabled(Api::Consul) {
        agent.registered().await;
        let resource =
            subject.as_deref().map_or_else(|| Resource::Node(agent.description.node().id), Resource::Service);
        match agent
            .authorizer
            .authorize_write(
                agent
                    .authorizer
                    .consul_caller(token.clone().or_else(|| agent.authorizer.tokens().registration_token())),
                resource,
            )
            .await
        {
            Ok(()) => break,
            Err(error) if error.status() == StatusCode::FORBIDDEN => {
                agent.registry.admit(target, false);
                if !std::mem::replace(&mut is_logged, true) {
                    tracing::warn!(
                        ?target,
                        error = error.text(),
                        "a definition is left out of the catalog; give it a `token` that may register it"
                    );
                }
            }
            Err(_) => {}
        }
        sleep(ADMISSION_INTERVAL).await;
    }
    agent.registry.admit(target, true);
}

async fn follow_aliased_nodes(agent: &ApiState) {
    let mut aliased = agent.registry.aliased_nodes();
    loop {
        let nodes = aliased.borrow_and_update().clone();
        let follow_all = async {
            join_all(nodes.iter().map(|node| follow_node(agent, node))).await;
            std::future::pending().await
        };
        tokio::select! {
            () = follow_all => {}
            changed = aliased.changed() => if changed.is_err() { return },
        }
    }
}

/// Reads with the agent's default token. While no server answers, the last result stays.
async fn follow_node(agent: &ApiState, name: &str) {
    let escaped: String = name.bytes().map(|byte| format!("%{byte:02X}")).collect();
    let mut index = 0;
    loop {
        agent.registered().await;
        let caller = agent.authorizer.consul_caller(None);
        let path = format!("/v1/internal/ui/node/{escaped}?index={index}&wait=1m");
        index = 0;
        match get_from_servers(agent, caller.secret(), &path).await {
            Some(reply @ ServerReply { status: StatusCode::OK, .. }) => {
                index = reply.index;
                reply
                    .json::<NodeSummary>()
                    .into_iter()
                    .for_each(|node| agent.registry.set_aliased_node(name, Ok(node)));
            }
            Some(ServerReply { status, body, .. }) if status.is_client_error() => {
                let reason = format!("failed to read node {name}: {}", String::from_utf8_lossy(&body));
                agent.registry.set_aliased_node(name, Err(reason));
            }
            _ => {}
        }
        sleep(if index == 0 { 4 * ALIAS_PAUSE } else { ALIAS_PAUSE }).await;
    }
}
