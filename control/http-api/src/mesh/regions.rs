//! Links to other regions: list, join and leave.

use crate::request::AppState;
use crate::request::body::RequestBody;
use crate::request::params::QueryOptions;
use crate::response::{ApiResult, blocking_query, json_response};
use crate::views::to_region_link;
use axum::extract::{Path, State};
use axum::response::IntoResponse;
use http_util::read_body;
use model::{Index, RegionLink, Table};
use nomad_api::replies;
use serde::Deserialize;
use server::ServerState;
use std::net::SocketAddr;

/// The names of the local region and all linked ones.
/// The list has the form of Nomad's, so a header says which of the regions is this one.
pub(crate) async fn names(State(state): AppState, options: QueryOptions) -> ApiResult {
    let catalog = state.snapshot();
    let mut names: Vec<&str> = catalog.links().map(|link| link.region.as_str()).collect();
    names.push(state.region());
    names.sort_unstable();
    let response = json_response(&state, &options, catalog.table_index(Table::Cluster), &names);
    Ok(([("X-Meshctl-Region", state.region())], response).into_response())
}

pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    blocking_query(&state, &options, &[Table::Cluster], |catalog| {
        let mut links: Vec<_> = catalog.links().collect();
        links.sort_by(|one, other| one.region.cmp(&other.region));
        Ok(links.into_iter().map(|link| to_region_status(&state, link)).collect::<Vec<_>>())
    })
    .await
}

/// A linked region, as this server sees it.
fn to_region_status(state: &ServerState, link: &RegionLink) -> replies::RegionStatus {
    let contact = state.regions().contact(link.id);
    let (since, reason) = contact.unreachable.clone().unzip();
    let status = match (&contact.unreachable, contact.server) {
        (Some(_), _) => "unreachable",
        (None, Some(_)) => "reachable",
        (None, None) => "not asked yet",
    };
    let replies::RegionLink { name, servers, create_index, modify_index } = to_region_link(link);
    replies::RegionStatus {
        name,
        servers,
        status: status.to_owned(),
        since: since.and_then(nomad_api::rfc3339),
        reason,
        create_index,
        modify_index,
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct JoinBody {
    token: String,
    servers: Vec<SocketAddr>,
}

pub(crate) async fn join(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let JoinBody { token, servers } = read_body(&body)?;
    let link = state.regions().join(&token, &servers).await?;
    Ok(json_response(&state, &options, Index::default(), &to_region_status(&state, &link)))
}

/// Removes a link. The response says why the other region could not be notified, if so.
pub(crate) async fn leave(State(state): AppState, Path(region): Path<String>, options: QueryOptions) -> ApiResult {
    let notify_error = state.regions().leave(&region).await?;
    Ok(json_response(&state, &options, Index::default(), &replies::RegionLeaveResponse { notify_error }))
}
