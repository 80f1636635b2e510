//! The last steps: calls each instance from its own node and from the others, and makes the whole call.

use super::entry::{Plan, Way, joined};
use super::target::{Scheme, bare_call};
use super::verdict::{self, is_connected, is_success};
use super::{INSTANCES_MAX, Stop, Tracer, probe};
use acl::{Capability, Permission};
use api_core::response::HttpError;
use futures::future::{join_all, try_join_all};
use model::{Allocation, Instance, InstanceNetwork, Node, namespace};
use nomad_api::routes::attempt::{Call, CallOutcome, ProbeAction};
use std::net::SocketAddr;

/// An instance that nodes can call without its service.
struct Backend<'a> {
    instance: &'a Instance,
    address: SocketAddr,
    /// Its own node, unless that cannot be asked.
    nearest: &'a Node,
}

impl Tracer<'_> {
    pub(super) async fn make_calls(&self, plan: &Plan<'_>) -> Result<(), Stop> {
        let backends = self.backends(plan);

        // Nodes are exempt from intentions and trusted by the ingress, so their requests take the right to enter the service.
        let may_enter = plan.services.iter().all(|key| {
            self.options
                .may(Permission::Namespace { namespace: namespace::split(key).0, capability: Capability::AllocExec })
        });
        let is_as_job = self.caller.is_some_and(|caller| caller.address.is_some());
        if self.target.scheme != Scheme::Tcp && !may_enter && !is_as_job {
            self.check_connections(plan, &backends).await?;
            self.doubt("answer", "no request is sent, which takes `alloc-exec` in the service's namespace".to_owned());
            return Ok(());
        }

        let whole = plan.entries.iter().map(|(node, address)| self.call(node, self.caller, self.target.call(*address)));
        let (whole, connected) = tokio::join!(try_join_all(whole), self.check_connections(plan, &backends));
        connected?;
        let whole: Vec<(&Node, CallOutcome)> = plan.entries.iter().map(|(node, _)| *node).zip(whole?).collect();
        let Some((node, worst)) = whole.iter().min_by_key(|(_, outcome)| is_success(outcome)) else {
            self.doubt("answer", "the call is not tried, because `mesh.allow` does not admit the nodes".to_owned());
            return Ok(());
        };

        if let Some(list) = verdict::options(&plan.way, &["allow", "deny"])
            && self.request.client.is_some()
            && matches!(worst, CallOutcome::Answered { status: 403, .. })
        {
            self.doubt("answer", format!("{list} admits the client, but a node gets 403, so the answer is unknown"));
            return Ok(());
        }

        // A request that was turned away must not get round that by going to the instances.
        let is_admitted = matches!(worst, CallOutcome::Answered { status: ..300, .. });
        let is_guarded = verdict::options(&plan.way, &["auth", "allow", "deny"]).is_some()
            || matches!(plan.way, Way::Ingress(_))
                && matches!(worst, CallOutcome::TlsFailed(_) | CallOutcome::WrongCertificate)
            || matches!(worst, CallOutcome::Answered { status: 401 | 403, .. });
        let mut direct = None;
        if may_enter && (is_admitted || !is_guarded) {
            direct = self.check_answers(plan, &backends).await?;
        }

        if !is_success(worst) {
            if let (Way::Inside, Some((instance, _))) = (&plan.way, plan.instances.first())
                && direct.as_ref().is_none_or(is_success)
                && let Some(cause) = crate::cluster_routes::causes::empty_target(self.catalog, &instance.service)
            {
                return Err(Stop::Failed("route", cause));
            }
            // The node may know why it cannot serve the route.
            if !matches!(plan.way, Way::Inside)
                && matches!(worst, CallOutcome::Answered { status: 503, .. } | CallOutcome::Refused)
                && direct.as_ref().is_none_or(is_success)
                && let Some(problem) = self
                    .problems_on(node, &plan.services)
                    .await?
                    .into_iter()
                    .find(|problem| problem.contains("urlprefix-"))
            {
                return Err(Stop::Failed("route", format!("on {}, {problem}", node.name)));
            }
            let failing = whole.iter().filter(|(_, outcome)| !is_success(outcome)).count();
            let place = if failing < whole.len() { format!("on {}, ", node.name) } else { String::new() };
            let (step, cause) = verdict::of_whole_call(worst, direct.as_ref(), &plan.way);
            return Err(Stop::Failed(step, place + &cause + &self.context(plan, worst)));
        }
        if self.target.call(plan.entries[0].1).tls_name.is_some() {
            self.passed(
                "TLS",
                format!("the certificate is for {}; whether clients trust its issuer is not checked", self.target.host),
            );
        }
        let nodes = joined(whole.iter().map(|(node, _)| node.name.clone()));
        self.passed("answer", format!("{}, from {nodes}", verdict::describe(worst)));
        if let Some(limit) = verdict::options(&plan.way, &["rate_limit", "client_rate_limit"]) {
            self.doubt("answer", format!("beyond {limit}, the ingress answers 429"));
        }
        if let Some(list) = verdict::options(&plan.way, &["allow", "deny"]).filter(|_| self.request.client.is_none()) {
            self.doubt("policy", format!("the route has {list}; -src checks a client"));
        }
        Ok(())
    }

    pub(super) async fn call(
        &self,
        node: &Node,
        alloc: Option<&Allocation>,
        call: Call,
    ) -> Result<CallOutcome, HttpError> {
        probe(self.state, node, alloc, ProbeAction::Call(call)).await
    }

    /// Those with the most errors come first.
    fn backends<'s>(&'s self, plan: &Plan<'s>) -> Vec<Backend<'s>> {
        let mut backends = Vec::new();
        for &(instance, address) in &plan.instances {
            let own = super::ready_nodes(self.catalog).find(|node| node.id == instance.node_id);
            if instance.connect_port.is_none()
                && instance.balancing.allow.is_empty()
                && instance.balancing.families.has_ipv4()
            {
                backends.push(Backend { instance, address, nearest: own.unwrap_or(self.nodes[0].0) });
            }
        }
        let targets = self.report.routes.iter().flat_map(|route| &route.targets);
        let failing = targets.filter(|target| target.traffic.as_ref().is_some_and(|traffic| traffic.error_ratio > 0.0));
        let failing: Vec<SocketAddr> = failing.map(|target| target.address).collect();
        backends.sort_by_key(|backend| !failing.contains(&backend.address));
        backends.truncate(INSTANCES_MAX);
        backends
    }

    /// An instance that its own node reaches and another does not has a broken path.
    async fn check_connections(&self, plan: &Plan<'_>, backends: &[Backend<'_>]) -> Result<(), Stop> {
        let mut pairs = Vec::new();
        for backend in backends {
            let others = plan.entries.iter().map(|(node, _)| *node);
            let others =
                others.filter(|node| node.id != backend.nearest.id && node.network() == backend.nearest.network());
            pairs.extend([backend.nearest].into_iter().chain(others).map(|node| (backend, node)));
        }
        let outcomes =
            join_all(pairs.iter().map(|(backend, node)| self.call(node, None, bare_call(backend.address)))).await;
        for ((backend, node), outcome) in pairs.iter().zip(outcomes) {
            match outcome {
                Ok(outcome) if is_connected(&outcome) => {}
                Ok(outcome) if node.id == backend.nearest.id => {
                    return Err(Stop::Failed("connection", self.why_closed(backend, &outcome)));
                }
                Ok(_) => return Err(Stop::Failed("path", self.why_cut_off(backend, node))),
                Err(error) => self.doubt("connection", error.text().to_string()),
            }
        }
        if !backends.is_empty() {
            if pairs.len() > backends.len() {
                self.passed("path", "other nodes reach the instances".to_owned());
            }
            self.passed(
                "connection",
                format!("{} of {} instances tried, and all accept", backends.len(), plan.instances.len()),
            );
        }
        Ok(())
    }

    fn why_closed(&self, backend: &Backend<'_>, outcome: &CallOutcome) -> String {
        let Backend { instance, address, nearest } = backend;
        let alloc = self.catalog.allocs().get(instance.alloc_id);
        let cause = if instance.network == InstanceNetwork::External {
            "check the address and port that it was registered with".to_owned()
        } else if nearest.id != instance.node_id {
            format!(
                "the agent of {0} is away, so nothing restarts it; see `meshctl node status {0}`",
                instance.node_name
            )
        } else if let Some(problem) = alloc.and_then(|alloc| job_health::missing_listener(alloc, *address)) {
            problem.to_string()
        } else if *outcome == CallOutcome::Refused {
            format!(
                "its program has to listen at 0.0.0.0:{}; check the service's `port`, and that port's `to`",
                address.port()
            )
        } else {
            "a firewall drops its packets, or it is frozen or overloaded".to_owned()
        };
        format!("{}: {}; {cause}", backend.name(), verdict::describe(outcome))
    }

    fn why_cut_off(&self, backend: &Backend<'_>, from: &Node) -> String {
        let port = if self.routing.mesh.policy.stage(&backend.instance.service).encrypts() {
            "the overlay's UDP port 6081, and the mesh's TCP port (`meshctl mesh status`)".to_owned()
        } else if backend.instance.network == InstanceNetwork::Bridge {
            "the overlay's UDP port 6081 (6082 with WireGuard)".to_owned()
        } else {
            format!("TCP port {}", backend.address.port())
        };
        format!(
            "{} accepts connections from {}, but not from {}; the firewalls between them have to pass {port}",
            backend.name(),
            backend.nearest.name,
            from.name
        )
    }

    /// Sends each instance what it would get. Returns the slowest answer, if all succeed.
    async fn check_answers(&self, plan: &Plan<'_>, backends: &[Backend<'_>]) -> Result<Option<CallOutcome>, Stop> {
        let calls: Vec<_> =
            backends.iter().filter_map(|backend| Some((backend, self.forwarded(&plan.way, backend)?))).collect();
        let outcomes =
            join_all(calls.iter().map(|(backend, call)| self.call(backend.nearest, None, call.clone()))).await;
        let working = outcomes.iter().flatten().filter(|outcome| is_success(outcome)).count();
        for ((backend, call), outcome) in calls.iter().zip(&outcomes) {
            let Some(outcome) = outcome.as_ref().ok().filter(|outcome| !is_success(outcome)) else { continue };
            // The ingress adds headers, so only a failure that the instances differ in, or that is no status, is their own.
            if working == 0 && matches!(outcome, CallOutcome::Answered { status: 401.., .. }) {
                return Ok(Some(outcome.clone()));
            }
            let handshake = Call { tls_name: Some("instance".to_owned()), ..bare_call(backend.address) };
            let speaks_tls = self.call(backend.nearest, None, handshake).await? == CallOutcome::Connected;
            let (step, cause) = verdict::of_instance(outcome, call.tls_name.is_some(), speaks_tls, &plan.way);
            let others = if working > 0 { format!("; {working} other instances work") } else { String::new() };
            return Err(Stop::Failed(
                step,
                format!("{}: {cause}{others}{}", backend.name(), self.context(plan, outcome)),
            ));
        }
        Ok(outcomes.into_iter().flatten().max_by_key(verdict::millis))
    }

    /// `None` if the instance is not spoken to in plain HTTP/1.1 or HTTPS.
    fn forwarded(&self, way: &Way, backend: &Backend<'_>) -> Option<Call> {
        let call = Call { checks_name: false, ..self.target.call(backend.address) };
        let Way::Ingress(explanation) = way else { return Some(call) };
        let chosen = explanation.chosen.as_ref().filter(|chosen| chosen.service == backend.instance.service)?;
        if verdict::options(way, &["proto", "pxyproto"])
            .is_some_and(|options| !["`proto=http`", "`proto=https`"].contains(&&*options))
        {
            return None;
        }
        let (scheme, rest) = chosen.url.split_once("://")?;
        let request = Some(self.target.request(&chosen.host_header, &rest[rest.find('/')?..]));
        Some(Call { tls_name: (scheme == "https").then(|| self.target.host.clone()), request, ..call })
    }

    /// What else is known that may explain a failing answer.
    fn context(&self, plan: &Plan<'_>, outcome: &CallOutcome) -> String {
        let Some((instance, _)) = plan.instances.first() else { return String::new() };
        if !matches!(outcome, CallOutcome::Answered { status: 500.., .. } | CallOutcome::Silent) {
            return String::new();
        }
        let key = &instance.service;
        for service in
            self.report.services.iter().filter(|service| namespace::split(key) != (&service.namespace, &service.name))
        {
            let mut failing = service.callers.iter().filter(|edge| edge.failing);
            if let Some(edge) =
                failing.find(|edge| namespace::split(key) == (&edge.caller.namespace, &edge.caller.name))
            {
                return format!("; its own calls to `{}` fail: {}", service.name, edge.cause);
            }
        }
        let alloc = self.catalog.allocs().get(instance.alloc_id);
        let suspicion = alloc.and_then(|alloc| job_health::why_failing(self.catalog, alloc));
        suspicion.map(|text| format!("; {text}")).unwrap_or_default()
    }
}

impl Backend<'_> {
    fn name(&self) -> String {
        let Instance { service, node_name, .. } = self.instance;
        let place = if node_name.is_empty() { String::new() } else { format!(" on {node_name}") };
        format!("`{service}` at {}{place}", self.address)
    }
}
