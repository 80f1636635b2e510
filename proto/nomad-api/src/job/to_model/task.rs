//! Converts tasks, with their drivers, resources and logs.

use super::Scope;
use crate::job::driver_config::{self, ConfigProblem};
use crate::job::shared_references;
use crate::job::*;
use crate::reader::{JobProblem, Reader, is_default, suggestion};
use model::job::DEFAULT_KILL_TIMEOUT;
use model::job::driver::validation;
use model::{ConfigValue, ExecConfig, LifecycleHook, Plugin, PluginConfig, Task as ModelTask, TaskDriver};
use ordered::CollectMap;
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;

const UNSUPPORTED_TASK_FIELDS: [&str; 3] = ["Consul", "Kind", "Schedule"];

/// `DiskMB` has no effect, as in Nomad: the disk is the group's.
const UNSUPPORTED_RESOURCES_FIELDS: [&str; 3] = ["NUMA", "Networks", "SecretsMB"];

impl Reader {
    pub(super) fn task(&mut self, mut task: Task, scope: &Scope<'_>, path: &str) -> ModelTask {
        self.reject_unsupported(path, &UNSUPPORTED_TASK_FIELDS, &task.others);
        let name = self.text(task.name.clone(), &format!("{path}.Name"));
        if !name.is_empty() {
            self.rule(&format!("{path}.Name"), job_validation::task_name(&name));
        }
        let meta = task.meta.take().unwrap_or_default();
        let env = task.env.take().unwrap_or_default();
        let task_scope = Scope { shared: scope.shared.in_task(&name, &meta, &env), ..*scope };
        shared_references::resolve_in_task(&mut task, &task_scope.shared);
        // Nomad's own client copies the group's policy into every task.
        let restart = self.restart(task.restart_policy.clone(), scope.restart, &format!("{path}.RestartPolicy"));
        let kill_signal = self.signal(task.kill_signal.as_deref(), &format!("{path}.KillSignal"));
        let kill_timeout = task.kill_timeout.filter(|nanos| *nanos != 0);
        let driver = self.driver(&task, path);
        let csi = task.csi_plugin_config.map(|config| self.csi_service(config, &driver, path));
        let policies = task.scaling_policies.into_iter().flatten().enumerate();
        let scaling =
            policies.filter_map(|(at, policy)| self.task_scaling(policy, &format!("{path}.ScalingPolicies[{at}]")));
        let scaling: Vec<_> = scaling.collect();
        self.unique(scaling.iter().map(|policy| policy.resource.policy_type()), |at| {
            format!("{path}.ScalingPolicies[{at}]")
        });
        let resources = task.resources.unwrap_or_default();
        let devices = resources.devices.clone();
        ModelTask {
            user: task.user.filter(|user| !user.is_empty()),
            env,
            scaling,
            constraints: self.constraints(task.constraints, &format!("{path}.Constraints")),
            affinities: self.affinities(task.affinities, &format!("{path}.Affinities")),
            resources: self.resources(resources, path),
            devices: self.devices(devices, &format!("{path}.Resources.Devices")),
            restart: (restart != scope.restart).then_some(restart),
            lifecycle: task.lifecycle.and_then(|lifecycle| self.lifecycle(lifecycle, path)),
            leader: task.leader.unwrap_or(false),
            shutdown_delay: self.duration(task.shutdown_delay, Duration::ZERO, &format!("{path}.ShutdownDelay")),
            artifacts: self.artifacts(task.artifacts, &format!("{path}.Artifacts")),
            templates: self.templates(task.templates, &format!("{path}.Templates")),
            identities: self.identities(task.identity, task.identities, path),
            vault: task.vault.map(|vault| self.vault(vault, path)),
            volume_mounts: self.volume_mounts(task.volume_mounts, &format!("{path}.VolumeMounts")),
            payload_file: self.payload_file(task.dispatch_payload, path),
            kill_timeout: self.duration(kill_timeout, DEFAULT_KILL_TIMEOUT, &format!("{path}.KillTimeout")),
            kill_signal,
            pre_stop: task.pre_stop.map(|pre_stop| self.pre_stop(pre_stop, &format!("{path}.PreStop"))),
            services: self.services(task.services, &task_scope, Some(&name), path),
            logs: self.logs(task.log_config, path),
            meta,
            csi,
            actions: self.actions(task.actions, path),
            secrets: self.secrets(task.secrets, scope.secrets, path),
            ..ModelTask::named(&name, driver)
        }
    }

