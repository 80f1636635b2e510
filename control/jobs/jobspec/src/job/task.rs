//! Tasks: driver, resources, logs and signals.

use super::Reader;
use super::service::ServiceContext;
use crate::section::{BlockSchema, Section, nearest};
use hcl_edit::expr::Expression;
use hcl_edit::structure::Block;
use model::job::DEFAULT_KILL_TIMEOUT;
use model::job::driver::validation;
use model::{
    Action, CsiRole, CsiService, DeviceRequest, ExecConfig, Lifecycle, LifecycleHook, LogConfig, Plugin, PluginConfig,
    PreStop, Resources, Task, TaskDriver, TaskSecret, VaultAccess,
};
use std::time::Duration;

pub(crate) const TASK: BlockSchema = BlockSchema {
    name: "task",
    keys: &["driver", "user", "kill_timeout", "kill_signal", "shutdown_delay", "leader", "env", "meta"],
    blocks: &[
        "config",
        "constraint",
        "affinity",
        "env",
        "service",
        "resources",
        "restart",
        "lifecycle",
        "artifact",
        "template",
        "identity",
        "vault",
        "volume_mount",
        "dispatch_payload",
        "meta",
        "logs",
        "csi_plugin",
        "consul",
        "action",
        "pre_stop",
        "secret",
        "scaling",
    ],
    unsupported: &["kind", "schedule"],
    default_only: &[],
};
pub(crate) const LIFECYCLE: BlockSchema =
    BlockSchema { name: "lifecycle", keys: &["hook", "sidecar"], blocks: &[], unsupported: &[], default_only: &[] };
pub(crate) const CSI_PLUGIN: BlockSchema = BlockSchema {
    name: "csi_plugin",
    keys: &["id", "type", "mount_dir", "stage_publish_base_dir", "health_timeout"],
    blocks: &[],
    unsupported: &[],
    default_only: &[],
};
pub(crate) const ACTION: BlockSchema =
    BlockSchema { name: "action", keys: &["command", "args"], blocks: &[], unsupported: &[], default_only: &[] };
pub(crate) const PRE_STOP: BlockSchema =
    BlockSchema { name: "pre_stop", keys: &["command", "args"], blocks: &[], unsupported: &[], default_only: &[] };
pub(crate) const DISPATCH_PAYLOAD: BlockSchema =
    BlockSchema { name: "dispatch_payload", keys: &["file"], blocks: &[], unsupported: &[], default_only: &[] };
pub(crate) const CONFIG: BlockSchema = BlockSchema {
    name: "config",
    keys: &["command", "args", "work_dir", "cap_add", "cap_drop", "cpu_hard_limit", "pids_limit", "ulimit"],
    blocks: &["ulimit"],
    unsupported: &["cgroup_v1_override", "cgroup_v2_override", "denied_envvars", "oom_score_adj", "task_user"],
    default_only: &[("ipc_mode", "private"), ("pid_mode", "private")],
};
pub(crate) const RESOURCES: BlockSchema = BlockSchema {
    name: "resources",
    keys: &["cpu", "memory", "memory_max", "cores"],
    blocks: &["device"],
    unsupported: &["network", "numa", "secrets"],
    default_only: &[],
};
pub(crate) const LOGS: BlockSchema = BlockSchema {
    name: "logs",
    keys: &["max_files", "max_file_size", "disabled", "enabled"],
    blocks: &[],
    unsupported: &["destination"],
    default_only: &[],
};

const UNSUPPORTED_DRIVERS: [&str; 1] = ["containerd-driver"];

