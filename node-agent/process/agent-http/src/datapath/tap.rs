//! `/v1/mesh/tap`: the requests of this node's ingress and the flows of its kernel, as one stream.
//!
//! Nothing is buffered here. While the reader is slow, both sources drop events and count them.

use super::directory::Directory;
use super::{NamespaceQuery, json_lines};
use crate::ApiState;
use crate::authz::{Caller, TAP};
use agent_core::util::clock::every;
use agent_daemons::ingress::{Tap, TapError};
use axum::Extension;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use bpf_loader::{Reason, ReasonKind};
use futures::stream::{self, BoxStream, StreamExt};
use http_util::HttpError;
use ingress::{TapEvent, TapFilter};
use nomad_api::routes::tap::{TICK, TapFlow, TapLine, TapQuery, TapRequest, TapSelection, Throttle};
use nomad_api::routes::{EventQuery, RouteEvent};
use std::future::ready;
use std::time::{Duration, UNIX_EPOCH};
use tokio::sync::Semaphore;
use tokio_stream::wrappers::ReceiverStream;
use usertext::one_line;

const TAPS_MAX: usize = 8;
/// Time between two attempts to follow an ingress that is not running.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

static TAPS: Semaphore = Semaphore::const_new(TAPS_MAX);

pub(crate) async fn follow(
    State(agent): State<ApiState>,
    Query(query): Query<TapQuery>,
    Query(scope): Query<NamespaceQuery>,
    caller: Option<Extension<Caller>>,
) -> Result<Response, HttpError> {
    let mut selection = query.parse().map_err(|error| HttpError::bad_request(error.to_string()))?;
    selection.namespaces =
        agent.authorizer.permitted_namespaces(caller.as_deref(), TAP, scope.names(), &agent.routing).await?;
    let permit = TAPS.try_acquire().map_err(|_| {
        let message = format!("too many taps on this node (limit {TAPS_MAX}); end one and try again");
        HttpError::new(StatusCode::TOO_MANY_REQUESTS, message)
    })?;
    let node = agent.description.node().name.clone();
    let mut ticks = every(TICK);
    let mut sources =
        vec![stream::poll_fn(move |context| ticks.poll_tick(context).map(|_| Some(TapLine::Heartbeat))).boxed()];
    if selection.has_requests {
        sources.push(requests(agent.ingress.tap(ingress_filter(&query, &selection)), &node));
    }
    if selection.has_flows {
        // The kernel's programs are replaced for the first subscriber, which requests need not wait for.
        sources.push(stream::once(flows(agent.clone(), query, selection.clone(), node)).flatten().boxed());
    }
    let mut throttle = Throttle::new(selection.rate);
    let mut directory = Directory::of_agent(&agent);
    Ok(json_lines(stream::select_all(sources).filter_map(move |line| {
        let _held = &permit;
        ready(match line {
            TapLine::Heartbeat => {
                if agent.routing.borrow().as_ref().is_some_and(|routing| routing.generation != directory.generation) {
                    directory = Directory::of_agent(&agent);
                }
                Some(throttle.tick())
            }
            line => throttle.admit(line).map(|line| with_caller(line, &directory, &selection)),
        })
    })))
}

fn ingress_filter(query: &TapQuery, selection: &TapSelection) -> TapFilter {
    TapFilter {
        service: query.service.clone(),
        route: query.route.clone(),
        status: selection.status.clone(),
        method: query.method.as_deref().map(str::to_uppercase),
        path_prefix: query.path.clone(),
        client: selection.client,
        duration_min: query.min_duration_ms.map(Duration::from_millis),
        namespaces: selection.namespaces.clone(),
    }
}

/// Says once why there are no requests, and goes on trying unless that cannot change.
fn requests(tap: Tap, node: &str) -> BoxStream<'static, TapLine> {
    let batches = stream::unfold(Some((tap, node.to_owned(), false)), async |state| {
        let (mut tap, node, has_failed) = state?;
        if has_failed {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        Some(match tap.next().await {
            Ok(batch) => {
                let resumed = has_failed.then(|| notice(&node, "following requests again".to_owned()));
                let events = batch.events.into_iter().map(|event| request_line(event, &node));
                let lines = resumed.into_iter().chain(events).chain([TapLine::Skipped { count: batch.dropped }]);
                (lines.collect(), Some((tap, node, false)))
            }
            Err(error) => {
                let line = (!has_failed).then(|| notice(&node, format!("not following requests: {error}")));
                (Vec::from_iter(line), (!matches!(error, TapError::Disabled)).then_some((tap, node, true)))
            }
        })
    });
    batches.flat_map(stream::iter).boxed()
}

fn request_line(event: TapEvent, node: &str) -> TapLine {
    let since_epoch = event.time.duration_since(UNIX_EPOCH).unwrap_or_default();
    TapLine::Request(TapRequest {
        time_ms: u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX),
        node: node.to_owned(),
        client: event.client,
        caller: String::new(),
        protocol: event.protocol,
        method: event.method,
        host: event.host,
        path: event.path,
        route: event.route,
        service: event.service,
        instance: event.instance,
        status: event.status,
        grpc_status: event.grpc_status,
        duration_ms: event.duration.as_micros() as f64 / 1000.0,
        request_bytes: event.request_bytes,
        response_bytes: event.response_bytes,
        retries: event.retries,
        cause: event.cause.unwrap_or_default(),
        trace_id: event.trace_id.unwrap_or_default(),
    })
}