    fn lifecycle(&mut self, lifecycle: Lifecycle, path: &str) -> Option<model::Lifecycle> {
        let path = format!("{path}.Lifecycle.Hook");
        let sidecar = lifecycle.sidecar.unwrap_or(false);
        if sidecar && lifecycle.hook.as_deref().is_none_or(str::is_empty) {
            self.missing(path.clone());
        }
        let hook = self.choice(lifecycle.hook.as_deref(), &LifecycleHook::ALL, LifecycleHook::as_str, &path)?;
        Some(model::Lifecycle { hook, sidecar })
    }

    fn actions(&mut self, actions: Option<Vec<Action>>, path: &str) -> Vec<model::Action> {
        let convert = |(at, action): (usize, Action)| {
            let path = format!("{path}.Actions[{at}]");
            let name = action.name.unwrap_or_default();
            self.rule(&path, job_validation::action_name(&name));
            let command = self.text(action.command, &format!("{path}.Command"));
            model::Action { name, command, args: action.args.unwrap_or_default() }
        };
        actions.into_iter().flatten().enumerate().map(convert).collect()
    }

    fn pre_stop(&mut self, pre_stop: PreStop, path: &str) -> Box<model::PreStop> {
        for key in pre_stop.others.keys() {
            self.unsupported(format!("{path}.{key}"));
        }
        let command = self.text(pre_stop.command, &format!("{path}.Command"));
        Box::new(model::PreStop { command, args: pre_stop.args.unwrap_or_default() })
    }

    fn payload_file(&mut self, payload: Option<DispatchPayload>, path: &str) -> Option<String> {
        let file = payload?.file.filter(|file| !file.is_empty())?;
        self.rule(&format!("{path}.DispatchPayload.File"), job_validation::task_path(&file));
        Some(file)
    }

    fn driver(&mut self, task: &Task, path: &str) -> TaskDriver {
        let config = task.config.clone().unwrap_or_default();
        let driver = task.driver.as_deref().unwrap_or_default();
        match (driver, Plugin::parse(driver)) {
            ("exec", _) => TaskDriver::Exec(self.exec_config(&config, path)),
            ("raw_exec", _) => TaskDriver::RawExec(self.exec_config(&config, path)),
            (_, Some(plugin)) => TaskDriver::Plugin(self.plugin_config(plugin, &config, path)),
            ("", _) => {
                self.missing(format!("{path}.Driver"));
                TaskDriver::Exec(ExecConfig::default())
            }
            (other, None) => {
                let known = Plugin::ALL.map(Plugin::as_str).into_iter().chain(["exec", "raw_exec"]);
                let names: Vec<String> = known.clone().map(|name| format!("{name:?}")).collect();
                let reason =
                    format!("driver {other:?} is not supported; use {}{}", names.join(", "), suggestion(other, known));
                self.invalid(&format!("{path}.Driver"), reason);
                TaskDriver::Exec(ExecConfig::default())
            }
        }
    }

    fn plugin_config(&mut self, plugin: Plugin, config: &UnknownFields, path: &str) -> PluginConfig {
        let mut problems = Vec::new();
        let converted = driver_config::plugin(plugin, config, &mut problems);
        if problems.is_empty() {
            self.rule(&format!("{path}.Config"), job_validation::plugin(&converted));
        }
        let at = |key| format!("{path}.Config.{key}");
        self.problems.extend(problems.into_iter().map(|problem| match problem {
            ConfigProblem::Missing(key) => JobProblem::Missing { path: at(key) },
            ConfigProblem::Invalid(key, reason) => JobProblem::Invalid { path: at(key), reason },
        }));
        converted
    }

