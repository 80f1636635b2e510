//! What a [`Router`](crate::http::session::Router) wants for one request beyond its route: time limits, retries, and
//! changes to the response. Only requests of the service mesh have a plan.

use crate::body::Progress;
use crate::http::exchange::grpc_status;
use crate::options::Strategy;
use crate::upstream::balancer::RetryLimit;
use http_codec::{Headers, ResponseHead};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep_until};

/// Bounds the retries that a policy can ask for.
const RETRIES_MAX: u32 = 100;
/// The backoff before a retry is random. This is its upper bound for the first retry; it doubles with each further one.
const BACKOFF_FIRST: Duration = Duration::from_millis(25);
const BACKOFF_MAX: Duration = Duration::from_millis(250);

/// How a router wants a request to be forwarded.
#[derive(Default)]
pub struct Policy {
    pub strategy: Strategy,
    /// The index of the route's target that gets the request, unless that target is ejected or has already failed.
    pub preferred: Option<usize>,
    /// The limit from the request's head to the end of the response, over all attempts. An upgrade lifts it.
    pub timeout: Option<Duration>,
    /// The longest time in which neither body advances.
    pub idle_timeout: Option<Duration>,
    pub retry: Option<Arc<Retry>>,
    pub edit_response: Option<EditHeaders>,
}

pub type EditHeaders = Box<dyn Fn(&mut Headers)>;

/// When to send a request again, whatever its method. These retries add to those that are always safe.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Retry {
    /// The number of attempts after the first.
    pub retries: u32,
    /// Retry a failed connect even if that means going back to an instance that has already failed.
    pub on_connect_failure: bool,
    /// Retry if the instance closes the connection or stream without a response.
    pub on_reset: bool,
    /// Retry if the response has one of these HTTP statuses.
    pub on_statuses: Vec<u16>,
    /// Retry if the response's head has one of these gRPC statuses, as it does when a call fails before its first
    /// message. A status in the trailers comes too late.
    pub on_grpc_statuses: Vec<u8>,
}

/// A policy, together with the state of the request that follows it.
pub struct Plan {
    pub policy: Policy,
    /// The protocol that the client asks to switch to.
    pub upgrade: Option<Vec<u8>>,
    deadline: Option<Instant>,
}

impl Plan {
    pub fn new(policy: Policy, upgrade: Option<Vec<u8>>) -> Self {
        let deadline = policy.timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        Self { policy, upgrade, deadline }
    }

    pub fn retry(&self) -> Option<&Retry> {
        self.policy.retry.as_deref()
    }

    pub fn retry_limit(&self) -> RetryLimit {
        match self.retry() {
            Some(retry) => RetryLimit::Attempts(retry.retries.min(RETRIES_MAX) as usize + 1),
            None => RetryLimit::Default,
        }
    }

    /// Whether the policy wants this response dropped and the request sent again.
    pub fn wants_retry(&self, response: &ResponseHead, earlier_attempts: usize) -> bool {
        let Some(retry) = self.retry() else { return false };
        let is_listed = retry.on_statuses.contains(&response.status)
            || grpc_status(&response.headers).is_some_and(|status| retry.on_grpc_statuses.contains(&status));
        is_listed && self.retry_limit().allows_another(earlier_attempts + 1)
    }

    /// Commits to this response, and applies the policy's changes to its headers.
    pub fn accept(&self, response: &mut ResponseHead) {
        if let Some(edit) = &self.policy.edit_response {
            edit(&mut response.headers);
        }
    }

    /// The pause before the next attempt: exponential with full jitter, so that callers do not retry in step. Without a
    /// retry policy there is no pause.
    pub fn backoff(&self, failed_attempts: usize, random: u64) -> Option<Duration> {
        self.retry()?;
        let doublings = failed_attempts.saturating_sub(1).min(8);
        let longest = BACKOFF_FIRST.saturating_mul(1 << doublings).min(BACKOFF_MAX);
        let pause = Duration::from_micros(random % longest.as_micros() as u64);
        Some(self.time_left().map_or(pause, |left| left.min(pause)))
    }

    /// The time until the request's deadline, if it has one.
    pub fn time_left(&self) -> Option<Duration> {
        self.deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()))
    }

    /// Starts the timer of an attempt. Returns `None` if the policy has no time limit.
    pub fn time_limits(&self) -> Option<TimeLimits> {
        let idle_timeout = self.policy.idle_timeout;
        let sleep = Box::pin(sleep_until(expiry(self.deadline, idle_timeout)?));
        Some(TimeLimits { sleep, deadline: self.deadline, idle_timeout, last_bytes: [0, 0] })
    }
}

/// One timer for both the deadline and the idle timeout of an attempt.
pub struct TimeLimits {
    sleep: Pin<Box<Sleep>>,
    deadline: Option<Instant>,
    idle_timeout: Option<Duration>,
    /// The bytes of both bodies at the last poll.
    last_bytes: [u64; 2],
}

impl TimeLimits {
    /// Is ready when the deadline has passed, or when neither body has advanced for the idle timeout.
    pub fn poll_expired(&mut self, cx: &mut Context<'_>, bodies: [&Progress; 2]) -> Poll<()> {
        let bytes = bodies.map(|body| body.bytes.get());
        if self.idle_timeout.is_some() && bytes != self.last_bytes {
            self.last_bytes = bytes;
            if let Some(expiry) = expiry(self.deadline, self.idle_timeout) {
                self.sleep.as_mut().reset(expiry);
            }
        }
        self.sleep.as_mut().poll(cx)
    }
}

/// When the request ends if neither body advances from now on.
fn expiry(deadline: Option<Instant>, idle_timeout: Option<Duration>) -> Option<Instant> {
    let idle_deadline = idle_timeout.and_then(|timeout| Instant::now().checked_add(timeout));
    [deadline, idle_deadline].into_iter().flatten().min()
}
