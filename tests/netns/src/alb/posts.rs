//! POST requests at a fixed rate, none of which is repeated. Every answer is checked, and counted for its instance.
//!
//! Requests are due by the clock, and the next free client sends each, so slow answers do not lower the rate.

use crate::background::Background;
use crate::http::{Connection, Response};
use crate::{Machine, wait_for};
use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// Longer than the balancer waits: a late answer is no failure.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(75);
/// After the machine has stalled, requests that are later than this are left out instead of sent in a burst.
const LATE_MAX: Duration = Duration::from_secs(1);
/// Twice as many clients as it takes to keep the rate.
const REQUESTS_PER_CLIENT: u32 = 8;

/// Runs until it is dropped.
pub struct Posts {
    schedule: Arc<Schedule>,
    _clients: Vec<Background<()>>,
}

/// A period in which no more requests are sent.
pub struct Period(Arc<Mutex<Counts>>);

/// What became of the requests that were sent in some period.
#[derive(Clone, Debug, Default)]
pub struct Counts {
    pub sent: u64,
    /// Requests with no answer, an answer of the balancer's own, or the answer to another request.
    pub failed: u64,
    pub first_error: Option<String>,
    /// Answers with status 200, by allocation id.
    pub answered: BTreeMap<String, u64>,
    /// Answers of a failing instance, by the number that it has given the connection.
    pub of_failing: BTreeMap<u64, u64>,
}

/// The body of an instance's answer.
pub struct Answer {
    pub alloc_id: String,
    pub connection: u64,
}

struct Schedule {
    target: SocketAddr,
    rate: u32,
    start: Instant,
    next: AtomicU32,
    /// Each request holds the tally of the period in which it was sent.
    period: Mutex<Arc<Mutex<Counts>>>,
}

impl Posts {
    pub fn start(machine: &Machine, target: SocketAddr, rate: u32) -> Result<Posts> {
        let start = Instant::now();
        let next = AtomicU32::new(0);
        let period = Mutex::default();
        let schedule = Arc::new(Schedule { target, rate, start, next, period });
        let client = |_| {
            let schedule = Arc::clone(&schedule);
            Background::start(machine, move |stop| {
                schedule.follow(stop);
                Ok(())
            })
        };
        let clients = (0..rate.div_ceil(REQUESTS_PER_CLIENT)).map(client).collect::<Result<_>>()?;
        Ok(Posts { schedule, _clients: clients })
    }

    /// The number of requests of the present period that have ended.
    pub fn ended(&self) -> u64 {
        self.schedule.period.lock().lock().sent
    }

    /// Ends the present period, and begins a new one.
    pub fn end_period(&self) -> Period {
        Period(std::mem::take(&mut *self.schedule.period.lock()))
    }
}

impl Period {
    /// Waits for its requests to end.
    pub fn wait(self) -> Result<Counts> {
        let complete = || Ok((Arc::strong_count(&self.0) == 1).then(|| self.0.lock().clone()));
        wait_for("open requests to end", RESPONSE_TIMEOUT * 2, complete)
    }
}

impl Schedule {
    fn follow(&self, stop: &AtomicBool) {
        let mut kept = None;
        while !stop.load(Ordering::Relaxed) {
            let number = self.next.fetch_add(1, Ordering::Relaxed);
            let due = self.start + Duration::from_secs(number.into()) / self.rate;
            if due.elapsed() > LATE_MAX {
                continue;
            }
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            let period = Arc::clone(&self.period.lock());
            let outcome = self.post(&mut kept, number);
            period.lock().count(outcome);
        }
    }

    /// Keeps the connection unless the request has failed, or the balancer closes it.
    fn post(&self, kept: &mut Option<Connection>, number: u32) -> Result<(u16, Answer)> {
        let mut connection = kept.take().map_or_else(|| Connection::open(self.target, RESPONSE_TIMEOUT), Ok)?;
        // Some requests are long, so that an instance hardly ever has none open.
        let milliseconds = if number.is_multiple_of(10) { 300 } else { 30 };
        let body = format!("request-{number}");
        let response = connection.request("POST", &format!("/work/{milliseconds}"), &body)?;
        let answer = Answer::of(&response, &body)?;
        *kept = (connection.header("connection") != Some("close")).then_some(connection);
        Ok((response.status, answer))
    }
}

impl Answer {
    /// Fails unless an instance has answered the request with this body.
    pub fn of(Response { status, body }: &Response, request: &str) -> Result<Answer> {
        let parse = || {
            let (alloc_id, rest) = body.split_once(' ')?;
            let (connection, echoed) = rest.split_once(' ')?;
            Some((Answer { alloc_id: alloc_id.to_owned(), connection: connection.parse().ok()? }, echoed))
        };
        let parsed = parse().filter(|_| [200, 500].contains(status));
        let (answer, echoed) = parsed.with_context(|| format!("status {status} with {body:?}"))?;
        ensure!(echoed == request, "{request:?} got the answer to {echoed:?}");
        Ok(answer)
    }
}

impl Counts {
    fn count(&mut self, outcome: Result<(u16, Answer)>) {
        self.sent += 1;
        match outcome {
            Ok((200, answer)) => *self.answered.entry(answer.alloc_id).or_default() += 1,
            Ok((_, answer)) => *self.of_failing.entry(answer.connection).or_default() += 1,
            Err(error) => {
                self.failed += 1;
                self.first_error.get_or_insert(format!("{error:#}"));
            }
        }
    }
}
