//! Completes a registered job for a reply, so that it has every field that Nomad's servers write.
//!
//! In compatibility mode it also has their forms: `null` for what is empty, nothing for defaults that Nomad leaves to
//! the nodes, and a copy of inherited settings. Submitting a reply again never changes the job.

use crate::job::*;
use serde_json::{Value, json};

impl Job {
    pub fn into_reply(mut self, compatibility_mode: bool) -> Self {
        let empty_texts = ["ConsulNamespace", "ConsulToken", "NomadTokenID", "VaultNamespace", "VaultToken"];
        add(&mut self.others, empty_texts.map(|name| (name, json!(""))));
        let target = json!({ "Namespace": self.namespace, "Job": self.id });
        for group in self.task_groups.iter_mut().flatten() {
            group.complete(&target);
        }
        if compatibility_mode {
            self.use_nomad_forms();
        }
        self
    }

    fn use_nomad_forms(&mut self) {
        clear(&mut self.constraints);
        clear(&mut self.affinities);
        use_nomad_spreads(&mut self.spreads);
        clear(&mut self.meta);
        self.update = Some(self.shared_update());
        if let Some(periodic) = &mut self.periodic
            && let Some(crons) = periodic.specs.as_mut().filter(|crons| crons.len() == 1)
        {
            periodic.spec = crons.pop();
        }
        if let Some(parameterized) = &mut self.parameterized_job {
            clear(&mut parameterized.meta_required);
            clear(&mut parameterized.meta_optional);
        }
        let kind = self.kind.as_deref().and_then(model::JobKind::parse).unwrap_or(model::JobKind::Service);
        self.task_groups.iter_mut().flatten().for_each(|group| group.use_nomad_forms(kind));
    }

    /// Nomad keeps two settings of the job's own `update`. Here they are those that all groups have.
    fn shared_update(&self) -> UpdateStrategy {
        let groups = self.task_groups.iter().flatten();
        let mut own = groups.map(|group| group.update.as_ref().map(|update| (update.stagger, update.max_parallel)));
        let first = own.next().flatten();
        let default = UpdateStrategy::from(&model::UpdatePolicy::default());
        let (stagger, max_parallel) = match first {
            Some(settings) if own.all(|other| other == first) => settings,
            _ if self.kind.as_deref() == Some("service") => (default.stagger, default.max_parallel),
            _ => (Some(0), Some(0)),
        };
        UpdateStrategy {
            stagger,
            max_parallel,
            health_check: Some(String::new()),
            min_healthy_time: Some(0),
            healthy_deadline: Some(0),
            progress_deadline: Some(0),
            canary: Some(0),
            auto_revert: Some(false),
            auto_promote: Some(false),
            ..UpdateStrategy::default()
        }
    }
}

impl TaskGroup {
    fn complete(&mut self, job: &Value) {
        let mut target = job.clone();
        target["Group"] = json!(self.name);
        add(&mut self.others, [("Consul", json!({ "Namespace": "" }))]);
        self.scaling.iter_mut().for_each(|scaling| scaling.complete(target.clone()));
        self.restart_policy.iter_mut().for_each(RestartPolicy::complete);
        for network in self.networks.iter_mut().flatten() {
            add(
                &mut network.others,
                [("CIDR", json!("")), ("Device", json!("")), ("IP", json!("")), ("MBits", json!(0))],
            );
        }
        self.services.iter_mut().flatten().for_each(Service::complete);
        self.tasks.iter_mut().flatten().for_each(|task| task.complete(target.clone()));
    }

    fn use_nomad_forms(&mut self, kind: model::JobKind) {
        clear(&mut self.constraints);
        clear(&mut self.affinities);
        use_nomad_spreads(&mut self.spreads);
        clear(&mut self.meta);
        clear(&mut self.networks);
        clear(&mut self.services);
        self.shutdown_delay.take_if(|delay| *delay == 0);
        self.reschedule_policy.take_if(|_| kind == model::JobKind::System);
        let default_migrate = MigrateStrategy::from(&model::MigratePolicy::default());
        self.migrate.take_if(|migrate| kind != model::JobKind::Service && *migrate == default_migrate);
        if let Some(disconnect) = &self.disconnect {
            self.max_client_disconnect = disconnect.lost_after.filter(|nanos| *nanos != 0);
            self.stop_after_client_disconnect = disconnect.stop_on_client_after;
        }
        self.scaling.iter_mut().for_each(ScalingPolicy::use_nomad_forms);
        self.volumes.iter_mut().flat_map(|volumes| volumes.values_mut()).for_each(VolumeRequest::use_nomad_forms);
        self.networks.iter_mut().flatten().for_each(NetworkResource::use_nomad_forms);
        self.services.iter_mut().flatten().for_each(|service| service.use_nomad_forms(None));
        for task in self.tasks.iter_mut().flatten() {
            task.restart_policy = task.restart_policy.take().or_else(|| self.restart_policy.clone());
            task.use_nomad_forms();
        }
    }
}

