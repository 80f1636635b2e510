//! A container's process, privileges and resources.

use super::draft::Draft;
use super::hcl::{Block, quote};
use crate::node::{Node, Value};
use crate::plan::PullPolicy;
use crate::problem::Result;
use std::time::Duration;

/// What a service without reservations counts for when it is placed. Neither is a limit.
const RESERVED_MB: u64 = 64;
const RESERVED_MHZ: u32 = 50;
const MHZ_OF_CPU: f64 = 1000.0;

/// Keys of Compose, and what the driver calls them.
const TEXTS: [(&str, &str); 8] = [
    ("working_dir", "work_dir"),
    ("hostname", "hostname"),
    ("cpuset", "cpuset_cpus"),
    ("cgroup", "cgroupns"),
    ("ipc", "ipc_mode"),
    ("pid", "pid_mode"),
    ("userns_mode", "userns_mode"),
    ("uts", "uts_mode"),
];
const FLAGS: [(&str, &str); 5] = [
    ("init", "init"),
    ("privileged", "privileged"),
    ("read_only", "readonly_rootfs"),
    ("stdin_open", "interactive"),
    ("tty", "tty"),
];

impl Draft<'_> {
    pub fn process(&mut self) -> Result<()> {
        let service = self.service;
        for (key, ours) in [("entrypoint", "entrypoint"), ("command", "args")] {
            let words = service[key].items().iter().map(|word| self.store.value(key, word));
            self.config.list(ours, &words.collect::<Result<Vec<_>>>()?);
        }
        if matches!(&service["entrypoint"].value, Value::List(words) if words.is_empty()) {
            self.config.texts("entrypoint", &[""]);
        }
        for (key, block, ours) in [("environment", &mut self.task, "env"), ("labels", &mut self.config, "labels")] {
            let set = service[key].map()?.iter().filter(|(_, value)| value.is_set());
            let entries = set.map(|(name, value)| Ok((name.as_str(), self.store.value(name, value)?)));
            block.map(ours, &entries.collect::<Result<Vec<_>>>()?);
        }
        if service["labels"].entries().keys().any(|name| name.starts_with("traefik.") || name.starts_with("caddy")) {
            self.findings.warn(&service["labels"], "no proxy reads these labels; use `routes` in `x-meshctl`");
        }
        if let Some(user) = service["user"].non_empty()? {
            self.task.text("user", user);
        }
        Ok(())
    }

    pub fn pull_policy(&mut self) -> Result<PullPolicy> {
        let node = &self.service["pull_policy"];
        Ok(match node.text()? {
            "always" => PullPolicy::Always,
            "never" => PullPolicy::Never,
            "" | "missing" | "if_not_present" | "build" => PullPolicy::Missing,
            _ => {
                self.findings.warn(node, "`pull_policy` is left out: `compose pull` chooses newer images");
                PullPolicy::Missing
            }
        })
    }

    pub fn stopping(&mut self) -> Result<()> {
        let service = self.service;
        self.task.duration("kill_timeout", service["stop_grace_period"].duration()?.unwrap_or(Duration::from_secs(10)));
        if let Some(signal) = service["stop_signal"].non_empty()? {
            self.task.text("kill_signal", &format!("SIG{}", signal.to_uppercase().trim_start_matches("SIG")));
        }
        match service["pre_stop"].items() {
            [] => {}
            [hook] => {
                let shell = hook["command"].as_text().map(|_| ["/bin/sh", "-c"].map(quote));
                let words: Vec<_> = shell.into_iter().flatten().chain(self.store.command(&hook["command"])?).collect();
                let (command, arguments) = words.split_first().ok_or_else(|| hook.problem("`command` is missing"))?;
                self.task.add(Block::new("pre_stop").raw("command", command).list("args", arguments));
            }
            [_, second, ..] => return Err(second.problem("a service can have one `pre_stop` command; join them")),
        }
        Ok(())
    }

    pub fn isolation(&mut self) -> Result<()> {
        let service = self.service;
        for (key, ours) in TEXTS {
            if let Some(text) = service[key].non_empty()? {
                self.config.text(ours, text);
            }
        }
        for (key, ours) in FLAGS {
            if service[key].flag(false)? {
                self.config.raw(ours, true);
            }
        }
        for key in ["cap_add", "cap_drop", "group_add", "security_opt"] {
            self.config.texts(key, &service[key].texts()?);
        }
        if service["privileged"].flag(false)? {
            let attribute = "driver.docker.privileged.enabled";
            self.require(&service["privileged"], attribute, "`privileged`", "allow_privileged = true");
        }
        if !["", "runc", "crun"].contains(&service["runtime"].text()?) {
            return Err(service["runtime"].invalid("runc, because the built-in runtime runs all services"));
        }
        for device in service["devices"].items() {
            let mut block = Block::new("devices");
            block.text("host_path", device.required("source")?);
            block.text("container_path", device["target"].or(&device["source"]).text()?);
            self.config.add(block.text("cgroup_permissions", device["permissions"].non_empty()?.unwrap_or("rwm")));
        }
        self.config.map("sysctl", &quoted(&service["sysctls"])?);
        Ok(())
    }

    pub fn resources(&mut self) -> Result<()> {
        let service = self.service;
        let limits = &service["deploy"]["resources"]["limits"];
        let reservations = &service["deploy"]["resources"]["reservations"];

        let limit = megabytes(limits["memory"].or(&service["mem_limit"]))?;
        let reserved = megabytes(reservations["memory"].or(&service["mem_reservation"]))?.unwrap_or(RESERVED_MB);
        // Tasks share a busy CPU by their reservations.
        let of_shares = service["cpu_shares"].number::<f64>()?.map(|shares| shares / 1024.0 * f64::from(RESERVED_MHZ));
        let mhz = reservations["cpus"].number::<f64>()?.map(|cpus| cpus * MHZ_OF_CPU).or(of_shares);
        let mut block = Block::new("resources");
        block.raw("cpu", mhz.map_or(RESERVED_MHZ, |mhz| (mhz as u32).max(1)));
        block.raw("memory", reserved.min(limit.unwrap_or(reserved)));
        self.task.add(block.raw("memory_max", limit.map_or(-1, i128::from)));

        if let Some(cpus) = limits["cpus"].or(&service["cpus"]).number::<f64>()?.filter(|cpus| *cpus > 0.0) {
            self.config.raw("cpu_limit_percent", ((cpus * 100.0).round() as u32).max(1));
        }
        if let Some(pids) = limits["pids"].or(&service["pids_limit"]).number::<i32>()? {
            self.config.raw("pids_limit", if pids < 0 { 1 << 22 } else { pids });
        }
        if let Some(bytes) = service["shm_size"].bytes()? {
            self.config.raw("shm_size", bytes);
        }
        let mut ulimits = Vec::new();
        for (name, limit) in service["ulimits"].map()? {
            let (soft, hard) = match limit.as_text() {
                Some(both) => (both, both),
                None => (limit.required("soft")?, limit.required("hard")?),
            };
            ulimits.push((name.as_str(), quote(&format!("{soft}:{hard}"))));
        }
        self.config.map("ulimit", &ulimits);
        Ok(())
    }

    pub fn logging(&mut self) -> Result<()> {
        let logging = &self.service["logging"];
        let driver = logging["driver"].non_empty()?.unwrap_or("json-file");
        let known: &[&str] = match driver {
            "json-file" | "local" => &["max-size", "max-file"],
            "journald" => &["tag", "labels"],
            "syslog" => &["tag", "syslog-facility", "syslog-address"],
            "none" => {
                self.task.add(Block::new("logs").raw("disabled", true));
                return Ok(());
            }
            _ => {
                self.findings.warn(logging, format!("the driver `{driver}` is left out: logs stay on the node"));
                return Ok(());
            }
        };
        let is_known = |(name, value): &(&str, String)| known.contains(name) && !value.contains("{{");
        let (options, others): (Vec<_>, Vec<_>) = quoted(&logging["options"])?.into_iter().partition(is_known);
        for (name, _) in others {
            self.findings.warn(&logging["options"][name], format!("the logging option `{name}` is left out"));
        }
        if logging.is_set() {
            self.config.add(Block::new("logging").text("type", driver).map("config", &options));
        }
        Ok(())
    }
}

/// Zero means none. A task has at least 10 MB.
fn megabytes(size: &Node) -> Result<Option<u64>> {
    Ok(size.bytes()?.filter(|bytes| *bytes > 0).map(|bytes| bytes.div_ceil(1 << 20).max(10)))
}

fn quoted(map: &Node) -> Result<Vec<(&str, String)>> {
    map.map()?.iter().map(|(name, value)| Ok((name.as_str(), quote(value.text()?)))).collect()
}