impl Reader<'_, '_, '_> {
    pub(super) fn task(
        &mut self,
        block: &Block,
        group: &ServiceContext,
        vault: Option<&VaultAccess>,
        secrets: &[TaskSecret],
    ) -> Task {
        let section = self.section(&block.body, &TASK);
        let name = self.label(block);
        self.check_rule(&block.ident, "the task's name", job_validation::task_name(&name));
        let meta = self.strings_by_name(&section, "meta");
        let env = self.strings_by_name(&section, "env");
        let of_task = self.shared.in_task(&name, &meta, &env);
        let of_group = std::mem::replace(&mut self.shared, of_task);
        let context = ServiceContext { task: Some(name.clone()), ..group.clone() };
        let driver = self.driver(block, &section);
        let (resources, devices) = self.resources(&section);
        let csi = self.csi_service(&section, &driver);
        let vault = self.vault(&section, vault);
        self.consul(&section);
        let restart = section.all("restart").next().map(|_| self.restart(&section, group.restart));
        let task = Task {
            user: self.text(section.get("user")).filter(|user| !user.is_empty()),
            env,
            scaling: self.task_scaling(&section),
            constraints: self.constraints(&section),
            affinities: self.affinities(&section),
            resources,
            devices,
            restart: restart.filter(|restart| *restart != group.restart),
            lifecycle: self.lifecycle(&section),
            leader: self.flag(section.get("leader"), false),
            shutdown_delay: self.duration(section.get("shutdown_delay"), Duration::ZERO),
            artifacts: self.artifacts(&section),
            templates: self.templates(&section, vault.is_some()),
            identities: self.identities(&section),
            vault,
            volume_mounts: self.volume_mounts(&section),
            payload_file: self.payload_file(&section),
            kill_timeout: self.duration(section.get("kill_timeout"), DEFAULT_KILL_TIMEOUT),
            kill_signal: self.signal(section.get("kill_signal")),
            pre_stop: self.pre_stop(&section),
            services: self.services(&section, &context),
            logs: self.logs(&section),
            meta,
            csi,
            secrets: self.secrets(&section, secrets),
            actions: section.all("action").map(|block| self.action(block)).collect(),
            ..Task::named(&name, driver)
        };
        self.shared = of_group;
        task
    }

    fn lifecycle(&mut self, section: &Section<'_>) -> Option<Lifecycle> {
        let block = section.one("lifecycle", self.source)?;
        let section = self.section(&block.body, &LIFECYCLE);
        let known = LifecycleHook::ALL.map(|hook| (Some(hook), hook.as_str()));
        let hook = self.choice(section.get("hook"), None, &known);
        let sidecar = self.flag(section.get("sidecar"), false);
        if sidecar && self.nonempty(section.get("hook")).is_none() {
            let message = "`lifecycle` needs `hook`: \"prestart\", \"poststart\" or \"poststop\"";
            self.source.problem(&block.ident, message);
        }
        Some(Lifecycle { hook: hook?, sidecar })
    }

    fn csi_service(&mut self, section: &Section<'_>, driver: &TaskDriver) -> Option<CsiService> {
        let block = section.one("csi_plugin", self.source)?;
        let section = self.section(&block.body, &CSI_PLUGIN);
        if section.get("type").is_none() {
            self.source.problem(&block.ident, "`csi_plugin` needs `type`: \"node\", \"controller\" or \"monolith\"");
        }
        let roles = CsiRole::ALL.map(|role| (role, role.as_str()));
        let dir = |text: Option<String>, default: &str| text.unwrap_or_else(|| default.to_owned());
        let service = CsiService {
            plugin: self.required_text(block, &section, "id"),
            role: self.choice(section.get("type"), CsiRole::Node, &roles),
            mount_dir: dir(self.text(section.get("mount_dir")), job_validation::DEFAULT_CSI_MOUNT_DIR),
            stage_publish_base_dir: dir(
                self.text(section.get("stage_publish_base_dir")),
                job_validation::DEFAULT_CSI_BASE_DIR,
            ),
            health_timeout: self.duration(section.get("health_timeout"), job_validation::DEFAULT_CSI_HEALTH_TIMEOUT),
        };
        if !service.plugin.is_empty() {
            self.check_rule(&block.ident, "the plugin:", job_validation::csi_service(&service, driver));
        }
        Some(service)
    }

    fn action(&mut self, block: &Block) -> Action {
        let section = self.section(&block.body, &ACTION);
        let name = self.label(block);
        self.check_rule(&block.ident, "an action", job_validation::action_name(&name));
        Action { name, command: self.required_text(block, &section, "command"), args: self.texts(section.get("args")) }
    }

    fn pre_stop(&mut self, section: &Section<'_>) -> Option<Box<PreStop>> {
        let block = section.one("pre_stop", self.source)?;
        let section = self.section(&block.body, &PRE_STOP);
        let command = self.required_text(block, &section, "command");
        Some(Box::new(PreStop { command, args: self.texts(section.get("args")) }))
    }

    fn payload_file(&mut self, section: &Section<'_>) -> Option<String> {
        let block = section.one("dispatch_payload", self.source)?;
        let section = self.section(&block.body, &DISPATCH_PAYLOAD);
        let at = section.get("file")?;
        let file = self.nonempty(Some(at))?;
        if let Err(reason) = job_validation::task_path(&file) {
            self.source.problem(at, reason);
        }
        Some(file)
    }

    fn driver(&mut self, block: &Block, section: &Section<'_>) -> TaskDriver {
        let name = self.text(section.get("driver"));
        if let Some(plugin) = name.as_deref().and_then(Plugin::parse) {
            return self.plugin(plugin, block, section);
        }
        match (section.get("driver"), name.as_deref()) {
            (_, Some("exec" | "raw_exec")) => {}
            (Some(at), Some(other)) => {
                let known = UNSUPPORTED_DRIVERS.contains(&other);
                let state = if known { "is not supported yet" } else { "is unknown" };
                let message = format!("driver `{other}` {state}; use {}", drivers());
                match nearest(other, Plugin::ALL.map(Plugin::as_str).into_iter().chain(["exec", "raw_exec"])) {
                    Some(similar) => self.source.problem_with_hint(at, message, format!("did you mean `{similar}`?")),
                    None => self.source.problem(at, message),
                }
                // Skip its config, which has another driver's schema.
                return TaskDriver::Exec(ExecConfig::default());
            }
            _ => self.source.problem(&block.ident, format!("a task needs `driver`; use {}", drivers())),
        }
        let config = self.config(block, section);
        if name.as_deref() == Some("raw_exec") { TaskDriver::RawExec(config) } else { TaskDriver::Exec(config) }
    }

    fn plugin(&mut self, driver: Plugin, task: &Block, section: &Section<'_>) -> TaskDriver {
        let config = section.one("config", self.source);
        TaskDriver::Plugin(match config {
            Some(block) => self.plugin_config(driver, block),
            None => {
                self.source.problem(&task.ident, "a task needs a `config` block");
                PluginConfig { driver, config: Default::default() }
            }
        })
    }

    fn config(&mut self, task: &Block, section: &Section<'_>) -> ExecConfig {
        let Some(block) = section.one("config", self.source) else {
            self.source.problem(&task.ident, "a task needs a `config` block with `command`");
            return ExecConfig::default();
        };
        let section = self.section(&block.body, &CONFIG);
        let command = self.text(section.get("command")).unwrap_or_default();
        if command.is_empty() && section.get("command").is_none() {
            self.source.problem(&block.ident, "`config` needs `command`, the program to run");
        } else if let Some(at) = section.get("command").filter(|_| command.is_empty()) {
            self.source.problem(at, "must name the program to run");
        }
        let read = ExecConfig {
            command,
            args: self.texts(section.get("args")),
            work_dir: self.text(section.get("work_dir")).filter(|dir| !dir.is_empty()),
            cap_add: self.texts(section.get("cap_add")),
            cap_drop: self.texts(section.get("cap_drop")),
            cpu_hard_limit: self.flag(section.get("cpu_hard_limit"), false),
            ulimits: self.strings_by_name(&section, "ulimit"),
            pids_max: self.number(section.get("pids_limit"), 0, u64::from(u32::MAX), 0),
        };
        self.check_rule(&block.ident, "config:", validation::exec(&read));
        read
    }

    fn resources(&mut self, section: &Section<'_>) -> (Resources, Vec<DeviceRequest>) {
        let default = Resources::default();
        let Some(block) = section.one("resources", self.source) else { return (default, Vec::new()) };
        let section = self.section(&block.body, &RESOURCES);
        let cores = self.number(section.get("cores"), 0, 1024, default.cores);
        let cpu_mhz = match section.get("cpu").filter(|at| cores > 0 && self.number(Some(at), 0, u64::MAX, 0_u64) > 0) {
            Some(at) => {
                self.source
                    .problem(at, "`cpu` and `cores` are mutually exclusive: reserved cores determine the task's CPU");
                0
            }
            None if cores > 0 => 0,
            None => self.number(section.get("cpu"), job_validation::CPU_MHZ_MIN, u64::MAX, default.cpu_mhz),
        };
        let resources = Resources {
            cpu_mhz,
            memory_mb: self.number(section.get("memory"), job_validation::MEMORY_MB_MIN, u64::MAX, default.memory_mb),
            memory_max_mb: self.memory_max(section.get("memory_max")),
            cores,
        };
        (resources, self.devices(&section))
    }

    /// Reads a memory limit; -1 means none.
    fn memory_max(&mut self, expression: Option<&Expression>) -> u64 {
        let number = expression.and_then(|expression| self.value(expression)?.number());
        if number.is_some_and(|number| number == -1.0) {
            Resources::MEMORY_UNLIMITED
        } else {
            self.number(expression, 0, u64::MAX, 0)
        }
    }

    fn logs(&mut self, section: &Section<'_>) -> LogConfig {
        let default = LogConfig::default();
        let Some(block) = section.one("logs", self.source) else { return default };
        let section = self.section(&block.body, &LOGS);
        LogConfig {
            // `enabled` is the older key.
            disabled: self.flag(section.get("disabled"), false) || !self.flag(section.get("enabled"), true),
            files_max: self.number(section.get("max_files"), 1, 10_000, default.files_max),
            file_size_mb_max: self.number(section.get("max_file_size"), 1, 1 << 20, default.file_size_mb_max),
        }
    }

    pub(super) fn signal(&mut self, at: Option<&Expression>) -> Option<String> {
        let at = at?;
        let text = self.shared_text(Some(at))?;
        match job_validation::signal(&text) {
            Ok(name) => Some(name.to_owned()),
            Err(reason) => {
                self.source.problem(at, format!("`{text}` {reason}"));
                None
            }
        }
    }
}

/// The names that `driver` may have, for messages.
fn drivers() -> String {
    let plugins = Plugin::ALL.map(|plugin| format!("\"{}\"", plugin.as_str()));
    format!("{}, \"exec\" or \"raw_exec\"", plugins.join(", "))
}
