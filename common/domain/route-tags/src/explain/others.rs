//! Why the routes that a person might have expected do not get a request.

use crate::table::{Candidate, Matcher, Obstacle, RouteNode, RouteRequest, Table};
use model::namespace;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

const OTHERS_MAX: usize = 20;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OtherRoute {
    pub route: String,
    pub services: Vec<String>,
    pub reason: String,
}

/// A request, with the result of its lookup.
pub(super) struct Lookup<'a> {
    pub table: &'a Table,
    pub request: &'a RouteRequest<'a>,
    pub winner: Option<&'a Arc<RouteNode>>,
    pub is_passthrough: bool,
    pub is_visible: &'a dyn Fn(&str) -> bool,
}

impl Lookup<'_> {
    /// The routes that match but are shadowed. Without a winner, also those that match only by host or only by path.
    pub fn others(&self) -> Vec<OtherRoute> {
        let candidates = self.table.candidates(self.request);
        let shadowed = candidates.iter().flat_map(|candidate| {
            let losers = candidate.node.with_groups().filter(|route| !self.is_winner(route));
            losers.map(|route| (route, self.reason(&candidates, candidate, route)))
        });
        let mut seen = BTreeSet::new();
        let mut others = Vec::new();
        for (route, reason) in shadowed.chain(self.near_misses()) {
            let services: Vec<_> = route.services().filter(|name| (self.is_visible)(name)).map(str::to_owned).collect();
            if services.is_empty() || !seen.insert(Arc::as_ptr(route)) {
                continue;
            }
            others.push(OtherRoute { route: route.name.to_string(), services, reason });
            if others.len() == OTHERS_MAX {
                break;
            }
        }
        others
    }

    fn near_misses(&self) -> Vec<(&Arc<RouteNode>, String)> {
        if self.winner.is_some() {
            return Vec::new();
        }
        let by_host = self.table.routes_by_host(self.request).into_iter().map(|node| (node, "its path does not match"));
        let by_path = self.table.routes_by_path(self.request).into_iter().map(|node| (node, "its host does not match"));
        let misses = by_host.chain(by_path);
        misses.flat_map(|(node, reason)| node.with_groups().map(move |route| (route, reason.to_owned()))).collect()
    }

    fn is_winner(&self, route: &Arc<RouteNode>) -> bool {
        self.winner.is_some_and(|winner| Arc::ptr_eq(winner, route))
    }

    fn has_winner(&self, candidate: &Candidate<'_>) -> bool {
        candidate.node.with_groups().any(|route| self.is_winner(route))
    }

    fn reason(&self, all: &[Candidate<'_>], candidate: &Candidate<'_>, route: &RouteNode) -> String {
        match candidate.obstacle {
            Some(Obstacle::HostOwned("")) => format!("its host belongs to namespace `{}`", namespace::DEFAULT),
            Some(Obstacle::HostOwned(owner)) => format!("its host belongs to namespace `{owner}`"),
            Some(Obstacle::OtherPort(port)) => format!("it is for port {port}"),
            Some(Obstacle::Passthrough) if !self.request.is_secure => "it is for TLS connections only".to_owned(),
            Some(Obstacle::Passthrough) => "a more specific host has routes".to_owned(),
            None => self.precedence(all, candidate, route).to_owned(),
        }
    }

    /// Why a route that the lookup can reach has lost.
    fn precedence(&self, all: &[Candidate<'_>], candidate: &Candidate<'_>, route: &RouteNode) -> &'static str {
        const REDIRECT_LOOP: &str = "it would redirect to the same URL";
        let mut reachable =
            all.iter().filter(|one| one.obstacle.is_none() && one.node.applies_to(self.request.headers));
        let best_path = reachable.find(|one| place(one) == place(candidate));
        let has_best_path = best_path.is_some_and(|best| Arc::ptr_eq(best.node, candidate.node));
        match all.iter().find(|one| self.has_winner(one)) {
            _ if self.is_passthrough => "TLS connections to this host are passed through",
            _ if !route.matches(self.request.headers) => "the request does not meet its conditions",
            _ if self.table.follows_dsthost(self.request) && !self.has_winner(candidate) => {
                "the metadata `dsthost` takes precedence"
            }
            _ if route.is_starting => "none of its instances has passed its checks yet",
            Some(winner) if winner.host_order < candidate.host_order => "a more specific host matches",
            Some(winner) if place(winner) < place(candidate) => "a route with the request's port takes precedence",
            _ if !has_best_path && self.table.matcher() == Matcher::Glob => "another pattern is tried first",
            _ if !has_best_path => "a longer path matches",
            _ if !self.has_winner(candidate) => REDIRECT_LOOP,
            _ if route.forwards() && route.pick(0).is_none() => "it has no healthy instance",
            _ if self.winner.is_some_and(|winner| winner.specificity() == (0, 0)) => REDIRECT_LOOP,
            _ => "the request meets the conditions of a route that is tried first",
        }
    }
}

/// Sort key of a candidate's host and port: the lookup tries the least first.
fn place(candidate: &Candidate<'_>) -> (usize, bool) {
    (candidate.host_order, !candidate.has_port)
}
