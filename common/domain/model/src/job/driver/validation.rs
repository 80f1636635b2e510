//! Validation of resource limits. Servers apply it when a job is submitted, and drivers when they start a task.

use crate::job::driver::ExecConfig;
use crate::validation::{Rule, ValidationError, invalid};

/// Names of resource limits as in getrlimit(2), without `RLIMIT_`.
pub const ULIMITS: [&str; 15] = [
    "as",
    "core",
    "cpu",
    "data",
    "fsize",
    "locks",
    "memlock",
    "msgqueue",
    "nice",
    "nofile",
    "nproc",
    "rss",
    "rttime",
    "sigpending",
    "stack",
];

/// Parses `soft:hard`, or one number for both; -1 is no limit.
pub fn ulimit(name: &str, text: &str) -> Result<(u64, u64), ValidationError> {
    if name == "rtprio" {
        return invalid("`ulimit` \"rtprio\" is not supported: real time scheduling bypasses CPU shares; remove it");
    }
    if !ULIMITS.contains(&name) {
        return invalid(format!("unknown `ulimit` {name:?}: expected one of {}", ULIMITS.join(", ")));
    }
    let number = |text: &str| if text.trim() == "-1" { Some(u64::MAX) } else { text.trim().parse().ok() };
    let (soft, hard) = text.split_once(':').unwrap_or((text, text));
    let limits = number(soft).zip(number(hard)).filter(|(soft, hard)| soft <= hard);
    limits.ok_or_else(|| {
        ValidationError::new(format!(
            "invalid `ulimit` {name} = {text:?}: expected a number, or soft:hard with soft <= hard"
        ))
    })
}

/// Validates the `config` of `exec` and `raw_exec` as a whole.
pub fn exec(config: &ExecConfig) -> Rule {
    for (name, text) in &config.ulimits {
        ulimit(name, text)?;
    }
    Ok(())
}
