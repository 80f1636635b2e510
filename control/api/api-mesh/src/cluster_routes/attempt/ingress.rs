//! The steps `listener` and `route` of a request that enters at the ingress.

use super::entry::{Plan, Way, joined};
use super::target::{Scheme, bare_call};
use super::{Stop, Tracer, ready_nodes};
use crate::cluster_routes::{ask_node, causes, hide_overrides, read_json, with_query};
use api_core::response::HttpError;
use futures::future::try_join_all;
use model::Node;
use nomad_api::routes::attempt::CallOutcome;
use nomad_api::routes::{RouteReport, UrlTrace};
use route_tags::{Explanation, RouteOutcome};
use std::net::SocketAddr;

impl Tracer<'_> {
    /// Follows the routes' own redirects, without a request.
    async fn check_redirects(&self, first: &str) -> Result<(), Stop> {
        const REDIRECTS_MAX: usize = 8;
        let mut visited = vec![first.to_owned()];
        while let Some(url) = visited.last().filter(|_| visited.len() <= REDIRECTS_MAX) {
            let Some(next) = self.explain(self.nodes[0].0, url.clone()).await.ok().and_then(|found| found.location)
            else {
                return Ok(());
            };
            visited.push(next);
        }
        Err(Stop::Failed(
            "route",
            format!("the routes' `redirect` options lead in a circle: {}", visited[..3].join(" -> ")),
        ))
    }

    pub(super) async fn by_ingress(&self, explanation: Explanation) -> Result<Plan<'_>, Stop> {
        // A node without any route has no listener, which would hide the cause.
        let place = format!("{}{}", self.target.host, explanation.path);
        let problem = self.problem_with(&format!("-{}", self.target.host));
        let Some(route) = &explanation.route else {
            let removal = self.report.overrides.iter().find(|line| line.command.contains("route del"));
            let absent = causes::of_absent_route(self.catalog, &place, &|permission| self.options.may(permission));
            let mut cause = problem.or(absent).unwrap_or_else(|| self.hints().for_route(&place));
            cause.extend(
                of_same_host(&explanation)
                    .next()
                    .map(|other| format!("; {} is not used: {}", other.route, other.reason)),
            );
            cause.extend(removal.map(|line| format!("; the key {} has `{}`", line.key, line.command)));
            return Err(Stop::Failed("route", cause));
        };
        let entries = self.ingress_listeners(&explanation).await?;

        let services = route.services.join("`, `");
        let overrides: String =
            route.overrides.iter().map(|command| format!("; fabio/config has `{command}`")).collect();
        match explanation.outcome {
            RouteOutcome::Denied => return Err(Stop::Failed("policy", explanation.summary)),
            RouteOutcome::Unavailable if !route.services.iter().any(|key| self.is_served_without_instances(key)) => {
                let cause = route.services.iter().find_map(|key| self.why_unserved(key));
                return Err(Stop::Failed("route", cause.unwrap_or_else(|| explanation.summary.clone()) + &overrides));
            }
            RouteOutcome::Redirect => {
                let location = explanation.location.as_deref().unwrap_or_default();
                self.check_redirects(location).await?;
                self.doubt(
                    "route",
                    format!("`redirect` in the route {} of `{services}` sends the client to {location}", route.route),
                );
            }
            _ if route.services.len() > 1 => {
                self.doubt("route", format!("`{services}` share the route {}{overrides}", route.route))
            }
            _ => self.passed("route", format!("{} of `{services}`{overrides}", route.route)),
        }
        if let Some(problem) = problem {
            self.doubt("route", problem);
        }
        for other in of_same_host(&explanation).take(3) {
            self.passed("route", format!("{} is not used: {}", other.route, other.reason));
        }
        let serving = route.targets.iter().filter(|target| target.share > 0.0 && explanation.chosen.is_some());
        let instances = serving.filter_map(|target| self.instance_at(&target.service, target.address)).collect();
        Ok(Plan { services: route.services.clone(), way: Way::Ingress(Box::new(explanation)), entries, instances })
    }

    /// Connects to the ingress of each node, from the node itself and from another.
    async fn ingress_listeners(&self, explanation: &Explanation) -> Result<Vec<(&Node, SocketAddr)>, Stop> {
        let is_https = self.target.scheme == Scheme::Https;
        let mut entries = Vec::new();
        for (node, settings) in &self.nodes {
            let Some(at) = (if is_https { settings.https } else { settings.http }) else {
                self.doubt(
                    "listener",
                    format!(
                        "{} has no ingress for this scheme; see `ingress` and `ports` in its configuration",
                        node.name
                    ),
                );
                continue;
            };
            let own = self.explain(node, self.target.url()).await?;
            if own.route.as_ref().map(|route| &route.route) != explanation.route.as_ref().map(|route| &route.route) {
                return Err(Stop::Failed(
                    "route",
                    format!("the nodes differ; on {}, {}; compare their `ingress.matcher`", node.name, own.summary),
                ));
            }
            entries.push((
                *node,
                SocketAddr::new(if at.ip().is_unspecified() { node.address } else { at.ip() }, at.port()),
            ));
        }
        if entries.is_empty() {
            return Err(Stop::Failed(
                "listener",
                "no node has an ingress for this scheme; if a load balancer ends TLS, try the URL with http://"
                    .to_owned(),
            ));
        }
        let ports = joined(entries.iter().map(|(_, at)| at.port().to_string()));
        if let Some(port) = self.target.port.filter(|port| entries.iter().any(|(_, at)| at.port() != *port)) {
            self.doubt(
                "listener",
                format!("the URL has port {port}, but the ingress serves this scheme at port {ports}"),
            );
        }

        let reached = try_join_all(entries.iter().map(|(node, at)| self.is_open_to_peer(node, *at))).await?;
        let closed = joined(
            entries.iter().zip(&reached).filter(|(_, is_open)| !**is_open).map(|((node, _), _)| node.name.clone()),
        );
        let cause = format!(
            "the ingress runs on {closed}, but another node cannot connect to its port {ports}; open that in the firewall, and check the address that it binds"
        );
        match (reached.contains(&true), reached.contains(&false)) {
            (true, true) => return Err(Stop::Failed("listener", cause)),
            (false, true) => {
                self.doubt("listener", format!("{cause}, unless only a load balancer is meant to connect"))
            }
            (_, false) => self.passed(
                "listener",
                format!("port {ports} of {}", joined(entries.iter().map(|(node, _)| node.name.clone()))),
            ),
        }
        Ok(entries)
    }

    async fn is_open_to_peer(&self, node: &Node, address: SocketAddr) -> Result<bool, Stop> {
        let is_open = |outcome| matches!(outcome, CallOutcome::Connected | CallOutcome::Closed);
        let report = ask_node(self.state, node.id, "/v1/client/routes?services=").await.map_err(HttpError::from)?;
        let report: RouteReport = read_json(report).await?;
        let port = address.port().to_string();
        if let Some(notice) = report.notices.iter().find(|notice| notice.contains(&port) && notice.contains("in use")) {
            return Err(Stop::Failed("listener", format!("on {}, {notice}", node.name)));
        }
        if !is_open(self.call(node, None, bare_call(address)).await?) {
            let name = &node.name;
            return Err(Stop::Failed(
                "listener",
                format!(
                    "{name} cannot connect to its own ingress at {address}; open port {port} in its firewall, and see `meshctl route -node {name}`"
                ),
            ));
        }
        let mut peers = ready_nodes(self.catalog).filter(|peer| peer.id != node.id && peer.network() == node.network());
        Ok(match peers.next() {
            Some(_) if address.ip().is_loopback() => false,
            Some(peer) => self.call(peer, None, bare_call(address)).await.map_or(true, is_open),
            None => true,
        })
    }

    /// By the node's own routes, which the request will meet.
    pub(super) async fn explain(&self, node: &Node, url: String) -> Result<Explanation, Stop> {
        let parameters = [
            ("url", Some(url)),
            ("headers", Some(self.request.headers.join("\n"))),
            ("client", self.request.client.map(|client| client.to_string())),
            ("namespaces", Some(Vec::from_iter(self.namespaces.iter().cloned()).join(","))),
        ];
        let response = ask_node(self.state, node.id, &with_query("/v1/client/trace-url", parameters)).await;
        let UrlTrace::<Explanation> { mut explanation, .. } = read_json(response.map_err(HttpError::from)?).await?;
        hide_overrides(&mut explanation, &|permission| self.options.may(permission));
        let mut services = explanation.route.iter().flat_map(|route| &route.services);
        if explanation.outcome == RouteOutcome::Hidden || services.any(|key| self.reported(key).is_none()) {
            return Err(Stop::Failed(
                "route",
                "the URL leads to a service that your token cannot read, so it is not called".to_owned(),
            ));
        }
        Ok(explanation)
    }
}

/// The other routes that were considered for the request's host.
pub(super) fn of_same_host(explanation: &Explanation) -> impl Iterator<Item = &route_tags::OtherRoute> {
    let host = explanation.host.split(':').next().unwrap_or_default();
    explanation.others.iter().filter(move |other| other.route.starts_with(host) || other.route.starts_with('/'))
}
