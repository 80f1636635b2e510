//! Begins and cancels moves of dynamic host volumes. The leader carries them out.

use super::host::find_volume;
use super::status::{find_node, node_name};
use acl::{Capability, Permission};
use api_core::request::AppState;
use api_core::request::body::RequestBody;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, json_response};
use axum::extract::{Path, State};
use catalog::Catalog;
use cluster_state::{Command, DynamicVolume, MovePolicy, MoveStage, MoveStep};
use http_util::read_body;
use nomad_api::{VolumeMoveRequest, VolumeMoveStatus};
use serde_json::json;
use server::volume_moves::{check_target, choose_target, first_step};

pub(crate) async fn begin(
    State(state): AppState,
    Path(id): Path<String>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let request: VolumeMoveRequest = read_body(&body)?;
    state.read_barrier().await?;
    let catalog = state.snapshot();
    let volume = find_movable(&catalog, &options, &id)?;
    let refuse =
        |reason: String| HttpError::bad_request(format!("cannot move volume {:?}: {reason}", volume.spec.name));

    if catalog.is_volume_lost(volume) {
        return Err(refuse("it is unavailable; if its node is gone for good, use `meshctl volume recover`".to_owned()));
    }
    let rate = request.rate.unwrap_or(volume.spec.moves.rate);
    MovePolicy { rate, ..volume.spec.moves }.validate().map_err(|reason| refuse(reason.to_string()))?;
    let to = if request.node.is_empty() {
        choose_target(&catalog, volume).map_err(refuse)?
    } else {
        find_node(&catalog, &request.node)?.id
    };
    check_target(&catalog, volume, to).map_err(refuse)?;

    let step = first_step(&catalog, volume, to, rate, false);
    let index = state.propose(Command::MoveVolume { id: volume.id, step, evals: Vec::new() }).await?.index;
    let status = VolumeMoveStatus {
        to_node_id: to.to_string(),
        to_node_name: node_name(&catalog, to),
        stage: MoveStage::Copying.as_str().to_owned(),
        cancel_reason: String::new(),
    };
    Ok(json_response(&state, &options, index, &status))
}

pub(crate) async fn cancel(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    state.read_barrier().await?;
    let catalog = state.snapshot();
    let volume = find_movable(&catalog, &options, &id)?;
    let name = &volume.spec.name;
    let generation = match &volume.relocation.current {
        None => return Err(HttpError::bad_request(format!("volume {name:?} is not being moved"))),
        Some(current) if current.stage == MoveStage::Activating => {
            return Err(HttpError::bad_request(format!(
                "volume {name:?} is on its new node already; move it back afterwards"
            )));
        }
        Some(current) => current.generation,
    };
    let step = MoveStep::Cancel { generation, reason: "canceled by a user".to_owned() };
    let index = state.propose(Command::MoveVolume { id: volume.id, step, evals: Vec::new() }).await?.index;
    Ok(json_response(&state, &options, index, &json!({ "Index": index.0 })))
}

/// A move creates a volume's directory on one node, and deletes it on another.
pub(super) fn find_movable<'a>(
    catalog: &'a Catalog,
    options: &QueryOptions,
    id: &str,
) -> Result<&'a DynamicVolume, HttpError> {
    let volume = find_volume(catalog, options, id, Capability::CreateHostVolume)?;
    options
        .require(Permission::Namespace { namespace: &volume.namespace, capability: Capability::DeleteHostVolume })?;
    Ok(volume)
}
