//! Services and their checks.

use super::Reader;
use crate::eval::Value;
use crate::section::{BlockSchema, Section, nearest};
use hcl_edit::Span;
use hcl_edit::expr::Expression;
use hcl_edit::structure::Block;
use model::interpolation::has_references;
use model::service::validation;
use model::{
    AddressMode, Check, CheckKind, CheckRestartOverrides, CheckTls, Health, OnUpdate, RestartPolicy, Service,
    ServiceProvider, Task, TaskDriver, TaskGroup, Weights,
};
use ordered::CollectMap;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

pub(crate) const SERVICE: BlockSchema = BlockSchema {
    name: "service",
    keys: &[
        "name",
        "tags",
        "port",
        "meta",
        "provider",
        "canary_tags",
        "canary_meta",
        "on_update",
        "address",
        "address_mode",
        "task",
        "tagged_addresses",
        "enable_tag_override",
    ],
    blocks: &["check", "meta", "canary_meta", "weights", "check_restart", "connect", "tagged_addresses"],
    unsupported: &["identity", "kind"],
    default_only: &[("cluster", "default")],
};
pub(crate) const WEIGHTS: BlockSchema =
    BlockSchema { name: "weights", keys: &["passing", "warning"], blocks: &[], unsupported: &[], default_only: &[] };
pub(crate) const CHECK_RESTART: BlockSchema = BlockSchema {
    name: "check_restart",
    keys: &["limit", "grace", "ignore_warnings"],
    blocks: &[],
    unsupported: &[],
    default_only: &[],
};
pub(crate) const CHECK: BlockSchema = BlockSchema {
    name: "check",
    keys: &[
        "name",
        "type",
        "path",
        "method",
        "port",
        "interval",
        "timeout",
        "command",
        "args",
        "header",
        "body",
        "protocol",
        "tls_server_name",
        "tls_skip_verify",
        "grpc_service",
        "grpc_use_tls",
        "initial_status",
        "success_before_passing",
        "failures_before_critical",
        "on_update",
        "task",
        "failures_before_warning",
        "address_mode",
        "expose",
    ],
    blocks: &["header", "check_restart"],
    unsupported: &[],
    default_only: &[],
};

/// Where a service block is located.
#[derive(Clone)]
pub(super) struct ServiceContext {
    pub(super) task: Option<String>,
    /// The restart policy of the group.
    pub(super) restart: RestartPolicy,
}

/// A service's reference to a port label.
pub(super) struct NamedPort {
    label: String,
    at: Option<Range<usize>>,
}

impl Span for NamedPort {
    fn span(&self) -> Option<Range<usize>> {
        self.at.clone()
    }
}

/// Whether a service would use a container's address in a network of its engine, which the catalog cannot know.
fn is_in_engine_network(group: &TaskGroup) -> bool {
    let has_own_network = |task: &Task| match &task.driver {
        TaskDriver::Plugin(config) => config.text("network_mode").is_some_and(|mode| !matches!(mode, "host" | "none")),
        _ => false,
    };
    group.tasks.iter().any(has_own_network)
        && group.all_services().any(|service| service.address_mode == AddressMode::Driver)
}

/// Where to report invalid `meta`: at the last `vip_port` of its blocks, or else at its map.
fn vip_port_or_meta<'b>(section: &Section<'b>) -> Option<&'b Expression> {
    let written = section.all("meta").flat_map(|block| block.body.attributes());
    match written.filter(|attribute| attribute.key.as_str() == "vip_port").last() {
        Some(port) => Some(&port.value),
        None => section.get("meta"),
    }
}

/// Settings that a check takes from its service.
struct CheckDefaults {
    name: String,
    has_port: bool,
    task: Option<String>,
    restart: CheckRestartOverrides,
    on_update: OnUpdate,
}