impl Task {
    fn complete(&mut self, mut target: Value) {
        target["Task"] = json!(self.name);
        add(&mut self.others, [("Kind", json!(""))]);
        self.scaling_policies.iter_mut().flatten().for_each(|scaling| scaling.complete(target.clone()));
        self.restart_policy.iter_mut().for_each(RestartPolicy::complete);
        if let Some(resources) = &mut self.resources {
            add(&mut resources.others, [("DiskMB", json!(0)), ("IOPS", json!(0)), ("Networks", Value::Null)]);
        }
        for template in self.templates.iter_mut().flatten() {
            template.change_signal.get_or_insert_default();
            add(&mut template.others, [("VaultGrace", json!(0))]);
        }
        self.services.iter_mut().flatten().for_each(Service::complete);
    }

    fn use_nomad_forms(&mut self) {
        clear(&mut self.env);
        clear(&mut self.meta);
        clear(&mut self.constraints);
        clear(&mut self.affinities);
        clear(&mut self.artifacts);
        clear(&mut self.templates);
        clear(&mut self.identities);
        clear(&mut self.volume_mounts);
        clear(&mut self.services);
        clear(&mut self.actions);
        clear(&mut self.secrets);
        if let Some(config) = &mut self.config {
            config.retain(|key, value| key != "args" || *value != json!([]));
            config.values_mut().for_each(as_blocks);
        }
        for artifact in self.artifacts.iter_mut().flatten() {
            clear(&mut artifact.getter_options);
            clear(&mut artifact.getter_headers);
        }
        for device in self.resources.iter_mut().flat_map(|resources| &mut resources.devices).flatten() {
            clear(&mut device.constraints);
            clear(&mut device.affinities);
        }
        self.scaling_policies.iter_mut().flatten().for_each(ScalingPolicy::use_nomad_forms);
        self.services.iter_mut().flatten().for_each(|service| service.use_nomad_forms(self.name.as_ref()));
    }
}

impl Service {
    fn complete(&mut self) {
        self.address.get_or_insert_default();
        add(&mut self.others, [("EnableTagOverride", json!(false)), ("Namespace", json!("default"))]);
        self.checks.iter_mut().flatten().for_each(ServiceCheck::complete);
    }

    fn use_nomad_forms(&mut self, task: Option<&String>) {
        clear(&mut self.tags);
        clear(&mut self.meta);
        clear(&mut self.checks);
        self.task_name = Some(task.cloned().unwrap_or_default());
        for check in self.checks.iter_mut().flatten() {
            blank(&mut check.method, "GET");
            blank(&mut check.protocol, "http");
            clear(&mut check.args);
            check.task_name = check.task_name.take().filter(|own| !own.is_empty()).or_else(|| self.task_name.clone());
        }
    }
}

impl ServiceCheck {
    fn complete(&mut self) {
        for text in [
            &mut self.address_mode,
            &mut self.body,
            &mut self.command,
            &mut self.grpc_service,
            &mut self.initial_status,
            &mut self.method,
            &mut self.path,
            &mut self.protocol,
            &mut self.task_name,
            &mut self.tls_server_name,
        ] {
            text.get_or_insert_default();
        }
        for flag in [&mut self.expose, &mut self.grpc_use_tls, &mut self.tls_skip_verify] {
            flag.get_or_insert_default();
        }
    }
}

impl RestartPolicy {
    fn complete(&mut self) {
        add(&mut self.others, [("RenderTemplates", json!(false))]);
    }
}

impl ScalingPolicy {
    fn complete(&mut self, target: Value) {
        add(
            &mut self.others,
            [("ID", json!("")), ("Target", target), ("CreateIndex", json!(0)), ("ModifyIndex", json!(0))],
        );
    }

    fn use_nomad_forms(&mut self) {
        clear(&mut self.policy);
    }
}

impl VolumeRequest {
    fn use_nomad_forms(&mut self) {
        if self.kind.as_deref() == Some(model::VolumeKind::Host.as_str()) {
            blank(&mut self.access_mode, model::VolumeAccess::default().as_str());
            blank(&mut self.attachment_mode, "file-system");
        }
        self.mount_options.iter_mut().for_each(|options| clear(&mut options.mount_flags));
    }
}

impl NetworkResource {
    fn use_nomad_forms(&mut self) {
        blank(&mut self.mode, "host");
        clear(&mut self.dynamic_ports);
        clear(&mut self.reserved_ports);
        if let Some(dns) = &mut self.dns {
            [&mut dns.servers, &mut dns.searches, &mut dns.options].into_iter().for_each(clear);
        }
    }
}

fn use_nomad_spreads(spreads: &mut Option<Vec<Spread>>) {
    clear(spreads);
    spreads.iter_mut().flatten().for_each(|spread| clear(&mut spread.spread_target));
}

/// Nomad keeps the maps in a driver's configuration as blocks: lists of one object.
fn as_blocks(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.values_mut().for_each(as_blocks);
            *value = Value::Array(vec![value.take()]);
        }
        Value::Array(items) => {
            items
                .iter_mut()
                .filter_map(Value::as_object_mut)
                .flat_map(|fields| fields.values_mut())
                .for_each(as_blocks);
        }
        _ => {}
    }
}

fn add<const N: usize>(others: &mut UnknownFields, fields: [(&str, Value); N]) {
    for (name, value) in fields {
        others.entry(name).or_insert(value);
    }
}

/// Replaces an empty list or map with `null`.
fn clear<T: Default + PartialEq>(field: &mut Option<T>) {
    field.take_if(|value| *value == T::default());
}

fn blank(field: &mut Option<String>, default: &str) {
    field.iter_mut().filter(|text| *text == default).for_each(String::clear);
}
