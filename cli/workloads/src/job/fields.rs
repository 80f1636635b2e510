//! A job's status and submit date, as several commands print them.

use cli_base::output::time;
use nomad_api::Job;

/// A job's status, and whether it was stopped: its allocations may take a while to finish.
pub fn status_text(status: &str, is_stopped: bool) -> String {
    match status {
        _ if !is_stopped => status.to_owned(),
        "dead" => "dead (stopped)".to_owned(),
        _ => format!("{status} (stopping)"),
    }
}

pub(super) fn submit_date(job: &Job) -> String {
    time(job.submit_time.and_then(|nanos| u64::try_from(nanos).ok()).unwrap_or(0))
}
