//! What a [`Router`](crate::http::session::Router) wants for one request beyond its route: time limits, retries, and changes
//! to the response.

use crate::body::{Progress, Replay};
use crate::http::exchange::grpc_status;
use crate::options::Strategy;
use http_codec::{Headers, RequestHead, ResponseHead};
use route_tags::RouteNode;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep_until};

const RETRIES_MAX: u32 = 100;
/// The pause before a retry is random, up to this long for the first, and up to twice as long for each further one.
const BACKOFF_FIRST: Duration = Duration::from_millis(25);
const BACKOFF_MAX: Duration = Duration::from_millis(250);

#[derive(Default)]
pub struct Policy {
    pub strategy: Strategy,
    /// The position of the target that gets the request, unless it is ejected or has failed.
    pub preferred: Option<usize>,
    /// From the request's head to the end of the response, with all attempts. It ends with an upgrade.
    pub timeout: Option<Duration>,
    /// The longest time in which neither body advances.
    pub idle_timeout: Option<Duration>,
    pub retry: Option<Arc<Retry>>,
    pub edit_response: Option<EditHeaders>,
}

pub type EditHeaders = Box<dyn Fn(&mut Headers)>;

/// When to send a request again, whatever its method. This adds to the retries that are always safe.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Retry {
    /// Attempts after the first.
    pub retries: u32,
    /// Also at an instance that has already failed.
    pub on_connect_failure: bool,
    /// If the instance closes the connection or stream without a response.
    pub on_reset: bool,
    pub on_statuses: Vec<u16>,
    /// Only if they are in the response's head, as they are when a call fails before its first message.
    pub on_grpc_statuses: Vec<u8>,
}

/// A policy, and the state of the request that follows it.
pub struct Plan {
    pub policy: Policy,
    /// The protocol that the client asks to switch to.
    pub upgrade: Option<Vec<u8>>,
    pub replay: Replay,
    has_body: bool,
    deadline: Option<Instant>,
}

impl Plan {
    pub fn new(policy: Policy, request: &RequestHead, upgrade: Option<Vec<u8>>, route: &RouteNode) -> Self {
        // An HTTP/2 server that shuts down refuses the streams that are under way, and expects them to be sent again.
        let may_be_refused = route.targets.len() > 1 && route.targets[0].rules.upstream.is_http2();
        let replay =
            if policy.retry.is_some() || may_be_refused { Replay::of(request.framing) } else { Replay::default() };
        let deadline = policy.timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        Self { policy, upgrade, replay, has_body: !request.framing.is_empty(), deadline }
    }

    pub fn retry(&self) -> Option<&Retry> {
        self.policy.retry.as_deref()
    }

    pub fn attempts_max(&self) -> Option<usize> {
        self.retry().map(|retry| retry.retries.min(RETRIES_MAX) as usize + 1)
    }

    /// Whether all of the request that an instance has got is still here.
    pub fn can_resend(&self) -> bool {
        !self.has_body || self.replay.is_recording()
    }

    /// Whether to drop this response and try again. `earlier` attempts have preceded its own.
    pub fn retries_after(&self, response: &ResponseHead, earlier: usize) -> bool {
        let Some(retry) = self.retry() else { return false };
        let is_listed = retry.on_statuses.contains(&response.status)
            || grpc_status(&response.headers).is_some_and(|status| retry.on_grpc_statuses.contains(&status));
        is_listed && self.can_resend() && Some(earlier + 1) < self.attempts_max()
    }

    /// Prepares the response that the client gets.
    pub fn accept(&self, response: &mut ResponseHead) {
        self.replay.stop();
        self.policy.edit_response.iter().for_each(|edit| edit(&mut response.headers));
    }

    /// The pause after so many failed attempts.
    pub fn backoff(&self, attempts: usize, random: u64) -> Option<Duration> {
        self.retry()?;
        let longest = BACKOFF_FIRST.saturating_mul(1 << attempts.saturating_sub(1).min(8)).min(BACKOFF_MAX);
        let pause = Duration::from_micros(random % longest.as_micros() as u64);
        Some(self.time_left().map_or(pause, |left| left.min(pause)))
    }

    pub fn time_left(&self) -> Option<Duration> {
        self.deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()))
    }

    /// Starts the timer of an attempt, if there is any limit.
    pub fn time_limits(&self) -> Option<TimeLimits> {
        let (deadline, idle) = (self.deadline, self.policy.idle_timeout);
        Some(TimeLimits { sleep: Box::pin(sleep_until(expiry(deadline, idle)?)), deadline, idle, seen: [0, 0] })
    }
}

pub struct TimeLimits {
    sleep: Pin<Box<Sleep>>,
    deadline: Option<Instant>,
    idle: Option<Duration>,
    /// The bytes of both bodies at the last poll.
    seen: [u64; 2],
}

impl TimeLimits {
    pub fn poll_expired(&mut self, cx: &mut Context<'_>, bodies: [&Progress; 2]) -> Poll<()> {
        let bytes = bodies.map(|body| body.bytes.get());
        if self.idle.is_some()
            && std::mem::replace(&mut self.seen, bytes) != bytes
            && let Some(expiry) = expiry(self.deadline, self.idle)
        {
            self.sleep.as_mut().reset(expiry);
        }
        self.sleep.as_mut().poll(cx)
    }
}

/// When the request ends if nothing advances from now on.
fn expiry(deadline: Option<Instant>, idle: Option<Duration>) -> Option<Instant> {
    deadline.into_iter().chain(idle.and_then(|idle| Instant::now().checked_add(idle))).min()
}
