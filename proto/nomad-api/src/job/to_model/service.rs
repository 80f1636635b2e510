//! Converts services and their health checks.

use super::Scope;
use crate::job::shared_references;
use crate::job::*;
use crate::reader::{Reader, or_default, suggestion};
use model::interpolation::has_references;
use model::service::validation;
use model::{AddressMode, CheckKind, CheckRestartOverrides, CheckTls, OnUpdate, ServiceProvider};
use std::collections::BTreeSet;
use std::time::Duration;

const UNSUPPORTED_SERVICE_FIELDS: [&str; 4] = ["Cluster", "Identity", "Kind", "Id"];
/// How many ports each misspelt label is compared with.
const SUGGESTED_PORTS_MAX: usize = 16;

/// Settings that a check inherits from its service.
struct CheckScope<'a> {
    service: &'a str,
    has_port: bool,
    /// The task that the service names.
    default_task: Option<String>,
    /// The task that has the service.
    own_task: Option<&'a str>,
    restart: CheckRestartOverrides,
    on_update: OnUpdate,
}

impl Reader {
    pub(super) fn services(
        &mut self,
        services: Option<Vec<Service>>,
        scope: &Scope<'_>,
        task: Option<&str>,
        path: &str,
    ) -> Vec<model::Service> {
        let convert = |(at, service)| self.service(service, scope, task, &format!("{path}.Services[{at}]"));
        services.unwrap_or_default().into_iter().enumerate().map(convert).collect()
    }

    fn service(&mut self, mut service: Service, scope: &Scope<'_>, task: Option<&str>, path: &str) -> model::Service {
        self.reject_unsupported(path, &UNSUPPORTED_SERVICE_FIELDS, &service.others);
        shared_references::resolve_in_service(&mut service, &scope.shared);
        let provider = format!("{path}.Provider");
        let provider =
            self.choice(service.provider.as_deref(), &ServiceProvider::ALL, ServiceProvider::as_str, &provider);
        let name = scope.shared.service_name(service.name.as_deref());
        if let Err(reason) = job_validation::service_name_pattern(&name) {
            self.invalid(&format!("{path}.Name"), format!("{name:?} {reason}"));
        }
        let tags = service.tags.unwrap_or_default();
        let meta = service.meta.unwrap_or_default();
        self.rule(&format!("{path}.Meta"), validation::service_meta(&meta));
        let port_label = self.label(service.port_label, format!("{path}.PortLabel"));
        let has_port = port_label.is_some();
        let check_scope = CheckScope {
            service: &name,
            has_port,
            default_task: service.task_name.filter(|name| !name.is_empty()),
            own_task: task,
            restart: self.check_restart(service.check_restart, &format!("{path}.CheckRestart")),
            on_update: self.on_update(service.on_update.as_deref(), OnUpdate::RequireHealthy, path),
        };
        let convert = |(at, check)| self.check(check, &check_scope, &format!("{path}.Checks[{at}]"));
        let checks: Vec<_> = service.checks.unwrap_or_default().into_iter().enumerate().map(convert).collect();
        let named_task = check_scope.default_task;
        let (address_mode, address) = self.service_address(service.address, service.address_mode.as_deref(), path);
        let mut converted = model::Service {
            tags,
            checks,
            meta,
            canary_tags: service.canary_tags.filter(|tags| !tags.is_empty()),
            canary_meta: service.canary_meta.unwrap_or_default(),
            weights: self.weights(service.weights, path),
            address_mode,
            address,
            tagged_addresses: service.tagged_addresses.unwrap_or_default(),
            provider,
            ..model::Service::named(&name, port_label.as_deref())
        };
        if let Some(connect) = service.connect {
            self.connect(connect, named_task, &mut converted, path);
            for warning in converted.connect_warnings() {
                self.warn(&format!("{path}.Connect"), warning, "remove it");
            }
        }
        self.rule(path, job_validation::service_tags_and_meta(&converted));

        converted
    }

    pub(in crate::job) fn label(&mut self, label: Option<String>, path: String) -> Option<String> {
        let label = job_validation::named_port(&label.filter(|label| !label.is_empty())?).to_owned();
        self.named_ports.push((path, label.clone()));
        Some(label)
    }

