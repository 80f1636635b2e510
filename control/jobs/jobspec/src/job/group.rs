//! Groups: count, restart policy, network and disk.

use super::service::ServiceContext;
use super::{Inherited, Reader};
use crate::section::{BlockSchema, Section};
use hcl_edit::structure::Block;
use job_validation::{SharedValues, legacy};
use model::job::DEFAULT_DISK_MB;
use model::{
    CniNetwork, DnsConfig, JobKind, Network, NetworkMode, PortRequest, RestartMode, RestartPolicy, TaskGroup,
    validation,
};
use std::collections::BTreeMap;
use std::time::Duration;

pub(crate) const GROUP: BlockSchema = BlockSchema {
    name: "group",
    keys: &[
        "count",
        "meta",
        "shutdown_delay",
        "max_run_duration",
        "max_client_disconnect",
        "stop_after_client_disconnect",
    ],
    blocks: &[
        "constraint",
        "affinity",
        "spread",
        "task",
        "restart",
        "reschedule",
        "disconnect",
        "ephemeral_disk",
        "network",
        "meta",
        "service",
        "update",
        "migrate",
        "volume",
        "scaling",
        "vault",
        "secret",
        "consul",
    ],
    unsupported: &["prevent_reschedule_on_lost"],
    default_only: &[],
};
pub(crate) const RESTART: BlockSchema = BlockSchema {
    name: "restart",
    keys: &["attempts", "interval", "delay", "mode", "render_templates"],
    blocks: &[],
    unsupported: &[],
    default_only: &[],
};
pub(crate) const DISK: BlockSchema = BlockSchema {
    name: "ephemeral_disk",
    keys: &["size", "sticky", "migrate"],
    blocks: &[],
    unsupported: &[],
    default_only: &[],
};
pub(crate) const NETWORK: BlockSchema = BlockSchema {
    name: "network",
    keys: &["mode", "hostname"],
    blocks: &["port", "dns", "cni"],
    unsupported: &[],
    default_only: &[],
};
pub(crate) const DNS: BlockSchema = BlockSchema {
    name: "dns",
    keys: &["servers", "searches", "options"],
    blocks: &[],
    unsupported: &[],
    default_only: &[],
};
pub(crate) const CNI: BlockSchema =
    BlockSchema { name: "cni", keys: &["args"], blocks: &["args"], unsupported: &[], default_only: &[] };
pub(crate) const PORT: BlockSchema = BlockSchema {
    name: "port",
    keys: &["static", "to", "host_network"],
    blocks: &[],
    unsupported: &[],
    default_only: &[("ignore_collision", "false")],
};

