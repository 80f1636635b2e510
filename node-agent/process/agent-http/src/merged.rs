//! One port for Nomad's API of a server and an agent in the same process. The server answers, except for the data
//! path's routes and the agent's list of servers; the agent adds itself to what the server says about the process.

use super::{ApiState, audit_trail, authz, datapath, in_request_span, node_id_in_query, routes, status};
use super::{with_metrics, with_remote_authorization};
use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{StatusCode, Uri, header};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::Response;
use axum::routing::get;
use http_util::HttpError;
use model::NodeId;
use serde_json::{Value, json};

/// Routes that mean this process's own node unless `?node_id` names another.
const OWN_NODE_ROUTES: [&str; 8] = [
    "/v1/client/addresses",
    "/v1/client/stats",
    "/v1/client/gc",
    "/v1/client/images",
    "/v1/client/images/pull",
    "/v1/client/images/prune",
    "/v1/client/metadata",
    "/v1/client/routes",
];
const SELF_BYTES_MAX: usize = 1 << 20;

pub fn merge_with_server(server: Router, agent: ApiState) -> Router {
    let servers = get(status::servers)
        .put(status::set_servers)
        .post(status::set_servers)
        .fallback(async || HttpError::new(StatusCode::METHOD_NOT_ALLOWED, "Invalid method: use GET, PUT or POST"));
    let own = routes::router([routes::data_path()])
        .route_layer(axum::Extension(datapath::BesideServer))
        .route("/v1/agent/servers", servers)
        .route_layer(from_fn_with_state(agent.clone(), authz::authorize_request))
        .route_layer(from_fn_with_state((agent.clone(), model::acl::Api::Nomad), audit_trail::record))
        .route_layer(from_fn(http_util::reject_cross_origin))
        .route_layer(from_fn(in_request_span))
        .with_state(agent.clone());
    let server = with_metrics(server, agent.clone()).layer(from_fn_with_state(agent.clone(), add_client));
    with_remote_authorization(own, model::acl::Api::Nomad, agent).fallback_service(server)
}

async fn add_client(State(agent): State<ApiState>, mut request: Request, next: Next) -> Result<Response, HttpError> {
    match request.uri().path() {
        "/v1/agent/self" => edit_json(request, next, |status, body| describe_client(&agent, status, body)).await,
        "/v1/agent/health" if asks_for_client(request.uri()) => {
            edit_json(request, next, |_, body| add_health(status::client_health(&agent), body)).await
        }
        path if OWN_NODE_ROUTES.contains(&path) => {
            *request.uri_mut() = with_default_node(request.uri(), agent.description.node().id)?;
            Ok(next.run(request).await)
        }
        _ => Ok(next.run(request).await),
    }
}

fn with_default_node(uri: &Uri, own: NodeId) -> Result<Uri, HttpError> {
    let query = uri.query().unwrap_or_default();
    if node_id_in_query(query).is_some() {
        return Ok(uri.clone());
    }
    let node = format!("node_id={own}");
    let others = query.split('&').filter(|pair| !pair.is_empty() && !pair.starts_with("node_id="));
    let query: Vec<&str> = others.chain([node.as_str()]).collect();
    format!("{}?{}", uri.path(), query.join("&")).parse().map_err(|_| HttpError::bad_request("the query is too long"))
}

/// `?type` may be given twice; without it, both parts are reported.
fn asks_for_client(uri: &Uri) -> bool {
    let mut types = uri.query().unwrap_or_default().split('&').filter_map(|pair| pair.strip_prefix("type=")).peekable();
    types.peek().is_none() || types.any(|kind| kind == "client")
}

fn describe_client(agent: &ApiState, status: StatusCode, body: &mut Value) -> StatusCode {
    if let Some(Value::Object(stats)) = body.get_mut("stats") {
        stats.insert("client".to_owned(), status::client_section(agent));
    }
    if let Some(enabled) = body.pointer_mut("/config/Client/Enabled") {
        *enabled = Value::Bool(true);
    }
    status
}

fn add_health((ok, message): (bool, String), body: &mut Value) -> StatusCode {
    body["client"] = json!({ "ok": ok, "message": message });
    let is_ok = ok && body["server"]["ok"] != false;
    if is_ok { StatusCode::OK } else { StatusCode::INTERNAL_SERVER_ERROR }
}

/// Lets `edit` change the server's answer and its status, if that is a JSON object.
async fn edit_json(
    mut request: Request,
    next: Next,
    edit: impl FnOnce(StatusCode, &mut Value) -> StatusCode,
) -> Result<Response, HttpError> {
    request.headers_mut().remove(header::ACCEPT_ENCODING);
    let (mut parts, body) = next.run(request).await.into_parts();
    let bytes = axum::body::to_bytes(body, SELF_BYTES_MAX).await;
    let bytes = bytes.map_err(|error| HttpError::internal(error.to_string()))?;
    let Ok(mut object @ Value::Object(_)) = serde_json::from_slice(&bytes) else {
        return Ok(Response::from_parts(parts, Body::from(bytes)));
    };
    parts.status = edit(parts.status, &mut object);
    parts.headers.remove(header::CONTENT_LENGTH);
    let is_pretty = bytes.starts_with(b"{\n");
    Ok(Response::from_parts(parts, Body::from(if is_pretty { format!("{object:#}\n") } else { object.to_string() })))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_routes_default_to_the_own_node() {
        let own = NodeId::from_random(7);
        let rewritten = |uri: &str| with_default_node(&uri.parse().unwrap(), own).unwrap().to_string();
        assert_eq!(rewritten("/v1/client/stats"), format!("/v1/client/stats?node_id={own}"));
        assert_eq!(rewritten("/v1/client/stats?node_id=&pretty"), format!("/v1/client/stats?pretty&node_id={own}"));
        assert_eq!(rewritten("/v1/client/stats?node_id=ab"), "/v1/client/stats?node_id=ab");
    }

    #[test]
    fn health_needs_both_parts() {
        let status = |client, mut body: Value| add_health((client, String::new()), &mut body).as_u16();
        let server = |ok: bool| json!({ "server": { "ok": ok } });
        assert_eq!([status(true, server(true)), status(true, server(false))], [200, 500]);
        assert_eq!([status(false, server(true)), status(true, json!({ "client": { "ok": false } }))], [500, 200]);
        let asks = |query: &str| asks_for_client(&format!("/v1/agent/health{query}").parse().unwrap());
        assert_eq!(["", "?type=server", "?type=server&type=client"].map(asks), [true, false, true]);
    }
}
