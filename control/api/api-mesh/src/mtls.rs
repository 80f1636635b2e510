//! The service mesh's settings, and their rollout. Only the leader knows how far the nodes are, so other servers ask it.

use acl::{Kind, Permission, Verb};
use api_core::operator::forwarding;
use api_core::request::AppState;
use api_core::request::body::RequestBody;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, json_response};
use axum::Json;
use axum::extract::State;
use axum::response::IntoResponse;
use catalog::Catalog;
use cluster_state::mesh::rollout::Hold;
use cluster_state::{Command, MeshChange};
use http_util::read_body;
use model::{Index, MtlsMode, MtlsStage, Node};
use nomad_api::mtls::{Changed, MeshStatus, NodeProblem, ScopeAudit, ScopeMode, SetAudit, SetMode, SetRevocation};
use ordered::SharedSort;
use server::ServerState;
use server::leader::mesh_rollout::{ModeSource, NodeStatus, RolloutStatus, ScopeStatus};

/// Where the leader answers other servers.
pub(crate) const LEADER_PATH: &str = "/v1/internal/mesh-status";

pub(crate) async fn status(State(state): AppState, options: QueryOptions) -> ApiResult {
    let mut status: MeshStatus = forwarding::ask_leader(&state, LEADER_PATH, own_status).await?;

    // A node that the caller may not read stays in the list, but without its name and reason.
    for problem in status.waiting.iter_mut().chain(&mut status.problems) {
        if !options.may(Permission::Resource { kind: Kind::Node, name: &problem.node, verb: Verb::Read }) {
            problem.node = String::new();
            problem.reason = "a node that this token may not read".to_owned();
        }
    }
    Ok(json_response(&state, &options, Index(status.index), &status))
}

/// Serves [`LEADER_PATH`].
pub(crate) async fn answer_server(State(state): AppState) -> ApiResult {
    if !state.is_leader() {
        return Err(HttpError::internal("the leader has changed"));
    }
    Ok(Json(own_status(&state)).into_response())
}

pub(crate) async fn set_mode(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let SetMode { scope, mode } = read_body(&body)?;
    let invalid =
        || HttpError::bad_request(format!("invalid Mode {mode:?}: expected off, permissive, strict or inherit"));
    let mode = if mode == "inherit" { None } else { Some(MtlsMode::parse(&mode).ok_or_else(invalid)?) };
    change(&state, &options, MeshChange::SetMode { scope: scope.to_model(), mode }).await
}

pub(crate) async fn set_audit(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let SetAudit { scope, audit, keeps_denials } = read_body(&body)?;
    let audits = match audit.as_str() {
        "on" => Some(true),
        "off" => Some(false),
        "inherit" => None,
        _ => return Err(HttpError::bad_request(format!("invalid Audit {audit:?}: expected on, off or inherit"))),
    };

    // An audit that is under way stays as it is. A new one suspends no denial unless it is asked to.
    state.read_barrier().await?;
    let settings = state.snapshot().mesh().settings().clone();
    let is_under_way = settings.audit.contains(true);
    let keeps_denials = keeps_denials.or((audits == Some(true) && !is_under_way).then_some(true));
    if keeps_denials == Some(false)
        && scope.to_model() != model::MeshScope::Cluster
        && is_under_way
        && settings.audit_keeps_denials
    {
        return Err(HttpError::bad_request(
            "that would suspend the denials in every audited scope; if you mean that, name no scope",
        ));
    }
    // In this order, no denial is suspended in between, or by a request that is refused.
    if keeps_denials == Some(true) {
        change(&state, &options, MeshChange::SetAuditKeepsDenials(true)).await?;
    }
    let reply = change(&state, &options, MeshChange::SetAudit { scope: scope.to_model(), audits }).await?;
    if keeps_denials == Some(false) {
        return change(&state, &options, MeshChange::SetAuditKeepsDenials(false)).await;
    }
    Ok(reply)
}

pub(crate) async fn set_revocation(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let SetRevocation { closes_revoked } = read_body(&body)?;
    change(&state, &options, MeshChange::SetClosesRevoked(closes_revoked)).await
}

async fn change(state: &ServerState, options: &QueryOptions, change: MeshChange) -> ApiResult {
    let index = state.propose(Command::ChangeMesh(change)).await?.index;
    Ok(json_response(state, options, index, &Changed { index: index.0 }))
}

fn own_status(state: &ServerState) -> MeshStatus {
    let catalog = state.snapshot();
    describe(&catalog, &state.mesh_rollout(&catalog))
}

fn describe(catalog: &Catalog, rollout: &RolloutStatus) -> MeshStatus {
    let settings = catalog.mesh().settings();
    let mode = |one: &ScopeStatus| ScopeMode {
        scope: (&one.scope).into(),
        mode: one.mode.as_str().to_owned(),
        source: one.source.map_or("default", ModeSource::as_str).to_owned(),
        stage: one.stage.as_str().to_owned(),
    };
    let stage_max = rollout.scopes.iter().map(|one| one.stage).max().unwrap_or_default();

    // The nodes that hold up the rollout are listed apart from those that only have a problem.
    let mut waiting = Vec::new();
    let mut problems = Vec::new();
    for status in &rollout.nodes {
        let Some(node) = catalog.nodes().get(status.id) else { continue };
        let list = if status.hold.is_some() { &mut waiting } else { &mut problems };
        list.extend(problem(node, status, stage_max));
    }
    waiting.shared_sort_by(|a, b| a.node.cmp(&b.node));
    problems.shared_sort_by(|a, b| a.node.cmp(&b.node));

    MeshStatus {
        index: catalog.index().0,
        settled: waiting.is_empty() && rollout.scopes.iter().all(|one| one.stage == one.mode.into()),
        modes: rollout.scopes.iter().map(mode).collect(),
        audit: settings.audit.iter().map(|(scope, audit)| ScopeAudit { scope: (&scope).into(), audit }).collect(),
        closes_revoked: settings.closes_revoked,
        audit_keeps_denials: settings.audit_keeps_denials,
        waiting,
        problems,
        plain_connections: rollout.nodes.iter().fold(0, |sum, node| sum.saturating_add(node.plain_connections)),
    }
}

/// `stage_max` is the highest stage of any scope.
fn problem(node: &Node, status: &NodeStatus, stage_max: MtlsStage) -> Option<NodeProblem> {
    let needs_operator = !node.supports_tunnels();
    let reason = match status.hold {
        // A node without tunnels is no problem while no scope encrypts.
        None if needs_operator && !stage_max.encrypts() => return None,
        _ if needs_operator => {
            let cause = if node.has_data_path() {
                "its agent is of a release without transparent mTLS: upgrade it"
            } else {
                "it has no data path: run its agent as root with eBPF, or remove it"
            };
            let effect = match stage_max {
                MtlsStage::Strict => "connections between it and strict services fail",
                _ => "its connections are plain",
            };
            format!("{effect}, because {cause}")
        }
        _ if !status.problem.is_empty() => status.problem.clone(),
        None => return None,
        Some(_) if !status.has_session => "its agent is not connected".to_owned(),
        Some(Hold::NotApplied) => "it has not applied the last step yet".to_owned(),
        Some(Hold::Unproven) => "it is checking that it reaches the other nodes".to_owned(),
        Some(Hold::NotReady | Hold::NoTunnels) => "it is setting up listeners and certificates".to_owned(),
    };
    Some(NodeProblem { node: node.name.clone(), reason, needs_operator })
}
