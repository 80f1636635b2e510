//! Adds to the route report why instances are critical, and what its counters of packets mean.
//!
//! The routing has no checks. This node knows those of its own allocations, and asks a server for the others.

use crate::ApiState;
use agent_core::cluster::AllocReports;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use bpf_loader::Reason;
use model::{Health, namespace};
use nomad_api::routes::{FAILING_CHECKS_PATH, FailingChecks, RouteBackend, RouteReport};
use ordered::CollectMap;
use std::collections::HashMap;
use std::time::Duration;

/// The report is also needed while the servers are in trouble.
const SERVER_TIMEOUT: Duration = Duration::from_secs(2);
const REPLY_BYTES_MAX: usize = 32 << 20;
const UNKNOWN: &str = "a check is failing; no server has said which";

pub(super) async fn add(agent: &ApiState, report: &mut RouteReport) {
    let counted = Reason::ALL.iter().filter(|reason| report.drops.get(reason.name()).is_some_and(|count| *count > 0));
    let descriptions = counted.map(|reason| (reason.name().to_owned(), reason.description().to_owned()));
    report.drop_descriptions = descriptions.collect_map();
    if !report.services.iter().flat_map(|service| &service.backends).any(is_critical) {
        return;
    }
    let known = tokio::time::timeout(SERVER_TIMEOUT, ask_server(agent)).await.ok().flatten().unwrap_or_default();
    let own = agent.reports.borrow().clone();
    name_checks(report, &known, &own);
}

fn is_critical(backend: &RouteBackend) -> bool {
    backend.state == "critical"
}

/// `None` without a server, or with one of an earlier release.
async fn ask_server(agent: &ApiState) -> Option<Vec<FailingChecks>> {
    if !agent.servers.has_session() {
        return None;
    }
    let request = Request::get(FAILING_CHECKS_PATH).body(Body::empty()).ok()?;
    let response = http_util::forward(agent.servers.open_http_stream().await.ok()?, request).await.ok()?;
    serde_json::from_slice(&to_bytes(response.into_body(), REPLY_BYTES_MAX).await.ok()?).ok()
}

fn name_checks(report: &mut RouteReport, known: &[FailingChecks], own: &AllocReports) {
    let known: HashMap<_, _> = known.iter().map(|one| ((&*one.service, &*one.alloc_id, one.port), one)).collect();
    for service in &mut report.services {
        for backend in service.backends.iter_mut().filter(|backend| is_critical(backend)) {
            let from_server = known.get(&(&*service.name, &*backend.alloc_id, backend.port));
            let checks = from_server.map(|one| one.checks.clone());
            let checks = checks.or_else(|| own_failing_checks(own, &service.name, &backend.alloc_id));
            backend.reason = checks.map_or_else(|| UNKNOWN.to_owned(), |checks| FailingChecks::describe(&checks));
        }
    }
}

fn own_failing_checks(own: &AllocReports, service: &str, alloc_id: &str) -> Option<Vec<String>> {
    let prefix = format!("{}/", namespace::split(service).1);
    let failing = own.get(&alloc_id.parse().ok()?)?.checks.iter().filter(|(_, check)| check.health == Health::Critical);
    let names: Vec<String> = failing.filter_map(|(id, _)| Some(id.strip_prefix(&prefix)?.to_owned())).collect();
    (!names.is_empty()).then_some(names)
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::{AllocId, AllocUpdate, CheckState, Timestamp};
    use serde_json::json;
    use std::sync::Arc;

    #[test]
    fn critical_instances_name_their_checks_also_without_a_server() {
        let id = |number| AllocId::from_random(number);
        let backend = |number, state| {
            json!({ "alloc_id": id(number).to_string(), "node": "n1", "address": "10.64.0.2", "port": 80, "weight": 1,
                "state": state, "ring_share": 0, "packets": 0, "bytes": 0, "flows": 0 })
        };
        let backends = [backend(1, "critical"), backend(2, "critical"), backend(3, "critical"), backend(4, "active")];
        let service = json!({ "name": "web@team", "frontends": [], "backends": backends, "problems": [] });
        let mut report = RouteReport { services: vec![serde_json::from_value(service).unwrap()], ..Default::default() };
        let service = "web@team".to_owned();
        let checks = vec!["a".to_owned(), "b".to_owned()];
        let known = [FailingChecks { service, alloc_id: id(1).to_string(), port: 80, checks }];
        let check = |id: &str, health| {
            (id.to_owned(), CheckState { health, output: "private".to_owned(), changed_at: Timestamp::NEVER })
        };
        let checks = [("web/alive", Health::Critical), ("web/ok", Health::Passing), ("db/up", Health::Critical)];
        let own = AllocUpdate {
            alloc_id: id(2),
            checks: checks.map(|(id, health)| check(id, health)).into(),
            ..fixtures::alloc_update()
        };
        name_checks(&mut report, &known, &Arc::new([(id(2), Arc::new(own))].into()));
        let reasons: Vec<&str> = report.services[0].backends.iter().map(|backend| &*backend.reason).collect();
        assert_eq!(reasons, ["checks `a`, `b` are failing", "check `alive` is failing", UNKNOWN, ""]);
    }
}