impl Reader<'_, '_, '_> {
    pub(super) fn services(&mut self, section: &Section<'_>, context: &ServiceContext) -> Vec<Service> {
        section.all("service").map(|block| self.service(block, context)).collect()
    }

    fn service(&mut self, block: &Block, context: &ServiceContext) -> Service {
        let section = self.section(&block.body, &SERVICE);
        let provider = self.provider(section.get("provider"));
        let name = self.service_name(block, &section);
        if let Some(at) = section.get("enable_tag_override")
            && self.flag(Some(at), false)
        {
            let hint = "remove it: the tags of a job's service change only with the job";
            self.source.warn(at, "key `enable_tag_override` has no effect", hint);
        }
        let tags = self.texts(section.get("tags"));
        let meta = self.strings_by_name(&section, "meta");
        if let Err(reason) = validation::service_meta(&meta) {
            match vip_port_or_meta(&section) {
                Some(at) => self.source.problem(at, reason),
                None => self.source.problem(&block.ident, reason),
            }
        }
        let port_label = self.port_label(section.get("port"));
        let defaults = CheckDefaults {
            name: name.clone(),
            has_port: port_label.is_some(),
            task: self.nonempty(section.get("task")),
            restart: self.check_restart(&section),
            on_update: self.on_update(section.get("on_update"), OnUpdate::RequireHealthy),
        };
        let checks: Vec<Check> = section.all("check").map(|check| self.check(check, &defaults, context)).collect();
        let (address_mode, address) = self.service_address(&section);
        let mut service = Service {
            tags,
            checks,
            meta,
            canary_tags: section.get("canary_tags").map(|at| self.texts(Some(at))),
            canary_meta: self.strings_by_name(&section, "canary_meta"),
            weights: self.weights(&section),
            address_mode,
            address,
            tagged_addresses: self.strings_by_name(&section, "tagged_addresses"),
            provider,
            ..Service::named(&name, port_label.as_deref())
        };
        self.connect(&section, &mut service);
        if let Err(reason) = job_validation::service_tags_and_meta(&service) {
            self.source.problem(&block.ident, reason);
        }
        service
    }

    fn weights(&mut self, section: &Section<'_>) -> Weights {
        let default = Weights::default();
        let Some(block) = section.one("weights", self.source) else { return default };
        let section = self.section(&block.body, &WEIGHTS);
        let max = u64::from(job_validation::WEIGHT_MAX);
        Weights {
            passing: self.number(section.get("passing"), 0, max, default.passing),
            warning: self.number(section.get("warning"), 0, max, default.warning),
        }
    }

    fn address_mode(&mut self, section: &Section<'_>) -> AddressMode {
        let known = AddressMode::ALL.map(|mode| (mode, mode.as_str()));
        self.choice(section.get("address_mode"), AddressMode::Auto, &known)
    }

    /// A service's address mode and its explicit address, if any.
    fn service_address(&mut self, section: &Section<'_>) -> (AddressMode, Option<String>) {
        let mode = self.address_mode(section);
        let Some(at) = section.get("address") else { return (mode, None) };
        let Some(address) = self.text(Some(at)).filter(|address| !address.is_empty()) else { return (mode, None) };
        job_validation::service_address(&address, mode).unwrap_or_else(|reason| {
            self.source.problem(at, reason);
            (mode, None)
        })
    }

    fn on_update(&mut self, at: Option<&Expression>, inherited: OnUpdate) -> OnUpdate {
        self.choice(at, inherited, &OnUpdate::ALL.map(|rule| (rule, rule.as_str())))
    }

    fn check_restart(&mut self, section: &Section<'_>) -> CheckRestartOverrides {
        let Some(block) = section.one("check_restart", self.source) else { return CheckRestartOverrides::default() };
        let section = self.section(&block.body, &CHECK_RESTART);
        CheckRestartOverrides {
            limit: self.number(section.get("limit"), 0, u64::from(u32::MAX), 0),
            grace: section.get("grace").map(|at| self.duration(Some(at), Duration::ZERO)),
            ignore_warnings: self.flag(section.get("ignore_warnings"), false),
        }
    }

    fn provider(&mut self, at: Option<&Expression>) -> Option<ServiceProvider> {
        let name = self.nonempty(at)?;
        let provider = ServiceProvider::parse(&name);
        if let (Some(at), None) = (at, provider) {
            let known = "use \"nomad\" or \"consul\", which both mean the built-in catalog";
            self.source.problem(at, format!("invalid provider `{name}`; {known}"));
        }
        provider
    }

    fn service_name(&mut self, block: &Block, section: &Section<'_>) -> String {
        let written = self.text(section.get("name"));
        let name = self.shared.service_name(written.as_deref());
        let what = format!("the service's name `{name}`");
        match section.get("name") {
            Some(at) => self.check_rule(at, &what, job_validation::service_name_pattern(&name)),
            None => self.check_rule(&block.ident, &what, job_validation::service_name_pattern(&name)),
        }
        name
    }

    pub(super) fn port_label(&mut self, at: Option<&Expression>) -> Option<String> {
        let label = job_validation::named_port(&self.shared_text(at)?).to_owned();
        self.named_ports.push(NamedPort { label: label.clone(), at: at.and_then(Span::span) });
        Some(label)
    }

    /// Reports ports that services name, but that the group does not have.
    pub(super) fn check_named_ports(&mut self, group: &TaskGroup) {
        let ports = group.ports();
        let uses_engine_network = is_in_engine_network(group);
        let labels: std::collections::BTreeSet<&str> = ports.iter().map(|port| port.label.as_str()).collect();
        for named in std::mem::take(&mut self.named_ports) {
            let label = &named.label;
            if labels.contains(label.as_str()) || (group.unreserved_port(label).is_some() && !uses_engine_network) {
                continue;
            }
            if !self.scope.try_charge(crate::section::nearest_work(label, labels.len()), &named, self.source) {
                return;
            }
            let message = format!("`{label}` is not a port of the group's network");
            let hint = match nearest(label, ports.iter().map(|port| port.label.as_str())) {
                _ if label.parse::<u16>().is_ok() && uses_engine_network => {
                    "remove the container's `network_mode`: with `address_mode = \"driver\"`, it then gets an address \
                     that is reachable from the whole cluster"
                        .to_owned()
                }
                Some(similar) => format!("did you mean `{similar}`?"),
                None => format!("add `port \"{label}\" {{}}` to the group's `network` block"),
            };
            self.source.problem_with_hint(&named, message, hint);
        }
    }

    fn check(&mut self, block: &Block, service: &CheckDefaults, context: &ServiceContext) -> Check {
        let section = self.section(&block.body, &CHECK);
        let port_label = self.port_label(section.get("port"));
        let task = self.nonempty(section.get("task")).or_else(|| service.task.clone());
        let kind = self.check_kind(block, &section, task.as_ref().or(context.task.as_ref()));
        let needs_port = !matches!(kind, CheckKind::Script { .. } | CheckKind::Ttl);
        if needs_port && port_label.is_none() && !service.has_port {
            self.source.problem(&block.ident, "a check needs `port`, here or in its service");
        }
        let name =
            self.shared_text(section.get("name")).unwrap_or_else(|| format!("service: \"{}\" check", service.name));
        let interval = self.check_time(block, &section, "interval");
        let timeout = match kind {
            CheckKind::Ttl => interval,
            _ => self.check_time(block, &section, "timeout"),
        };
        let max = u64::from(u16::MAX);
        let check = Check {
            port_label,
            initial: self.initial(section.get("initial_status")),
            successes_before_passing: self.number(section.get("success_before_passing"), 0, max, 0),
            failures_before_critical: self.number(section.get("failures_before_critical"), 0, max, 0),
            on_update: self.on_update(section.get("on_update"), service.on_update),
            restart: self.check_restart(&section).apply_to(service.restart),
            task: task.filter(|task| Some(task) != context.task.as_ref()),
            failures_before_warning: self.number(section.get("failures_before_warning"), 0, max, 0),
            address_mode: self.address_mode(&section),
            expose: self.flag(section.get("expose"), false),
            ..Check::named(&name, kind, interval, timeout)
        };
        self.check_rule(&block.ident, "check:", validation::thresholds(&check));
        check
    }

    fn initial(&mut self, at: Option<&Expression>) -> Option<Health> {
        let known = [(Some(Health::Passing), "passing"), (Some(Health::Warning), "warning"), (None, "critical")];
        self.choice(at, None, &known)
    }

    fn check_kind(&mut self, block: &Block, section: &Section<'_>, task: Option<&String>) -> CheckKind {
        let kind = self.shared_text(section.get("type")).map(|kind| kind.to_ascii_lowercase());
        match (section.get("type"), kind.as_deref()) {
            (_, Some("tcp")) => CheckKind::Tcp,
            (_, Some("http")) => self.http_check(block, section),
            (_, Some("grpc")) => CheckKind::Grpc {
                service: self.text(section.get("grpc_service")).unwrap_or_default(),
                tls: self.flag(section.get("grpc_use_tls"), false).then(|| self.check_tls(section)),
            },
            (_, Some("script")) => {
                if section.get("command").is_none() {
                    self.source.problem(&block.ident, "a script check needs `command`");
                }
                if task.is_none() {
                    let message = "a script check of a group's service needs `task`, the task it runs in";
                    self.source.problem(&block.ident, message);
                }
                CheckKind::Script {
                    command: self.text(section.get("command")).unwrap_or_default(),
                    args: self.texts(section.get("args")),
                }
            }
            (_, Some("ttl")) => CheckKind::Ttl,
            (Some(at), Some(other)) => {
                let message =
                    format!("unknown check type `{other}`; use \"http\", \"tcp\", \"grpc\", \"script\" or \"ttl\"");
                self.source.problem(at, message);
                CheckKind::Tcp
            }
            _ => {
                self.source.problem(&block.ident, "a check needs `type`; use \"http\" or \"tcp\"");
                CheckKind::Tcp
            }
        }
    }

    fn http_check(&mut self, block: &Block, section: &Section<'_>) -> CheckKind {
        let mut path = self.text(section.get("path")).unwrap_or_default();
        match section.get("path") {
            None => self.source.problem(&block.ident, "an http check needs `path`, for example \"/\""),
            Some(at) if path.is_empty() => self.source.problem(at, "must start with `/`"),
            Some(_) if !path.starts_with('/') && !has_references(&path) => path.insert(0, '/'),
            Some(_) => {}
        }
        let method = self.shared_text(section.get("method")).unwrap_or_else(|| "GET".to_owned());
        let method = if has_references(&method) { method } else { method.to_ascii_uppercase() };
        let is_method = has_references(&method) || method.chars().all(|c| c.is_ascii_uppercase());
        if let Some(at) = section.get("method").filter(|_| !is_method) {
            self.source.problem(at, "must be an HTTP method, for example \"GET\"");
        }
        let https = self.choice(section.get("protocol"), false, &[(false, "http"), (true, "https")]);
        CheckKind::Http {
            method,
            path,
            headers: self.headers(section),
            body: self.text(section.get("body")).unwrap_or_default(),
            tls: https.then(|| self.check_tls(section)),
        }
    }

    fn check_tls(&mut self, section: &Section<'_>) -> CheckTls {
        CheckTls {
            server_name: self.text(section.get("tls_server_name")).unwrap_or_default(),
            skip_verify: self.flag(section.get("tls_skip_verify"), false),
        }
    }

    /// Reads `header { Name = ["value"] }`.
    fn headers(&mut self, section: &Section<'_>) -> BTreeMap<String, Vec<String>> {
        let mut headers = BTreeMap::new();
        for block in section.all("header") {
            headers.extend(self.header_block(block));
        }
        if let Some(at) = section.get("header") {
            headers.extend(self.header_map(at));
        }
        headers
    }

    pub(super) fn header_block(&mut self, block: &Block) -> BTreeMap<String, Vec<String>> {
        for inner in block.body.blocks() {
            self.source.problem(&inner.ident, "`header` may contain only `Name = [\"value\"]`");
        }
        block
            .body
            .attributes()
            .map(|header| (header.key.as_str().to_owned(), self.texts(Some(&header.value))))
            .collect_map()
    }

    /// Reads `header = { Name = ["value"] }`. A single value needs no list.
    pub(super) fn header_map(&mut self, at: &Expression) -> BTreeMap<String, Vec<String>> {
        let Some(value) = self.value(at) else { return BTreeMap::new() };
        let Some(headers) = headers_of(value) else {
            self.source.problem(at, "must be a map of lists of strings");
            return BTreeMap::new();
        };
        headers
    }

    fn check_time(&mut self, block: &Block, section: &Section<'_>, key: &str) -> Duration {
        let Some(at) = section.get(key) else {
            self.source.problem(&block.ident, format!("a check needs `{key}`, for example \"5s\""));
            return validation::CHECK_TIME_MIN;
        };
        let time = self.duration(Some(at), validation::CHECK_TIME_MIN);
        if time < validation::CHECK_TIME_MIN {
            self.source.problem(at, format!("`{key}` must be at least 1s"));
        }
        time
    }
}

fn headers_of(value: Value) -> Option<BTreeMap<String, Vec<String>>> {
    let Value::Map(fields) = value else { return None };
    let mut headers = BTreeMap::new();
    for (name, value) in fields {
        let texts = match value {
            Value::List(items) => items.iter().map(Value::text).collect::<Option<_>>()?,
            single => vec![single.text()?],
        };
        headers.insert(name, texts);
    }
    Some(headers)
}