async fn flows(agent: ApiState, query: TapQuery, selection: TapSelection, node: String) -> BoxStream<'static, TapLine> {
    // The kernel selects by a single address only.
    let client = selection.client.filter(|range| range.prefix_len() == range.max_prefix_len()).map(|one| one.addr());
    let subscription = EventQuery { client, service: query.service.clone(), ..EventQuery::default() };
    let events = match agent.data_path.subscribe(subscription).await {
        Ok(events) => ReceiverStream::new(events),
        Err(error) => {
            return stream::iter([notice(&node, format!("not following flows: {}", one_line(&error)))]).boxed();
        }
    };
    let lines = move |event: RouteEvent| {
        let event = with_mesh_as_flow(event);
        let skipped = (event.missed > 0).then_some(TapLine::Skipped { count: event.missed });
        let flow = is_wanted(&event, &selection, query.failed).then(|| flow_line(event, &node));
        stream::iter(skipped.into_iter().chain(flow))
    };
    events.flat_map(lines).boxed()
}

/// The kernel notes each connection that it hands to the mesh's proxy, which then chooses the instance.
fn with_mesh_as_flow(event: RouteEvent) -> RouteEvent {
    let is_of_mesh = event.reason == Reason::MeshRedirected.name();
    if is_of_mesh { RouteEvent { reason: String::new(), opens: true, ..event } } else { event }
}

/// New flows and failures; not the packets that were merely counted.
fn is_wanted(event: &RouteEvent, selection: &TapSelection, only_failed: bool) -> bool {
    let is_failure = |reason: &Reason| {
        matches!(reason.kind(), ReasonKind::Dropped | ReasonKind::Answered) || *reason == Reason::ConnectRefused
    };
    let reason = Reason::ALL.iter().find(|reason| reason.name() == event.reason);
    reason.map_or(event.opens && !only_failed, is_failure)
        && selection.covers(&event.service)
        && selection.client.is_none_or(|range| range.contains(&event.client.ip()))
}

fn flow_line(event: RouteEvent, node: &str) -> TapLine {
    TapLine::Flow(TapFlow {
        time_ms: event.at_ms,
        node: node.to_owned(),
        protocol: event.proto,
        client: event.client,
        caller: String::new(),
        destination: event.original_dst,
        service: event.service,
        instance: event.backend,
        reason: event.reason,
    })
}

fn with_caller(mut line: TapLine, directory: &Directory, selection: &TapSelection) -> TapLine {
    let (client, caller) = match &mut line {
        TapLine::Request(request) => (request.client, &mut request.caller),
        TapLine::Flow(flow) => (flow.client.ip(), &mut flow.caller),
        _ => return line,
    };
    caller.extend(Some(directory.caller(client)).filter(|service| selection.covers(service)));
    line
}

fn notice(node: &str, message: String) -> TapLine {
    TapLine::Notice { node: node.to_owned(), message }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wanted(query: TapQuery, service: &str, reason: &str) -> bool {
        let event = RouteEvent {
            at_ms: 0,
            proto: "tcp".to_owned(),
            client: ([10, 64, 0, 3], 0).into(),
            original_dst: ([10, 43, 0, 1], 80).into(),
            service: service.to_owned(),
            verdict: String::new(),
            reason: reason.to_owned(),
            backend: None,
            opens: reason.is_empty(),
            missed: 0,
        };
        is_wanted(&with_mesh_as_flow(event), &query.parse().unwrap(), query.failed)
    }

    #[test]
    fn new_flows_and_failures_are_followed_but_not_other_counted_packets() {
        let reasons = ["", "no_backend", "connect_refused", "intention_refused", "flow_aliased", "vlan_tagged"];
        let all = reasons.map(|reason| wanted(TapQuery::default(), "web", reason));
        assert_eq!(all, [true, true, true, true, false, false]);
        let failed = reasons.map(|reason| wanted(TapQuery { failed: true, ..TapQuery::default() }, "web", reason));
        assert_eq!(failed, [false, true, true, true, false, false]);
        let of_mesh = |failed| wanted(TapQuery { failed, ..TapQuery::default() }, "web", "mesh_steered");
        assert_eq!([false, true].map(of_mesh), [true, false]);
    }

    #[test]
    fn flows_are_selected_by_namespace_and_client_range() {
        let of_team = || TapQuery { namespaces: Some("team".to_owned()), ..TapQuery::default() };
        assert_eq!(["web@team", "web", ""].map(|service| wanted(of_team(), service, "")), [true, false, false]);
        let from = |range: &str| wanted(TapQuery { client: Some(range.to_owned()), ..TapQuery::default() }, "web", "");
        assert_eq!(["10.64.0.0/24", "10.64.1.0/24", "::/0"].map(from), [true, false, false]);
    }
}
