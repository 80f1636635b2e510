//! Other regions: list, join, leave and forget.

use api_core::config_entries;
use api_core::operator::forwarding::ask_leader;
use api_core::request::AppState;
use api_core::request::body::RequestBody;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, json_response};
use api_core::views::cluster::to_region_link;
use axum::Json;
use axum::extract::{Path, State};
use axum::response::IntoResponse;
use catalog::{Catalog, Services};
use cluster_state::{RegionLink, Table};
use gossip::{Liveness, Route};
use http_util::read_body;
use model::Index;
use model::federation::import::imports_of;
use nomad_api::replies::{self, RegionMember, RegionStatus};
use ordered::CollectMap;
use serde::Deserialize;
use server::ServerState;
use std::collections::BTreeMap;
use std::net::SocketAddr;

pub(crate) const LEADER_PATH: &str = "/v1/internal/region-problems";

type Problems = BTreeMap<String, Vec<String>>;

/// The regions as this server sees them, with the leader's problems, because it does most of the work for them.
pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    let catalog = options.wait_for_tables(&state, &[Table::Cluster]).await?;
    let mut regions = to_statuses(&state, &catalog);
    if options.is_set("all") {
        regions.extend(catalog.regions().revoked().map(|name| to_revoked(name)));
    } else {
        regions.retain(|region| catalog.regions().link_to(&region.name).is_some());
    }

    // Add the leader's problems. If it does not answer, the list has only this server's.
    if !regions.is_empty() && !state.is_leader() {
        let mut of_leader = ask_leader(&state, LEADER_PATH, own_problems).await.unwrap_or_default();
        for region in &mut regions {
            let mut more = of_leader.remove(&region.name).unwrap_or_default();
            more.retain(|problem| !region.problems.contains(problem));
            region.problems.extend(more);
        }
    }
    Ok(json_response(&state, &options, catalog.table_index(Table::Cluster), &regions))
}

pub(crate) async fn answer_server(State(state): AppState) -> ApiResult {
    Ok(Json(own_problems(&state)).into_response())
}

fn own_problems(state: &ServerState) -> Problems {
    let names = state.regions().known().into_iter().map(|route| route.region.name.clone());
    names.map(|name| (name.clone(), state.regions().problems(&name))).collect_map()
}

fn to_statuses(state: &ServerState, catalog: &Catalog) -> Vec<RegionStatus> {
    let known = state.regions().known();
    if known.is_empty() {
        return Vec::new();
    }

    let entries = config_entries::load(catalog);
    // Compared with an empty table, every service with instances has changed.
    let services = catalog.services().changed_since(&Services::default());
    let to_status = |route: &Route| {
        let name = &route.region.name;
        let mut status = match catalog.regions().link_to(name) {
            Some(link) => RegionStatus {
                exports: services.iter().filter(|service| entries.is_exported(service, name)).count(),
                imports: imports_of(&catalog.regions().imports().imports, name).count(),
                ..to_linked(state, link)
            },
            None => to_unlinked(route),
        };
        status.version.clone_from(&route.region.version);
        status.members = route.region.servers.iter().map(|server| to_member(route, server)).collect();
        status.problems = state.regions().problems(name);
        status
    };
    known.iter().map(to_status).collect()
}

fn to_linked(state: &ServerState, link: &RegionLink) -> RegionStatus {
    let contact = state.regions().status(link.id);
    let health = state.regions().health(link.id);
    let is_connected = contact.has_responded && contact.unreachable.is_none();
    let status = match contact.unreachable {
        Some(_) => "unreachable",
        None if is_connected => "reachable",
        None => "not asked yet",
    };
    let (since, reason) = contact.unreachable.unzip();
    let hearsay = if health.is_alive { "; other regions still hear from it" } else { "" };
    let replies::RegionLink { name, servers, create_index, modify_index } = to_region_link(link);
    RegionStatus {
        name,
        servers,
        status: status.to_owned(),
        since: since.and_then(nomad_api::rfc3339),
        reason: reason.map(|reason| reason + hearsay),
        admission: if link.introduction.is_some() { "introduced" } else { "invited" }.to_owned(),
        via: link.introduction.as_ref().map(|introduction| introduction.by.clone()),
        connection: is_connected.then(|| if contact.is_reverse { "reverse" } else { "direct" }.to_owned()),
        round_trip_ms: health.round_trip.filter(|_| is_connected).map(|time| time.as_micros() as f64 / 1000.0),
        datacenters: state.regions().datacenters_of(link.id).into_iter().collect(),
        control_bytes_received: contact.bytes_received,
        control_bytes_sent: contact.bytes_sent,
        create_index,
        modify_index,
        ..RegionStatus::default()
    }
}

fn to_unlinked(route: &Route) -> RegionStatus {
    let status = match route.liveness {
        Liveness::Alive => "alive",
        Liveness::Failed => "failed",
        Liveness::Unknown => "unknown",
    };
    RegionStatus {
        name: route.region.name.clone(),
        servers: route.region.servers.iter().map(|server| server.address).collect(),
        status: status.to_owned(),
        admission: "known".to_owned(),
        via: route.path.first().cloned(),
        datacenters: route.region.datacenters.clone(),
        ..RegionStatus::default()
    }
}

fn to_revoked(name: &str) -> RegionStatus {
    RegionStatus {
        name: name.to_owned(),
        status: "unlinked".to_owned(),
        admission: "revoked".to_owned(),
        ..RegionStatus::default()
    }
}

fn to_member(route: &Route, server: &gossip::Server) -> RegionMember {
    let status = if route.is_alive(server) { "alive" } else { "failed" };
    RegionMember { name: server.name.clone(), address: server.address.to_string(), status: status.to_owned() }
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
    Ok(json_response(&state, &options, Index::default(), &to_linked(&state, &link)))
}

/// Removes a link. The response says why the other region could not be notified, if so.
pub(crate) async fn leave(State(state): AppState, Path(region): Path<String>, options: QueryOptions) -> ApiResult {
    let notify_error = state.regions().leave(&region).await?;
    Ok(json_response(&state, &options, Index::default(), &replies::RegionLeaveResponse { notify_error }))
}

pub(crate) async fn forget(State(state): AppState, Path(region): Path<String>, options: QueryOptions) -> ApiResult {
    state.regions().forget(&region).await?;
    Ok(json_response(&state, &options, Index::default(), &()))
}