    fn exec_config(&mut self, config: &UnknownFields, path: &str) -> ExecConfig {
        const KEYS: [&str; 8] =
            ["command", "args", "work_dir", "cap_add", "cap_drop", "cpu_hard_limit", "ulimit", "pids_limit"];
        let path = format!("{path}.Config");
        let command = self.config_text(config.get("command"), &format!("{path}.command"));
        let default = |name: &str| if matches!(name, "ipc_mode" | "pid_mode") { "private".into() } else { Value::Null };
        let others =
            config.iter().filter(|(name, value)| !KEYS.contains(&name.as_str()) && !is_default(value, &default(name)));
        self.problems.extend(others.map(|(name, _)| JobProblem::Unsupported { path: format!("{path}.{name}") }));
        let converted = ExecConfig {
            command: self.text(command, &format!("{path}.command")),
            args: self.texts(config.get("args"), &format!("{path}.args")),
            work_dir: self.config_text(config.get("work_dir"), &format!("{path}.work_dir")),
            cap_add: self.texts(config.get("cap_add"), &format!("{path}.cap_add")),
            cap_drop: self.texts(config.get("cap_drop"), &format!("{path}.cap_drop")),
            cpu_hard_limit: match config.get("cpu_hard_limit") {
                None | Some(Value::Null) => false,
                Some(value) => driver_config::as_bool(value).unwrap_or_else(|| {
                    self.invalid(&format!("{path}.cpu_hard_limit"), "must be true or false");
                    false
                }),
            },
            ulimits: self.ulimits(config.get("ulimit"), &format!("{path}.ulimit")),
            pids_max: match config.get("pids_limit") {
                None | Some(Value::Null) => 0,
                Some(value) => {
                    driver_config::as_integer(value).and_then(|max| max.try_into().ok()).unwrap_or_else(|| {
                        self.invalid(&format!("{path}.pids_limit"), "must be an integer");
                        0
                    })
                }
            },
        };
        self.rule(&path, validation::exec(&converted));
        converted
    }

    /// `None` if the text is absent or empty.
    fn config_text(&mut self, value: Option<&Value>, path: &str) -> Option<String> {
        let text = driver_config::as_string(value.filter(|value| !value.is_null())?);
        if text.is_none() {
            self.invalid(path, "must be a string");
        }
        text.filter(|text| !text.is_empty())
    }

    fn ulimits(&mut self, value: Option<&Value>, path: &str) -> BTreeMap<String, String> {
        let Some(value) = value.filter(|value| !value.is_null()) else { return BTreeMap::new() };
        let Some(ConfigValue::Map(fields)) = driver_config::text_map(value) else {
            self.invalid(path, "must be a map of strings");
            return BTreeMap::new();
        };
        fields.into_iter().filter_map(|(name, value)| Some((name, value.as_text()?.to_owned()))).collect_map()
    }

    fn texts(&mut self, value: Option<&Value>, path: &str) -> Vec<String> {
        let Some(value) = value.filter(|value| !value.is_null()) else { return Vec::new() };
        let texts = value.as_array().and_then(|items| items.iter().map(driver_config::as_string).collect());
        texts.unwrap_or_else(|| {
            self.invalid(path, "must be a list of strings");
            Vec::new()
        })
    }

    fn resources(&mut self, resources: Resources, path: &str) -> model::Resources {
        let default = model::Resources::default();
        let path = format!("{path}.Resources");
        self.reject_unsupported(&path, &UNSUPPORTED_RESOURCES_FIELDS, &resources.others);
        let cores = self.number(resources.cores, 0, 0, 1024, &format!("{path}.Cores"));
        let cpu_mhz = match resources.cpu {
            None | Some(0) if cores > 0 => 0,
            Some(_) if cores > 0 => {
                self.invalid(
                    &format!("{path}.CPU"),
                    "cannot be combined with reserved cores, which determine the task's CPU",
                );
                0
            }
            cpu => self.number(cpu, default.cpu_mhz, 1, i64::MAX, &format!("{path}.CPU")),
        };
        model::Resources {
            cpu_mhz,
            memory_mb: self.number(resources.memory_mb, default.memory_mb, 10, i64::MAX, &format!("{path}.MemoryMB")),
            memory_max_mb: match resources.memory_max_mb {
                Some(-1) => model::Resources::MEMORY_UNLIMITED,
                max => self.number(max, 0, 0, i64::MAX, &format!("{path}.MemoryMaxMB")),
            },
            cores,
        }
    }

    fn logs(&mut self, logs: Option<LogConfig>, path: &str) -> model::LogConfig {
        let default = model::LogConfig::default();
        let logs = logs.unwrap_or_default();
        let path = format!("{path}.LogConfig");
        let max = i64::from(u32::MAX);
        let size = &format!("{path}.MaxFileSizeMB");
        model::LogConfig {
            // `Enabled` is the older field.
            disabled: logs.disabled.unwrap_or(false) || logs.others.get("Enabled") == Some(&Value::Bool(false)),
            files_max: self.number(logs.max_files, default.files_max, 1, max, &format!("{path}.MaxFiles")),
            file_size_mb_max: self.number(logs.max_file_size_mb, default.file_size_mb_max, 1, max, size),
        }
    }
}
