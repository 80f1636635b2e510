//! Shows and rotates the certificate authority.

use super::answer::{Answer, HttpError, json};
use super::options::Options;
use crate::data_dir::hex;
use crate::leader::ca_rotation::{self, Progress, RetireError};
use crate::raft::replica::{ProposeError, ServerState};
use axum::extract::State;
use axum::http::StatusCode;
use model::{RotationStage, Table};
use serde_json::{Value, json as json_value};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

type Shared = State<Arc<ServerState>>;

pub(super) async fn status(State(member): Shared, options: Options) -> Answer {
    let catalog = options.settle(&member, &[Table::Cluster]).await?;
    let authorities: Vec<Value> = catalog
        .authorities()
        .map(|known| {
            json_value!({
                "Digest": hex(&ca_rotation::digest(known)),
                "ValidUntil": valid_until(&known.certificate_der),
            })
        })
        .collect();
    let rotation = catalog.ca_state().rotation.as_ref();
    // Only the leader hears from all others.
    let awaited = match rotation {
        Some(rotation) if member.is_leader() => Some(Progress::of(&member, rotation).await.pending),
        _ => None,
    };
    let stage = rotation.map(|rotation| rotation.stage);
    let answer = json_value!({
        "Authorities": authorities,
        "Rotation": stage.map(name_of),
        "OldUntil": stage.and_then(|stage| match stage {
            RotationStage::Settled { old_until } => nomad_api::rfc3339(old_until),
            _ => None,
        }),
        "WaitingFor": awaited,
    });
    Ok(json(&member, &options, catalog.table_index(Table::Cluster), &answer))
}

pub(super) async fn rotate(State(member): Shared, options: Options) -> Answer {
    ca_rotation::rotate(&member).await.map_err(|error| match error.downcast::<ProposeError>() {
        Ok(error) => error.into(),
        Err(error) => HttpError::internal(format!("{error:#}")),
    })?;
    status(State(member), options).await
}

pub(super) async fn retire(State(member): Shared, options: Options) -> Answer {
    if !member.is_leader() {
        let leader = member.leader_address().map_or("no server leads".to_owned(), |at| format!("{at} leads"));
        return Err(HttpError::internal(format!(
            "only the leader knows who needs the old authority: {leader}; ask there"
        )));
    }
    ca_rotation::retire(&member).await.map_err(|error| match error {
        RetireError::Propose(error) => error.into(),
        error => HttpError::new(StatusCode::CONFLICT, error.to_string()),
    })?;
    status(State(member), options).await
}

fn name_of(stage: RotationStage) -> &'static str {
    match stage {
        RotationStage::Announced => "announced",
        RotationStage::Issuing => "issuing",
        RotationStage::Settled { .. } => "settled",
    }
}

fn valid_until(certificate_der: &[u8]) -> Option<String> {
    let end = pki::valid_until(certificate_der).ok()?.duration_since(UNIX_EPOCH).ok()?;
    nomad_api::rfc3339(model::Timestamp::from_secs(end.as_secs()))
}