    /// Reports ports that services name, but that the group does not have.
    pub(super) fn check_named_ports(&mut self, group: &model::TaskGroup) {
        let labels: BTreeSet<&str> = group.ports().iter().map(|port| port.label.as_str()).collect();
        let uses_engine_network = is_in_engine_network(group);
        for (path, label) in std::mem::take(&mut self.named_ports) {
            let is_numeric = group.unreserved_port(&label).is_some();
            if labels.contains(label.as_str()) || (is_numeric && !uses_engine_network) {
                continue;
            }
            let hint = if is_numeric {
                "; remove the container's `network_mode`: with address mode \"driver\", it then gets an address that is \
                 reachable from the whole cluster"
                    .to_owned()
            } else {
                suggestion(&label, labels.iter().copied().take(SUGGESTED_PORTS_MAX))
            };
            self.invalid(&path, format!("{label:?} is not a port of the group's network{hint}"));
        }
    }

    fn weights(&mut self, weights: Option<Weights>, path: &str) -> model::Weights {
        let Some(weights) = weights else { return model::Weights::default() };
        let mut weight = |value, name| {
            self.number(value, 1, 0, i64::from(job_validation::WEIGHT_MAX), &format!("{path}.Weights.{name}"))
        };
        model::Weights { passing: weight(weights.passing, "Passing"), warning: weight(weights.warning, "Warning") }
    }

    fn on_update(&mut self, text: Option<&str>, inherited: OnUpdate, path: &str) -> OnUpdate {
        self.choice(text, &OnUpdate::ALL, OnUpdate::as_str, &format!("{path}.OnUpdate")).unwrap_or(inherited)
    }

    /// The address mode of a service, and the address that it names itself.
    fn service_address(
        &mut self,
        address: Option<String>,
        mode: Option<&str>,
        path: &str,
    ) -> (AddressMode, Option<String>) {
        let mode = self.address_mode(mode, path);
        let Some(address) = address.filter(|address| !address.is_empty()) else { return (mode, None) };
        job_validation::service_address(&address, mode).unwrap_or_else(|reason| {
            self.invalid(&format!("{path}.Address"), reason);
            (mode, None)
        })
    }

    fn address_mode(&mut self, text: Option<&str>, path: &str) -> AddressMode {
        let path = format!("{path}.AddressMode");
        self.choice(text, &AddressMode::ALL, AddressMode::as_str, &path).unwrap_or(AddressMode::Auto)
    }

    fn check_restart(&mut self, restart: Option<CheckRestart>, path: &str) -> CheckRestartOverrides {
        let restart = restart.unwrap_or_default();
        let grace = |nanos| self.duration(Some(nanos), Duration::ZERO, &format!("{path}.Grace"));
        CheckRestartOverrides {
            grace: restart.grace.map(grace),
            limit: self.number(restart.limit, 0, 0, i64::from(u32::MAX), &format!("{path}.Limit")),
            ignore_warnings: restart.ignore_warnings.unwrap_or(false),
        }
    }

    fn check(&mut self, check: ServiceCheck, service: &CheckScope<'_>, path: &str) -> model::Check {
        let kind = self.check_kind(&check, path);
        let port_label = self.label(check.port_label, format!("{path}.PortLabel"));
        let needs_port = !matches!(kind, CheckKind::Script { .. } | CheckKind::Ttl);
        if needs_port && port_label.is_none() && !service.has_port {
            self.missing(format!("{path}.PortLabel"));
        }
        let name = check.name.filter(|name| !name.is_empty());
        let name = name.unwrap_or_else(|| format!("service: {:?} check", service.service));
        let interval = self.check_time(check.interval, &format!("{path}.Interval"));
        let timeout = match kind {
            CheckKind::Ttl => interval,
            _ => self.check_time(check.timeout, &format!("{path}.Timeout")),
        };
        let max = i64::from(u16::MAX);
        let task = check.task_name.filter(|task| !task.is_empty()).or_else(|| service.default_task.clone());
        if matches!(kind, CheckKind::Script { .. }) && task.is_none() && service.own_task.is_none() {
            self.missing(format!("{path}.TaskName"));
        }
        let converted = model::Check {
            port_label,
            initial: self.initial(check.initial_status.as_deref(), path),
            successes_before_passing: self.number(
                check.success_before_passing,
                0,
                0,
                max,
                &format!("{path}.SuccessBeforePassing"),
            ),
            failures_before_critical: self.number(
                check.failures_before_critical,
                0,
                0,
                max,
                &format!("{path}.FailuresBeforeCritical"),
            ),
            on_update: self.on_update(check.on_update.as_deref(), service.on_update, path),
            restart: self.check_restart(check.check_restart, &format!("{path}.CheckRestart")).apply_to(service.restart),
            task: task.filter(|task| Some(task.as_str()) != service.own_task),
            failures_before_warning: self.number(
                check.failures_before_warning,
                0,
                0,
                max,
                &format!("{path}.FailuresBeforeWarning"),
            ),
            address_mode: self.address_mode(check.address_mode.as_deref(), path),
            expose: check.expose.unwrap_or(false),
            ..model::Check::named(&name, kind, interval, timeout)
        };
        self.rule(path, validation::thresholds(&converted));

        converted
    }

