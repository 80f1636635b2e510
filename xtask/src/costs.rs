//! Measures where the time of the tests and checks goes.

use anyhow::Result;
use std::fmt;
use std::process::{Child, ExitStatus};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The unit of the times in /proc (`USER_HZ`).
const TICK: Duration = Duration::from_millis(10);
const ROWS_MAX: usize = 10;

#[derive(Clone, Debug, PartialEq)]
pub struct Cost {
    pub name: String,
    pub elapsed: Duration,
    /// Of a process and the children that it has waited for. That leaves out the tasks and daemons of a lab.
    pub cpu: Duration,
}

/// Waits for a process that has just started. The status is `None` if it was killed at the limit.
pub fn wait(name: &str, mut child: Child, limit: Duration) -> Result<(Option<ExitStatus>, Cost)> {
    let began = Instant::now();
    let stat = format!("/proc/{}/stat", child.id());
    loop {
        // The file goes when the process is reaped.
        let cpu = cpu_time(&std::fs::read_to_string(&stat).unwrap_or_default());
        let status = child.try_wait()?;
        if status.is_some() || began.elapsed() > limit {
            child.kill()?;
            child.wait()?;
            return Ok((status, Cost { name: name.to_owned(), elapsed: began.elapsed(), cpu }));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Prints the ten that have used the most CPU time.
pub fn print_costliest(what: &str, mut costs: Vec<Cost>) {
    costs.sort_by_key(|cost| std::cmp::Reverse(cost.cpu));
    println!("elapsed      CPU  the costliest {what}");
    for cost in costs.iter().take(ROWS_MAX) {
        println!("{cost}");
    }
}

impl fmt::Display for Cost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:>5} s  {:>5} s  {}", self.elapsed.as_secs(), self.cpu.as_secs(), self.name)
    }
}

/// Adds the fields 14 to 17 of proc_pid_stat(5). The command's name, which is field 2, may contain spaces.
fn cpu_time(stat: &str) -> Duration {
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    TICK * fields.skip(11).take(4).filter_map(|ticks| ticks.parse::<u32>().ok()).sum::<u32>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_of_children_counts() {
        assert_eq!(cpu_time("7 (a) b) Z 1 7 7 0 -1 4 99 99 9 9 100 20 300 4 20 0 1"), Duration::from_millis(4240));
    }
}
