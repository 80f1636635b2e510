//! Selects the instance for a request or connection.

use crate::filters::Filters;
use crate::options::Strategy;
use crate::random::Random;
use crate::upstream::Upstreams;
use route_tags::{RouteNode, Target};
use std::net::SocketAddr;

/// Maximum number of instances that are tried, unless the route says otherwise.
const ATTEMPTS_MAX: usize = 3;

#[derive(Clone, Copy)]
pub struct Balancer<'a> {
    pub strategy: Strategy,
    pub random: &'a Random,
    pub upstreams: &'a Upstreams,
    pub filters: &'a Filters,
}

impl Balancer<'_> {
    /// Selects an instance that was not tried yet. One that is ejected is used only if there is no better one.
    pub fn choose<'r>(
        self,
        route: &'r RouteNode,
        preferred: Option<&'r Target>,
        tried: &[SocketAddr],
    ) -> Option<&'r Target> {
        // At a retry, `route` may be older than the loss of a node.
        let is_available = |target: &&Target| tried.is_empty() || !self.is_lost(target);
        let is_ejected =
            |target: &Target| self.upstreams.is_ejected(target.address) || self.filters.is_ejected(route, target);
        let is_good =
            |target: &&Target| !tried.contains(&target.address) && !is_ejected(target) && is_available(target);
        let first = preferred.filter(is_good).or_else(|| self.pick(route))?;
        if is_good(&first) {
            return Some(first);
        }
        let weighted = || route.targets.iter().filter(|target| target.share > 0.0).filter(is_available);
        let good = weighted().filter(is_good).count();
        let untried = || weighted().find(|target| !tried.contains(&target.address));
        let chosen = (good > 0).then(|| weighted().filter(is_good).nth(self.random.next() as usize % good)).flatten();
        chosen.or_else(untried).or(Some(first).filter(is_available)).or_else(|| weighted().next())
    }

    /// Whether there is an instance to try after `tried` have failed. Unless the last one `was_reached`, none of them is
    /// tried again.
    pub fn can_retry(
        self,
        route: &RouteNode,
        tried: &[SocketAddr],
        attempts_max: Option<usize>,
        was_reached: bool,
    ) -> bool {
        let is_candidate = |target: &Target| {
            target.share > 0.0 && (was_reached || !tried.contains(&target.address)) && !self.is_lost(target)
        };
        tried.len() < attempts_max.unwrap_or(ATTEMPTS_MAX) && route.targets.iter().any(is_candidate)
    }

    fn is_lost(self, target: &Target) -> bool {
        self.upstreams.lost.contains(target.address.ip())
    }

    fn pick(self, route: &RouteNode) -> Option<&Target> {
        let target = |number| route.pick(number).map(|index| &route.targets[index]);
        match self.strategy {
            Strategy::Random => target(self.random.next() as u32),
            Strategy::RoundRobin => target(self.random.next_in_turn()),
            Strategy::Least => {
                let (one, other) = (target(self.random.next() as u32)?, target(self.random.next() as u32)?);
                let active = |target: &Target| self.upstreams.active(target.address);
                Some(if active(other) < active(one) { other } else { one })
            }
        }
    }
}
