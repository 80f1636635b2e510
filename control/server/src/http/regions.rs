//! Other regions: links to them, and requests that they answer.
//!
//! A request for another region is sent there before anything here checks it, without tokens of this one: the other
//! region judges the token that it shows, and rights in this one count for nothing. It is passed on once.

use super::answer::{Answer, HttpError, json, show};
use super::body::{self, Whole};
use super::may_be_broken_off;
use super::needs::CONSULS;
use super::options::Options;
use crate::auth::task_identity::is_identity;
use crate::cluster::regions::{self, ENDED, RegionError};
use crate::raft::replica::ServerState;
use axum::body::Body;
use axum::extract::{Path, Query, Request, State};
use axum::http::{Method, StatusCode, Uri};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use http_util::{Revocation, read_body};
use model::{Index, LinkId, REGION_DEFAULT, RegionLink, Table};
use serde::Deserialize;
use serde_json::{Value, json as json_value};
use std::net::SocketAddr;
use std::sync::Arc;

type Shared = State<Arc<ServerState>>;

/// Longest answer of another region that is read as a whole.
const ANSWER_BYTES_MAX: usize = 16 << 20;

/// Marks requests that come from another region.
#[derive(Clone, Copy)]
pub(super) struct FromRegion;

/// The names of all regions that can be asked here, this one included.
pub(super) async fn names(State(member): Shared, options: Options) -> Answer {
    let catalog = member.snapshot();
    let mut names: Vec<&str> = catalog.links().map(|link| link.region.as_str()).collect();
    names.push(&member.region);
    names.sort_unstable();
    Ok(json(&member, &options, catalog.table_index(Table::Cluster), &names))
}

pub(super) async fn list(State(member): Shared, options: Options) -> Answer {
    show(&member, &options, &[Table::Cluster], |catalog| {
        let mut links: Vec<_> = catalog.links().collect();
        links.sort_by(|one, other| one.region.cmp(&other.region));
        Ok(links.into_iter().map(|link| shown(&member, link)).collect::<Vec<Value>>())
    })
    .await
}

/// A linked region, as this server sees it.
fn shown(member: &ServerState, link: &RegionLink) -> Value {
    let contact = member.regions.contact(link.id);
    let (since, reason) = contact.unreachable.clone().unzip();
    let status = match (&contact.unreachable, contact.server) {
        (Some(_), _) => "unreachable",
        (None, Some(_)) => "reachable",
        (None, None) => "not asked yet",
    };
    let mut shown = described(link);
    shown["Status"] = status.into();
    shown["Since"] = since.and_then(nomad_api::rfc3339).into();
    shown["Reason"] = reason.into();
    shown
}

