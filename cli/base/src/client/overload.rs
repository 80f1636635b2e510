//! Repeats a request that an overloaded server has refused without effect.

use super::ApiError;
use anyhow::Result;
use backoff::Backoff;
use std::time::{Duration, Instant};

const PATIENCE: Duration = Duration::from_secs(60);
/// Status 429 has other meanings too, such as an unhealthy cluster.
const TRY_AGAIN: &str = "try again in a moment";

/// `timeout` is that of the caller, if it has one.
pub(super) fn retry<T>(timeout: Option<Duration>, mut request: impl FnMut() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + timeout.unwrap_or(PATIENCE).min(PATIENCE);
    let mut backoff = Backoff::between(Duration::from_millis(100), Duration::from_secs(3));
    let mut has_warned = false;
    loop {
        let result = request();
        let delay = backoff.next_jittered_delay(None);
        if !result.as_ref().is_err_and(is_overloaded) || Instant::now() + delay > deadline {
            return result;
        }
        if !has_warned {
            eprintln!("Warning: the servers are overloaded; trying again");
            has_warned = true;
        }
        std::thread::sleep(delay);
    }
}

fn is_overloaded(error: &anyhow::Error) -> bool {
    error.downcast_ref::<ApiError>().is_some_and(|error| error.status == 429 && error.body.contains(TRY_AGAIN))
}

#[cfg(test)]
mod tests {
    use crate::client::mock::recording_api_with;

    #[test]
    fn a_write_is_repeated_until_the_servers_have_room() {
        let busy = ("429 Too Many Requests", "too many pending commands; try again in a moment");
        let (endpoint, requests) = recording_api_with(&[busy, busy, ("200 OK", "7")]);
        assert_eq!(endpoint.put::<u32>("/v1/jobs", &"web").unwrap(), 7);
        assert_eq!(requests.try_iter().filter(|request| request.ends_with("\"web\"")).count(), 3);
    }
}
