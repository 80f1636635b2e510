//! How many instances a service has, where they run, and how they are restarted and updated.

use super::draft::{Draft, block_of};
use super::hcl::Block;
use crate::node::Node;
use crate::plan::Kind;
use crate::problem::Result;
use std::time::Duration;

/// For pulling the image and starting, besides the health check's `start_period`.
const START_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a new instance has to stay healthy. Many programs listen before they find that they cannot start.
const OBSERVED: Duration = Duration::from_secs(5);
/// Requests that are open when an instance is replaced end before its stop signal.
const SHUTDOWN_DELAY: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Restart {
    Never,
    OnFailure,
    Always,
}

/// With the greatest number of attempts.
pub(super) fn restart_of(service: &Node) -> Result<(Restart, Option<u32>)> {
    let policy = &service["deploy"]["restart_policy"];
    let written = if policy.is_set() { &policy["condition"] } else { &service["restart"] };
    let invalid = || written.invalid("no, always, on-failure, on-failure:COUNT or unless-stopped");
    let (condition, attempts) = match written.text()?.split_once(':') {
        Some((condition, count)) => (condition, Some(count.parse().map_err(|_| invalid())?)),
        None => (written.text()?, policy["max_attempts"].number()?),
    };
    let restart = match condition {
        "" if policy.is_set() => Restart::Always,
        "" | "no" | "none" | "false" => Restart::Never,
        "on-failure" => Restart::OnFailure,
        "always" | "unless-stopped" | "any" => Restart::Always,
        _ => return Err(invalid()),
    };
    Ok((restart, attempts.filter(|count| *count > 0)))
}

/// `None` if the servers choose it.
pub(super) fn count_of(service: &Node) -> Result<Option<u16>> {
    let count = service["deploy"]["replicas"].or(&service["scale"]).number()?.unwrap_or(1);
    Ok((!service["x-meshctl"]["scaling"].is_set()).then_some(count))
}