/// What all servers know of a linked region.
pub(super) fn described(link: &RegionLink) -> Value {
    json_value!({
        "Name": link.region,
        "Servers": link.servers,
        "CreateIndex": link.created_at_index.0,
        "ModifyIndex": link.modified_at_index.0,
    })
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct JoinBody {
    token: String,
    servers: Vec<SocketAddr>,
}

pub(super) async fn join(State(member): Shared, options: Options, body: Whole) -> Answer {
    let JoinBody { token, servers } = read_body(&body)?;
    let link = regions::join(&member, &token, &servers).await?;
    Ok(json(&member, &options, Index::default(), &shown(&member, &link)))
}

/// Ends a link. The answer says why the other region could not be told.
pub(super) async fn leave(State(member): Shared, Path(region): Path<String>, options: Options) -> Answer {
    let untold = regions::leave(&member, &region).await?;
    Ok(json(&member, &options, Index::default(), &json_value!({ "Untold": untold })))
}

/// Returns a request for this region, and sends one for another there: the error is its answer.
pub(super) async fn pass_on(member: &ServerState, request: Request) -> Result<Request, Response> {
    let asked = match region_of(member, request).await {
        Ok((None, request)) => return Ok(request),
        Ok((Some(region), request)) => elsewhere(member, &region, "", request).await,
        Err(error) => Err(error),
    };
    Err(asked.unwrap_or_else(IntoResponse::into_response))
}

/// The other region that the request is for, if any. A job's own counts where the query names none.
async fn region_of(member: &ServerState, request: Request) -> Result<(Option<String>, Request), HttpError> {
    let others = |region: &String| !is_own(&member.region, region);
    if let Some(region) = named_in_query(request.uri(), "region") {
        return Ok((Some(region).filter(others), request));
    }
    // What another region has passed on goes no further. Its body is read only once the caller's token is checked.
    let may_go_on = request.extensions().get::<FromRegion>().is_none() && member.snapshot().links().next().is_some();
    if !may_go_on || !carries_job(request.method(), request.uri().path()) {
        return Ok((None, request));
    }
    let (parts, body) = request.into_parts();
    let body = body::read(body, member.request_bytes_max).await?;
    let region = named_in_job(&body).filter(others).filter(|region| member.snapshot().link_to(region).is_some());
    Ok((region, Request::from_parts(parts, Body::from(body))))
}

fn named_in_query(uri: &Uri, what: &str) -> Option<String> {
    let Query(pairs) = Query::<Vec<(String, String)>>::try_from_uri(uri).ok()?;
    pairs.into_iter().rfind(|(name, _)| name == what).map(|(_, value)| value).filter(|value| !value.is_empty())
}

fn carries_job(method: &Method, path: &str) -> bool {
    let is_write = [Method::PUT, Method::POST].contains(method);
    is_write && (matches!(path, "/v1/jobs" | "/v1/validate/job") || path.starts_with("/v1/job/"))
}

/// The region of the job in a body. Whatever else is wrong with the body, its handler says.
fn named_in_job(body: &[u8]) -> Option<String> {
    #[derive(Default, Deserialize)]
    #[serde(default, rename_all = "PascalCase")]
    struct Sent {
        job: Option<SentJob>,
    }
    #[derive(Default, Deserialize)]
    #[serde(default, rename_all = "PascalCase")]
    struct SentJob {
        region: Option<String>,
    }
    read_body::<Sent>(body).ok()?.job?.region
}

/// Refuses a job for a region that is not here. Those for linked regions have been passed on.
pub(super) fn check_job(own: &str, region: &str) -> Result<(), HttpError> {
    match is_own(own, region) {
        true => Ok(()),
        false => Err(HttpError::bad_request(format!(
            "region: `{region}` is neither this one, `{own}`, nor linked with it; `meshctl region list` shows what is"
        ))),
    }
}

/// Clients that name no region of their own call every one `global`.
pub(super) fn is_own(own: &str, region: &str) -> bool {
    ["", REGION_DEFAULT, own].contains(&region)
}

/// Middleware for Consul's API, which asks for other datacenters: one that only another region has is asked there.
pub(super) async fn pass_on_by_datacenter(State(member): Shared, request: Request, next: Next) -> Response {
    let asked = named_in_query(request.uri(), "dc").filter(|_| is_discovery(request.uri().path()));
    match asked.and_then(|datacenter| region_with(&member, &datacenter)) {
        Some(region) => {
            let asked = Box::pin(elsewhere(&member, &region, CONSULS, request)).await;
            asked.unwrap_or_else(IntoResponse::into_response)
        }
        None => next.run(request).await,
    }
}

/// What another region with this datacenter answers to an anonymous request for one of Consul's paths.
pub(super) async fn ask_datacenter(member: &ServerState, datacenter: &str, path: &str) -> Result<Value, HttpError> {
    let region = region_with(member, datacenter).ok_or_else(|| HttpError::internal("No path to datacenter"))?;
    let request =
        axum::http::Request::get(path).body(Body::empty()).map_err(|error| HttpError::internal(error.to_string()))?;
    let answer = elsewhere(member, &region, CONSULS, request).await?;
    let body = axum::body::to_bytes(answer.into_body(), ANSWER_BYTES_MAX).await;
    let body = body.map_err(|error| HttpError::internal(error.to_string()))?;
    serde_json::from_slice(&body).map_err(|_| HttpError::internal(String::from_utf8_lossy(&body)))
}

fn is_discovery(path: &str) -> bool {
    path.starts_with("/v1/catalog/") || path.starts_with("/v1/health/")
}

fn region_with(member: &ServerState, datacenter: &str) -> Option<String> {
    let catalog = member.snapshot();
    if regions::own_datacenters(member, &catalog).contains(datacenter) {
        return None;
    }
    // A region that is linked later must not get the requests, with their tokens, that are for an earlier one.
    let has_it = |link: &&Arc<RegionLink>| member.regions.has_datacenter(link.id, datacenter);
    let first = catalog.links().filter(has_it).min_by_key(|link| link.created_at_index);
    first.map(|link| link.region.clone())
}

/// Sends the request to another region, below this prefix.
async fn elsewhere(member: &ServerState, region: &str, prefix: &str, request: Request) -> Answer {
    let own = &member.region;
    if request.extensions().get::<FromRegion>().is_some() {
        let text =
            format!("region: this is `{own}`, and what another region has passed on goes no further to `{region}`");
        return Err(HttpError::bad_request(text));
    }
    let (mut parts, body) = request.into_parts();
    let token = http_util::take_token(&mut parts);
    // A region without access control would let the task do everything, and any region could use the identity here.
    if token.as_deref().is_some_and(is_identity) {
        return Err(HttpError::forbidden(format!(
            "region: a task's identity is good for `{own}` alone, where it runs"
        )));
    }
    let link = regions::find(member, region).map_err(|_| {
        // Nomad's words and status. With 404, clients would take the job that they ask for as deleted.
        HttpError::internal(format!(
            "No path to region `{region}`: this is `{own}`; `meshctl region list` shows the others"
        ))
    })?;
    // A token of this region is good for nothing elsewhere, and whoever learns it could use it here.
    if let Some(token) = token.filter(|token| !member.callers.is_local_secret(&member.snapshot(), token)) {
        http_util::set_token(&mut parts, &token);
    }
    let target = parts.uri.path_and_query().map_or("/", |target| target.as_str());
    let target = format!("{prefix}{target}").parse();
    parts.uri = target.map_err(|_| HttpError::bad_request("the path is too long"))?;
    http_util::forward(regions::open_stream(member, &link).await?, Request::from_parts(parts, body)).await
}

/// Middleware for requests that another region passes on. Its connections may outlive the link, so each request is
/// checked. Reads in progress end with the link; a write may be the very one that ends it.
pub(super) async fn while_linked(
    State((member, link)): State<(Arc<ServerState>, LinkId)>,
    mut request: Request,
    next: Next,
) -> Response {
    let refused = || HttpError::forbidden(ENDED).into_response();
    if member.snapshot().link(link).is_none() {
        return refused();
    }
    request.extensions_mut().insert(FromRegion);
    if !may_be_broken_off(request.method(), request.uri().path()) {
        return next.run(request).await;
    }
    Revocation::new(regions::when_removed(member, link)).run(request, next).await.unwrap_or_else(refused)
}

impl From<RegionError> for HttpError {
    fn from(error: RegionError) -> Self {
        let text = error.to_string();
        match error {
            RegionError::Propose(error) => error.into(),
            RegionError::Unreachable { .. } => Self::new(StatusCode::BAD_GATEWAY, text),
            RegionError::NotLinked(_) => Self::not_found(text),
            RegionError::Read(_) | RegionError::Credentials(_) => Self::internal(text),
            _ => Self::bad_request(text),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_for_the_region_in_its_query_or_in_its_job() {
        let query = |text: &str| named_in_query(&text.parse().expect("a URI"), "region");
        assert_eq!(query("/v1/jobs?prefix=a&region=us").as_deref(), Some("us"));
        assert_eq!(query("/v1/jobs?regio%6E=us%2Deast").as_deref(), Some("us-east"));
        assert_eq!((query("/v1/jobs"), query("/v1/jobs?region=")), (None, None));
        assert_eq!(named_in_job(br#"{"Job": {"ID": "web", "region": "us"}}"#).as_deref(), Some("us"));
        assert_eq!(
            (named_in_job(br#"{"Job": {"Region": null}}"#), named_in_job(b"{"), named_in_job(b"[]")),
            (None, None, None)
        );
        for (method, path, carries) in [
            (Method::PUT, "/v1/jobs", true),
            (Method::POST, "/v1/job/web/plan", true),
            (Method::GET, "/v1/jobs", false),
            (Method::PUT, "/v1/jobs/parse", false),
        ] {
            assert_eq!(carries_job(&method, path), carries, "{method} {path}");
        }
    }

    #[test]
    fn a_jobs_region_is_this_one_or_linked() {
        for asked in ["", "global", "eu"] {
            assert_eq!(check_job("eu", asked), Ok(()), "{asked}");
        }
        assert!(check_job("eu", "us").unwrap_err().text().starts_with("region: `us` is neither"));
    }
}
