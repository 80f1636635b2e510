//! Selects the instance for a request or connection.

use crate::filters::Filters;
use crate::options::Strategy;
use crate::random::Random;
use crate::upstream::Upstreams;
use route_tags::{RouteNode, Target};
use std::net::SocketAddr;

const DEFAULT_ATTEMPTS_MAX: usize = 3;

/// A load-balancing strategy, with the state that tells which instances to avoid.
#[derive(Clone, Copy)]
pub struct Balancer<'a> {
    pub strategy: Strategy,
    pub random: &'a Random,
    pub upstreams: &'a Upstreams,
    pub filters: &'a Filters,
}

/// How many attempts a request gets.
#[derive(Clone, Copy)]
pub enum RetryLimit {
    Default,
    /// This many, including the first.
    Attempts(usize),
}

/// Whether a retry may go to an instance at which the request has already failed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum SameInstance {
    Allowed,
    Excluded,
}

impl RetryLimit {
    pub fn allows_another(self, attempts_made: usize) -> bool {
        match self {
            Self::Default => attempts_made < DEFAULT_ATTEMPTS_MAX,
            Self::Attempts(attempts_max) => attempts_made < attempts_max,
        }
    }
}

impl Balancer<'_> {
    /// Selects the instance for an attempt. One that is ejected or was `tried` is used only if there is no better one.
    pub fn choose<'r>(
        self,
        route: &'r RouteNode,
        preferred: Option<&'r Target>,
        tried: &[SocketAddr],
    ) -> Option<&'r Target> {
        // Nearly always, the preferred instance or the strategy's pick is fine.
        let first_choice = match preferred {
            Some(preferred) if self.is_good(route, preferred, tried) => preferred,
            _ => self.pick(route)?,
        };
        if self.is_good(route, first_choice, tried) {
            return Some(first_choice);
        }

        // Otherwise take any good instance, at random so that no single one inherits the whole load of a bad one.
        let available = route.targets.iter().filter(|target| target.share > 0.0 && self.is_available(target, tried));
        let mut good = available.clone().filter(|target| self.is_good(route, target, tried));
        let good_count = good.clone().count();
        if good_count > 0
            && let Some(target) = good.nth(self.random.next() as usize % good_count)
        {
            return Some(target);
        }

        // No instance is good. Trying an ejected one, or else one that has already failed, is better than giving up.
        if let Some(untried) = available.clone().find(|target| !tried.contains(&target.address)) {
            return Some(untried);
        }
        if self.is_available(first_choice, tried) {
            return Some(first_choice);
        }
        available.clone().next()
    }

    /// Whether the limit allows another attempt after those at `tried`, and there is an instance to make it at.
    pub fn can_retry(
        self,
        route: &RouteNode,
        tried: &[SocketAddr],
        limit: RetryLimit,
        same_instance: SameInstance,
    ) -> bool {
        limit.allows_another(tried.len())
            && route.targets.iter().any(|target| {
                let is_excluded = same_instance == SameInstance::Excluded && tried.contains(&target.address);
                target.share > 0.0 && !is_excluded && !self.is_on_lost_node(target)
            })
    }

    /// Whether nothing is known against the instance.
    #[inline]
    fn is_good(self, route: &RouteNode, target: &Target, tried: &[SocketAddr]) -> bool {
        !tried.contains(&target.address)
            && !self.upstreams.is_ejected(target.address)
            && !self.filters.is_ejected(route, target)
            && self.is_available(target, tried)
    }

    /// A first attempt has a current route. At a retry, the route may be older than the loss of the instance's node.
    #[inline]
    fn is_available(self, target: &Target, tried: &[SocketAddr]) -> bool {
        tried.is_empty() || !self.is_on_lost_node(target)
    }

    fn is_on_lost_node(self, target: &Target) -> bool {
        self.upstreams.lost.contains(target.address.ip())
    }

    /// Picks an instance by the strategy and the weights alone.
    fn pick(self, route: &RouteNode) -> Option<&Target> {
        match self.strategy {
            Strategy::Random => target_at(route, self.random.next() as u32),
            Strategy::RoundRobin => target_at(route, self.random.next_round_robin()),
            // The "power of two choices": the less busy of two random instances, which needs no scan of all of them.
            Strategy::Least => {
                let one = target_at(route, self.random.next() as u32)?;
                let other = target_at(route, self.random.next() as u32)?;
                let is_other_less_busy = self.upstreams.active(other.address) < self.upstreams.active(one.address);
                Some(if is_other_less_busy { other } else { one })
            }
        }
    }
}

/// Maps a number to an instance, so that each instance gets its weighted share of all numbers.
#[inline]
fn target_at(route: &RouteNode, number: u32) -> Option<&Target> {
    route.pick(number).map(|index| &route.targets[index])
}