impl Draft<'_> {
    pub fn count(&mut self) -> Result<()> {
        if let Some(count) = count_of(self.service)? {
            self.group.raw("count", count);
            return Ok(());
        }
        let mut targets = self.service["x-meshctl"]["scaling"].clone();
        let min: u16 = targets.take("min").number()?.unwrap_or(1);
        let max: u16 = targets.take("max").number()?.ok_or_else(|| targets.problem("`max` is missing"))?;
        self.group.add(Block::new("scaling").raw("min", min).raw("max", max).add(&block_of("auto", &targets)?));
        Ok(())
    }

    pub fn restarts(&mut self) -> Result<()> {
        let policy = &self.service["deploy"]["restart_policy"];
        let delay = policy["delay"].duration()?.unwrap_or(Duration::from_secs(1));
        let limit = match restart_of(self.service)? {
            (Restart::Never, _) => Some(0),
            (_, attempts) => attempts,
        };
        let mut restart = Block::new("restart");
        restart.duration("delay", delay);
        let mut reschedule = Block::new("reschedule");
        if let Some(attempts) = limit {
            let window = policy["window"].duration()?.unwrap_or(Duration::from_secs(86_400));
            restart.raw("attempts", attempts).duration("interval", window.max(delay.saturating_mul(attempts)));
            restart.text("mode", "fail");
            reschedule.raw("attempts", 0).raw("unlimited", false);
        } else {
            // After five quick attempts, it pauses for the rest of the interval.
            let interval = delay.saturating_mul(5).saturating_add(Duration::from_secs(15));
            restart.raw("attempts", 5).duration("interval", interval).text("mode", "delay");
        }
        self.group.add(&restart);
        if limit.is_some() && self.kind != Kind::Global {
            self.group.add(&reschedule);
        }
        Ok(())
    }

    /// Comes after the mounts.
    pub fn updates(&mut self) -> Result<()> {
        let config = &self.service["deploy"]["update_config"];
        if matches!(self.kind, Kind::OneShot | Kind::Background) {
            if config.is_set() {
                self.findings.warn(config, "`update_config` is left out: this service runs to its end");
            }
            return Ok(());
        }
        let mut update = Block::new("update");
        let can_overlap = self.kind == Kind::Replicated
            && self.service["network_mode"].text()? != "host"
            && !self.service["deploy"]["placement"]["max_replicas_per_node"].is_set();
        let starts_first = match config["order"].text()? {
            "" => can_overlap && !self.has_data,
            "start-first" => true,
            "stop-first" => false,
            _ => return Err(config["order"].invalid("start-first or stop-first")),
        };
        if starts_first {
            update.text("order", "start-first");
            self.group.duration("shutdown_delay", SHUTDOWN_DELAY);
        }
        let reverts = match config["failure_action"].text()? {
            // The new version may already have converted the data.
            "" => !self.has_data,
            "rollback" => true,
            "pause" => false,
            _ => return Err(config["failure_action"].invalid("pause or rollback")),
        };
        if let Some(parallelism) = config["parallelism"].number::<u16>()? {
            update.raw("max_parallel", if parallelism == 0 { 1000 } else { parallelism });
        } else if !starts_first && !self.has_data {
            // Without a stated limit, a single instance would get its successor first.
            update.raw("max_parallel", 1);
        }
        let observed = config["monitor"].duration()?.max(config["delay"].duration()?).unwrap_or(OBSERVED);
        let start_period = self.service["healthcheck"]["start_period"].duration()?.unwrap_or_default();
        let deadline = START_TIMEOUT.saturating_add(start_period).saturating_add(observed);
        update
            .raw("auto_revert", reverts)
            .duration("min_healthy_time", observed)
            .duration("healthy_deadline", deadline);
        self.group.add(update.duration("progress_deadline", deadline.saturating_add(Duration::from_secs(60))));
        Ok(())
    }

    pub fn placement(&mut self) -> Result<()> {
        let placement = &self.service["deploy"]["placement"];
        for item in placement["constraints"].items() {
            let text = item.text()?;
            let operator = if text.contains("!=") { "!=" } else { "==" };
            let (name, value) = text.split_once(operator).ok_or_else(|| item.invalid("NAME==VALUE or NAME!=VALUE"))?;
            if name.trim() == "node.role" {
                self.findings.warn(item, "the constraint is left out: nodes have no role");
            } else {
                self.constraints.push(Block::constraint(&node_attribute(item, name.trim())?, operator, value.trim()));
            }
        }
        for item in placement["preferences"].items() {
            let attribute = node_attribute(&item["spread"], item.required("spread")?)?;
            self.group.add(Block::new("spread").raw("attribute", format!("\"${{{attribute}}}\"")));
        }
        if let Some(count) = placement["max_replicas_per_node"].number::<u16>()? {
            self.group.add(&Block::constraint("node.unique.id", "distinct_property", &count.to_string()));
        }
        if let Some(architecture) = self.service["platform"].text()?.split('/').nth(1) {
            let architecture = architecture.replace("x86_64", "amd64").replace("aarch64", "arm64");
            self.constraints.push(Block::constraint("attr.cpu.arch", "=", &architecture));
        }
        Ok(())
    }
}

fn node_attribute(item: &Node, name: &str) -> Result<String> {
    let is_key = |key: &&str| key.chars().all(|letter| letter.is_ascii_alphanumeric() || "._-".contains(letter));
    match name {
        "node.id" => Ok("node.unique.id".to_owned()),
        "node.hostname" => Ok("node.unique.name".to_owned()),
        "node.platform.os" => Ok("attr.kernel.name".to_owned()),
        "node.platform.arch" => Ok("attr.kernel.arch".to_owned()),
        _ if let Some(key) = name.strip_prefix("node.labels.").filter(is_key) => Ok(format!("meta.{key}")),
        _ => Err(item.invalid("node.id, node.hostname, node.platform.os, node.platform.arch or node.labels.KEY")),
    }
}
