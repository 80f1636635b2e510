//! Explains what the ingress does with a URL. The decision is [`Table::lookup`]'s, as for a real request; this module
//! only adds the reasons. What depends on a node's state, such as ejected instances and rate limits, is not known here.

mod options;
mod others;
mod url;

pub use options::OptionEffect;
pub use others::OtherRoute;
pub use url::{UrlError, UrlRequest};

use crate::glob;
use crate::path::normalize;
use crate::route::{Rules, Upstream};
use crate::summary::RouteSummary;
use crate::table::{Matcher, RouteMatch, RouteNode, RouteRequest, Table, Target, split_port};
use others::Lookup;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Explanation {
    pub outcome: RouteOutcome,
    /// What happens and why, in one sentence.
    pub summary: String,
    /// The host and path in the form in which they are compared.
    pub host: String,
    pub path: String,
    pub route: Option<RouteSummary>,
    pub host_reason: String,
    pub path_reason: String,
    pub chosen: Option<ChosenTarget>,
    /// That of a redirect.
    pub location: Option<String>,
    /// The status of the ingress's own answer. That for a request without a route is a setting of the node.
    pub status: Option<u16>,
    pub others: Vec<OtherRoute>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RouteOutcome {
    Forward,
    Passthrough,
    Redirect,
    /// The client's address is not allowed.
    Denied,
    /// The route has no instance for requests.
    Unavailable,
    #[default]
    NoRoute,
    /// The route belongs to services that the reader may not see.
    Hidden,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChosenTarget {
    pub service: String,
    pub address: SocketAddr,
    pub reason: String,
    /// The request as the instance gets it.
    pub url: String,
    /// Empty for passthrough.
    pub host_header: String,
    pub options: Vec<OptionEffect>,
}

impl Table {
    /// `draw` is the random number that selects the instance. Services for which `is_visible` is false are not named.
    pub fn explain(&self, url: &UrlRequest, draw: u32, is_visible: &dyn Fn(&str) -> bool) -> Explanation {
        let request = &url.route_request();
        let passthrough = request.is_secure.then(|| self.find_passthrough(split_port(request.host).0)).flatten();
        let found = passthrough.as_ref().map_or_else(|| self.lookup(request), RouteMatch::Forward);
        let winner = match &found {
            RouteMatch::NotFound => None,
            RouteMatch::Redirect { route, .. } | RouteMatch::Forward(route) => Some(*route),
        };
        let is_passthrough = passthrough.is_some();
        let mut explanation = Explanation {
            host: request.host.to_lowercase(),
            path: normalize(request.path).into_owned(),
            others: Lookup { table: self, request, winner, is_passthrough, is_visible }.others(),
            ..Explanation::default()
        };
        let Some(route) = winner else {
            let summary = format!("no route matches host `{}` and path `{}`", explanation.host, explanation.path);
            return Explanation { summary, ..explanation };
        };
        if !route.services().all(is_visible) {
            let summary = "the URL matches a route in a namespace that your token cannot read".to_owned();
            return Explanation { outcome: RouteOutcome::Hidden, summary, ..explanation };
        }
        explanation.route = Some(RouteSummary::of(route));
        explanation.host_reason = self.host_reason(route, request);
        explanation.path_reason = if is_passthrough {
            "the path is encrypted, and plays no part".to_owned()
        } else {
            self.path_reason(route)
        };
        match found {
            RouteMatch::Redirect { status, location, rules, .. } => explanation.redirect(url, &rules, status, location),
            _ => explanation.forward(url, route, draw),
        }
    }

    fn host_reason(&self, route: &RouteNode, request: &RouteRequest<'_>) -> String {
        let subject = if self.follows_dsthost(request) { "the metadata `dsthost`" } else { "the host" };
        match route.host.as_str() {
            "" => "the route is for all hosts, and no route with a host takes the request".to_owned(),
            host if glob::is_pattern(host) => format!("{subject} matches the pattern `{host}`"),
            host => format!("{subject} is `{host}`"),
        }
    }

    fn path_reason(&self, route: &RouteNode) -> String {
        let path = &route.path;
        match self.matcher() {
            Matcher::Prefix => format!("`{path}` is the longest prefix of the path that applies"),
            Matcher::IPrefix => format!("`{path}` is the longest prefix of the path that applies, ignoring case"),
            Matcher::Glob => format!("`{path}` is the first pattern that matches the path"),
        }
    }
}

impl Explanation {
    fn redirect(self, url: &UrlRequest, rules: &Rules, status: u16, location: String) -> Self {
        if let Some(summary) = denial(url, rules) {
            return Self { outcome: RouteOutcome::Denied, status: Some(403), summary, ..self };
        }
        let summary = format!("the ingress redirects to {location} with status {status}");
        Self { outcome: RouteOutcome::Redirect, status: Some(status), location: Some(location), summary, ..self }
    }

    fn forward(self, url: &UrlRequest, route: &RouteNode, draw: u32) -> Self {
        let request = url.route_request();
        // The ingress closes a passthrough connection that it cannot serve.
        let status = |status| (!route.name.starts_with("tls://")).then_some(status);
        let Some((target, reason)) = choose(route, &request, draw) else {
            return Self {
                outcome: RouteOutcome::Unavailable,
                status: status(503),
                summary: unavailable(route),
                ..self
            };
        };
        let chosen = Some(ChosenTarget::new(target, reason, &request));
        if let Some(summary) = denial(url, &target.rules) {
            return Self { outcome: RouteOutcome::Denied, status: status(403), chosen, summary, ..self };
        }
        let (outcome, verb) = match target.rules.upstream {
            Upstream::Tcp => (RouteOutcome::Passthrough, "passes the TLS connection through"),
            _ => (RouteOutcome::Forward, "forwards the request"),
        };
        let summary = format!("route `{}` {verb} to service `{}` at {}", route.name, target.service, target.address);
        Self { outcome, chosen, summary, ..self }
    }
}

impl ChosenTarget {
    fn new(target: &Target, reason: String, request: &RouteRequest<'_>) -> Self {
        let rules = &target.rules;
        let address = target.address;
        let (url, host_header) = if rules.upstream == Upstream::Tcp {
            (format!("tcp://{address}"), String::new())
        } else {
            let query = request.query.map(|query| format!("?{query}")).unwrap_or_default();
            let url = format!("{}://{address}{}{query}", rules.upstream.as_str(), rules.path(request.path));
            (url, target.host_header(request.host).into_owned())
        };
        let options = options::effects(rules, request.path);
        Self { service: target.service.to_string(), address, reason, url, host_header, options }
    }
}

fn choose<'a>(route: &'a RouteNode, request: &RouteRequest<'_>, draw: u32) -> Option<(&'a Target, String)> {
    if let Some(target) = route.sticky_target(request.headers) {
        return Some((target, "the request's sticky cookie names it".to_owned()));
    }
    let target = &route.targets[route.pick(draw)?];
    let reason = match route.targets.iter().filter(|target| target.share > 0.0).count() {
        1 => "it is the only instance that gets requests".to_owned(),
        _ if target.local_share != target.share => {
            format!("with mesh.node = \"prefer\", it gets {:.1} % of this node's requests", target.local_share * 100.0)
        }
        count => format!("drawn by weight from {count} instances; it gets {:.1} % of requests", target.share * 100.0),
    };
    Some((target, reason))
}

fn unavailable(route: &RouteNode) -> String {
    let name = &route.name;
    match route.problem() {
        Some(problem) => format!("route `{name}` matches, but its tag is invalid: {problem}"),
        None if route.targets.is_empty() => format!("route `{name}` matches, but has no healthy instance"),
        None => format!("route `{name}` matches, but all its instances have the weight 0"),
    }
}

fn denial(url: &UrlRequest, rules: &Rules) -> Option<String> {
    let client = url.client.filter(|client| !rules.allows(*client, url.hops()))?;
    let rule = if rules.access.allows(client, url.hops()) { "the service's `mesh.allow`" } else { "the route" };
    let hops = match url.hops().last() {
        Some(last) if rules.allows(last, url.hops()) => ", unless the node's `ingress.trusted_proxies` names it",
        Some(_) => ", or an address in X-Forwarded-For",
        None => "",
    };
    Some(format!("{rule} denies access to {client}{hops}"))
}