    fn initial(&mut self, status: Option<&str>, path: &str) -> Option<model::Health> {
        match self.word(status, &["passing", "warning", "critical", "pending"], &format!("{path}.InitialStatus"))? {
            "passing" => Some(model::Health::Passing),
            "warning" => Some(model::Health::Warning),
            _ => None,
        }
    }

    fn check_kind(&mut self, check: &ServiceCheck, path: &str) -> CheckKind {
        let at = format!("{path}.Type");
        let kind = self.text(check.kind.clone(), &at);
        match self.word(Some(&kind), &["http", "tcp", "grpc", "script", "ttl"], &at).unwrap_or_default() {
            "http" => self.http_check(check, path),
            "grpc" => CheckKind::Grpc {
                service: check.grpc_service.clone().unwrap_or_default(),
                tls: check.grpc_use_tls.unwrap_or(false).then(|| check_tls(check)),
            },
            "script" => CheckKind::Script {
                command: self.text(check.command.clone(), &format!("{path}.Command")),
                args: check.args.clone().unwrap_or_default(),
            },
            "ttl" => CheckKind::Ttl,
            _ => CheckKind::Tcp,
        }
    }

    fn http_check(&mut self, check: &ServiceCheck, path: &str) -> CheckKind {
        let protocol = self.word(check.protocol.as_deref(), &["http", "https"], &format!("{path}.Protocol"));
        let mut method = or_default(check.method.clone(), "GET");
        if !has_references(&method) {
            method.make_ascii_uppercase();
            if !method.bytes().all(|letter| letter.is_ascii_uppercase()) {
                self.invalid(&format!("{path}.Method"), "must be an HTTP method, for example \"GET\"");
            }
        }
        let mut target = self.text(check.path.clone(), &format!("{path}.Path"));
        if !target.starts_with('/') && !has_references(&target) {
            target.insert(0, '/');
        }
        CheckKind::Http {
            method,
            path: target,
            headers: check.header.clone().unwrap_or_default(),
            body: check.body.clone().unwrap_or_default(),
            tls: (protocol == Some("https")).then(|| check_tls(check)),
        }
    }

    fn check_time(&mut self, value: Option<i64>, path: &str) -> Duration {
        let time = self.duration(Some(value.unwrap_or(0)), Duration::ZERO, path);
        if value.is_none() {
            self.missing(path.to_owned());
        } else if time < validation::CHECK_TIME_MIN {
            self.invalid(path, format!("must be at least 1s, not {time:?}"));
        }
        time
    }
}

/// Whether a service would use a container's address in a network of its engine, which the catalog cannot know.
fn is_in_engine_network(group: &model::TaskGroup) -> bool {
    let has_own_network = |task: &model::Task| match &task.driver {
        model::TaskDriver::Plugin(config) => {
            config.text("network_mode").is_some_and(|mode| !matches!(mode, "host" | "none"))
        }
        _ => false,
    };
    group.tasks.iter().any(has_own_network)
        && group.all_services().any(|service| service.address_mode == AddressMode::Driver)
}

fn check_tls(check: &ServiceCheck) -> CheckTls {
    CheckTls {
        server_name: check.tls_server_name.clone().unwrap_or_default(),
        skip_verify: check.tls_skip_verify.unwrap_or(false),
    }
}