impl Reader<'_, '_, '_> {
    pub(super) fn group(&mut self, block: &Block, job: &SharedValues, inherited: &Inherited) -> TaskGroup {
        let section = self.section(&block.body, &GROUP);
        let name = self.label(block);
        self.check_rule(&block.ident, "the group's name", validation::group_name(&name));
        let restart = self.restart(&section, RestartPolicy::default_of(inherited.kind));
        if let Some(block) = section.all("restart").next() {
            self.check_rule(&block.ident, "restart:", job_validation::restart(&restart));
        }
        let meta = self.strings_by_name(&section, "meta");
        let copies = 1 + section.all("task").count();
        if !self.scope.try_charge(copies.saturating_mul(inherited.copy_work), &block.ident, self.source) {
            return TaskGroup::named(&name);
        }
        self.shared = job.in_group(&name, &meta);
        let network = section.one("network", self.source).map(|network| self.network(network));
        let context = ServiceContext { task: None, restart };
        let mut connects = section.all("service").flat_map(|service| service.body.get_blocks("connect"));
        if section.all("task").next().is_none() && !connects.any(|connect| connect.body.has_blocks("gateway")) {
            self.source.problem(&block.ident, "a group needs at least one `task` block");
        }
        self.check_unique_labels(section.all("task"), "task");
        let (count, scaling) = self.count(&section);
        let vault = self.vault(&section, inherited.vault.as_ref());
        let secrets = self.secrets(&section, &inherited.secrets);
        if !self.scope.try_charge(copies.saturating_mul(super::copy_work(&meta, &secrets)), &block.ident, self.source) {
            return TaskGroup::named(&name);
        }
        self.consul(&section);
        let (disk_size, disk_sticky, disk_migrate) = self.disk(&section);
        let mut group = TaskGroup {
            count,
            scaling,
            constraints: self.constraints(&section),
            affinities: self.affinities(&section),
            spreads: self.spreads(&section),
            restart,
            reschedule: self.reschedule(&section, inherited.kind, inherited.reschedule),
            disconnect: self.disconnect(&section),
            volumes: self.volumes(&section),
            shutdown_delay: self.duration(section.get("shutdown_delay"), Duration::ZERO),
            max_run_duration: self.max_run_duration(&section, inherited.kind),
            services: self.services(&section, &context),
            tasks: section.all("task").map(|task| self.task(task, &context, vault.as_ref(), &secrets)).collect(),
            meta,
            disk_mb: disk_size.unwrap_or(DEFAULT_DISK_MB),
            disk_explicit: (disk_size == Some(DEFAULT_DISK_MB)).then_some(true),
            disk_sticky,
            disk_migrate,
            update: self.update(&section, inherited.kind, inherited.update),
            migrate: self.migrate(&section, inherited.migrate),
            network,
            ..TaskGroup::named(&name)
        };
        if let Some(service) = legacy::promote_to_bridge(&mut group) {
            let message = format!(
                "service `{service}` is registered at the allocation's own address, because no container \
                 publishes its port"
            );
            self.source.warn(&block.ident, message, "write `network { mode = \"bridge\" }` in the group");
        }
        group.add_gateway_task();
        group.add_numeric_ports();
        group.deduplicate_check_names();
        self.check_named_ports(&group);
        self.check_rule(&block.ident, "group:", job_validation::tasks(&group));
        group
    }

    fn max_run_duration(&mut self, section: &Section<'_>, kind: JobKind) -> Option<Duration> {
        let at = section.get("max_run_duration")?;
        self.check_rule(at, "max_run_duration", job_validation::max_run_duration(kind));
        Some(self.duration(Some(at), Duration::ZERO))
    }

    pub(super) fn restart(&mut self, section: &Section<'_>, default: RestartPolicy) -> RestartPolicy {
        let Some(block) = section.one("restart", self.source) else { return default };
        let section = self.section(&block.body, &RESTART);
        let mode = section.get("mode");
        // Accepted without effect, because templates are rendered at every start anyway.
        let _ = self.flag(section.get("render_templates"), false);
        RestartPolicy {
            attempts: self.number(section.get("attempts"), 0, u64::from(u32::MAX), default.attempts),
            interval: self.duration(section.get("interval"), default.interval),
            delay: self.duration(section.get("delay"), default.delay),
            mode: match (mode, self.nonempty(mode).as_deref()) {
                (_, Some("fail")) => RestartMode::Fail,
                (_, Some("delay")) => RestartMode::Delay,
                (Some(at), Some(other)) => {
                    self.source.problem(at, format!("invalid restart mode `{other}`; use \"fail\" or \"delay\""));
                    default.mode
                }
                _ => default.mode,
            },
        }
    }

    /// Reads `ephemeral_disk`: the size in MiB if it is set, `sticky` and `migrate`.
    fn disk(&mut self, section: &Section<'_>) -> (Option<u64>, bool, bool) {
        let Some(block) = section.one("ephemeral_disk", self.source) else { return (None, false, false) };
        let section = self.section(&block.body, &DISK);
        // 0 is not a valid size, and stands for one that is missing or null.
        let size = Some(self.number(section.get("size"), 10, u64::MAX, 0)).filter(|size| *size != 0);
        (size, self.flag(section.get("sticky"), false), self.flag(section.get("migrate"), false))
    }

    fn network(&mut self, block: &Block) -> Network {
        let section = self.section(&block.body, &NETWORK);
        let at = section.get("mode");
        let text = self.nonempty(at);
        let cni_name = text.as_deref().and_then(|mode| mode.strip_prefix("cni/"));
        let mode = match (at, text.as_deref()) {
            (_, None | Some("host")) => NetworkMode::Host,
            (_, Some("bridge")) => NetworkMode::Bridge,
            (_, Some("none")) => NetworkMode::None,
            _ if cni_name.is_some() => NetworkMode::Cni,
            (at, Some(other)) => {
                if let Some(at) = at {
                    let message = format!("unknown network mode `{other}`; use \"bridge\", \"host\" or \"cni/NAME\"");
                    self.source.problem(at, message);
                }
                NetworkMode::Host
            }
        };
        let args = self.cni_args(&section, mode);
        self.check_unique_labels(section.all("port"), "port");
        Network {
            hostname: self.nonempty(section.get("hostname")),
            dns: self.dns(&section),
            cni: cni_name.map(|name| CniNetwork { name: name.to_owned(), args }),
            ..Network::of(mode, section.all("port").map(|port| self.port_request(port)).collect())
        }
    }

    fn cni_args(&mut self, section: &Section<'_>, mode: NetworkMode) -> BTreeMap<String, String> {
        let Some(block) = section.one("cni", self.source) else { return BTreeMap::new() };
        if mode != NetworkMode::Cni {
            self.source.problem(&block.ident, "`cni` requires network mode \"cni/NAME\"");
        }
        let section = self.section(&block.body, &CNI);
        self.strings_by_name(&section, "args")
    }

    fn dns(&mut self, section: &Section<'_>) -> Option<DnsConfig> {
        let block = section.one("dns", self.source)?;
        let section = self.section(&block.body, &DNS);
        let mut texts = |key| self.texts(section.get(key));
        Some(DnsConfig { servers: texts("servers"), searches: texts("searches"), options: texts("options") })
    }

    fn port_request(&mut self, block: &Block) -> PortRequest {
        let section = self.section(&block.body, &PORT);
        let label = self.label(block);
        self.check_rule(&block.ident, "the port's name", job_validation::port_label(&label));
        let named = section.get("host_network");
        let host_network = self.text(named).filter(|name| !matches!(&**name, "" | "default"));
        if let (Some(at), Some(name)) = (named, &host_network) {
            self.check_rule(at, "host_network", job_validation::host_network(name));
        }
        let static_port = self.port(section.get("static"));
        let to = self.port(section.get("to"));
        PortRequest { label, static_port, to, host_network }
    }
}
