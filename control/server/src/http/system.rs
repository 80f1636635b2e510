//! Maintenance operations that Nomad's clients can request.

use super::answer::{Answer, json};
use super::options::Options;
use crate::leader::gc;
use crate::raft::replica::ServerState;
use axum::extract::State;
use model::Retention;
use serde_json::json as json_value;
use std::sync::Arc;

type Shared = State<Arc<ServerState>>;

/// Accepts the request to reconcile job summaries. They are computed on demand, so there is nothing to do.
pub(super) async fn summaries_are_right(State(member): Shared, options: Options) -> Answer {
    Ok(json(&member, &options, member.snapshot().index(), &json_value!(null)))
}

pub(super) async fn collect_garbage(State(member): Shared, options: Options) -> Answer {
    member.read_barrier().await?;
    let rows = gc::collect(&member, Retention::NONE).await?;
    tracing::info!(rows, "forgot what has ended because somebody asked");
    Ok(json(&member, &options, member.snapshot().index(), &json_value!(null)))
}
