//! Converts `model::Job` to JSON.

use super::driver_config;
use crate::job::*;
use base64::Engine;
use base64::prelude::BASE64_STANDARD as BASE64;
use model::{AddressMode, ChangeMode, CheckKind, CheckTls, JobId, OnNewToken, TemplateSource};
use ordered::CollectMap;
use std::collections::BTreeMap;
use std::time::Duration;

fn nanos(duration: Duration) -> Option<i64> {
    Some(i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX))
}

fn int(value: u64) -> Option<i64> {
    Some(i64::try_from(value).unwrap_or(i64::MAX))
}

fn each<'a, M, N: From<&'a M>>(values: &'a [M]) -> Option<Vec<N>> {
    Some(values.iter().map(N::from).collect())
}

impl From<&model::Job> for Job {
    fn from(job: &model::Job) -> Self {
        Self {
            id: Some(job.id.name().to_owned()),
            name: Some(job.name.clone()),
            namespace: Some(job.id.namespace().to_owned()),
            region: Some(job.region.clone()),
            kind: Some(job.kind.as_str().to_owned()),
            priority: int(u64::from(job.priority)),
            all_at_once: Some(job.all_at_once),
            datacenters: Some(job.datacenters.clone()),
            node_pool: Some(job.node_pool.clone()),
            constraints: each(&job.constraints),
            affinities: each(&job.affinities),
            spreads: each(&job.spreads),
            meta: Some(job.meta.clone()),
            secrets: None,
            update: None,
            migrate: None,
            reschedule: None,
            task_groups: each(&job.groups),
            periodic: job.periodic.as_ref().map(PeriodicConfig::from),
            parameterized_job: job.parameterized.as_ref().map(ParameterizedJobConfig::from),
            multiregion: job.multiregion.as_deref().map(Multiregion::from),
            depends_on: (!job.depends_on.is_empty()).then(|| job.depends_on.iter().map(Dependency::from).collect()),
            disruption: job.disruption.map(Disruption::from),
            parent_id: Some(job.parent.as_ref().map_or("", JobId::name).to_owned()),
            dispatched: Some(job.parent.is_some() && job.id.name().contains("/dispatch-")),
            payload: (!job.payload.is_empty()).then(|| BASE64.encode(&job.payload)),
            stop: Some(job.stopped),
            version_tag: None,
            version: Some(job.version),
            submit_time: int(job.submitted_at.0),
            status: None,
            status_description: None,
            stable: Some(job.stable),
            create_index: None,
            modify_index: None,
            job_modify_index: None,
            others: UnknownFields::from_iter([(
                "DispatchIdempotencyToken".to_owned(),
                job.dispatch_token.as_str().into(),
            )]),
        }
    }
}

impl From<&model::TaskGroup> for TaskGroup {
    fn from(group: &model::TaskGroup) -> Self {
        Self {
            name: Some(group.name.clone()),
            count: int(u64::from(group.count)),
            constraints: each(&group.constraints),
            affinities: each(&group.affinities),
            spreads: each(&group.spreads),
            restart_policy: Some((&group.restart).into()),
            reschedule_policy: Some((&group.reschedule).into()),
            disconnect: (group.disconnect != model::DisconnectPolicy::default()).then(|| (&group.disconnect).into()),
            max_client_disconnect: None,
            stop_after_client_disconnect: None,
            volumes: (!group.volumes.is_empty()).then(|| volumes(&group.volumes)),
            shutdown_delay: nanos(group.shutdown_delay),
            max_run_duration: group.max_run_duration.and_then(nanos),
            networks: Some(group.network.iter().map(NetworkResource::from).collect()),
            services: each(&group.services),
            tasks: each(&group.tasks),
            meta: Some(group.meta.clone()),
            secrets: None,
            ephemeral_disk: Some(EphemeralDisk {
                size_mb: int(group.disk_mb),
                sticky: Some(group.disk_sticky),
                migrate: Some(group.disk_migrate),
                mesh_size_explicit: group.disk_explicit.filter(|is_explicit| *is_explicit),
                others: UnknownFields::new(),
            }),
            update: group.update.as_ref().map(UpdateStrategy::from),
            migrate: Some((&group.migrate).into()),
            scaling: group.scaling.as_ref().map(ScalingPolicy::from),
            others: UnknownFields::new(),
        }
    }
}

impl From<&model::UpdatePolicy> for UpdateStrategy {
    fn from(policy: &model::UpdatePolicy) -> Self {
        Self {
            stagger: nanos(policy.stagger),
            max_parallel: int(u64::from(policy.max_parallel)),
            health_check: Some(policy.health_check.as_str().to_owned()),
            min_healthy_time: nanos(policy.min_healthy_time),
            healthy_deadline: nanos(policy.healthy_deadline),
            progress_deadline: nanos(policy.progress_deadline),
            canary: int(u64::from(policy.canary)),
            auto_revert: Some(policy.auto_revert),
            auto_promote: Some(policy.auto_promote),
            order: Some(policy.order.as_str().to_owned()),
            resize: Some(policy.resize),
            analysis: policy.analysis.as_ref().map(AnalysisStrategy::from),
            mesh_limit_explicit: policy.limit_explicit.filter(|is_explicit| *is_explicit),
            others: UnknownFields::new(),
        }
    }
}

impl From<&model::AnalysisPolicy> for AnalysisStrategy {
    fn from(policy: &model::AnalysisPolicy) -> Self {
        Self {
            window: nanos(policy.window),
            min_requests: int(u64::from(policy.min_requests)),
            max_error_rate_increase: Some(policy.max_error_rate_increase.to_string()),
            max_latency_increase: Some(policy.max_latency_increase.to_string()),
            latency_percentile: int(u64::from(policy.latency_percentile)),
            latency_margin: nanos(policy.latency_margin),
            others: UnknownFields::new(),
        }
    }
}

impl From<&model::MigratePolicy> for MigrateStrategy {
    fn from(policy: &model::MigratePolicy) -> Self {
        Self {
            max_parallel: int(u64::from(policy.max_parallel)),
            health_check: Some(policy.health_check.as_str().to_owned()),
            min_healthy_time: nanos(policy.min_healthy_time),
            healthy_deadline: nanos(policy.healthy_deadline),
            others: UnknownFields::new(),
        }
    }
}

impl From<&model::Scaling> for ScalingPolicy {
    fn from(scaling: &model::Scaling) -> Self {
        Self {
            kind: Some("horizontal".to_owned()),
            min: int(u64::from(scaling.min)),
            max: int(u64::from(scaling.max)),
            enabled: Some(scaling.enabled),
            policy: Some(serde_json::from_str(&scaling.policy).unwrap_or_default()),
            auto: scaling.auto.as_deref().map(super::AutoscalingPolicy::from),
            others: UnknownFields::new(),
        }
    }
}

impl From<&model::Autoscaling> for super::AutoscalingPolicy {
    fn from(auto: &model::Autoscaling) -> Self {
        let target = |metric| auto.targets.get(&metric).copied().map(i64::from);
        Self {
            requests_per_second: target(model::ScalingMetric::RequestsPerSecond),
            requests_in_flight: target(model::ScalingMetric::RequestsInFlight),
            connections: target(model::ScalingMetric::Connections),
            cpu_percent: target(model::ScalingMetric::Cpu),
            memory_percent: target(model::ScalingMetric::Memory),
            scale_down_delay: nanos(auto.scale_down_delay),
            idle_timeout: nanos(auto.idle_timeout),
            wake_timeout: nanos(auto.wake_timeout),
            dry_run: Some(auto.dry_run),
            schedules: each(&auto.schedules),
            others: UnknownFields::new(),
        }
    }
}

impl From<&model::ScalingSchedule> for super::AutoscalingSchedule {
    fn from(schedule: &model::ScalingSchedule) -> Self {
        Self {
            start: Some(model::ScalingSchedule::time_text(schedule.start)),
            end: Some(model::ScalingSchedule::time_text(schedule.end)),
            days: Some(schedule.day_names()),
            time_zone: Some(schedule.time_zone.clone()),
            min: Some(schedule.min.into()),
            others: UnknownFields::new(),
        }
    }
}

impl From<&model::TaskScaling> for ScalingPolicy {
    fn from(scaling: &model::TaskScaling) -> Self {
        Self {
            kind: Some(scaling.resource.policy_type().to_owned()),
            min: int(u64::from(scaling.min)),
            max: Some(scaling.max.map_or(-1, i64::from)),
            enabled: Some(scaling.enabled),
            policy: Some(serde_json::from_str(&scaling.policy).unwrap_or_default()),
            auto: None,
            others: UnknownFields::new(),
        }
    }
}

impl Job {
    /// The job as written in its job file, without what the servers choose: a count that scaling controls, and the
    /// default provider of services.
    pub fn as_written(job: &model::Job) -> Self {
        let mut converted = Self::from(job);
        for (converted, group) in converted.task_groups.iter_mut().flatten().zip(&job.groups) {
            converted.count.take_if(|_| group.scaling.as_ref().is_some_and(|scaling| scaling.keeps_count));
            let of_tasks = converted.tasks.iter_mut().flatten().map(|task| &mut task.services);
            let services = [&mut converted.services].into_iter().chain(of_tasks).flatten().flatten();
            for (converted, service) in services.zip(group.all_services()) {
                converted.provider.take_if(|_| service.provider.is_none());
            }
        }
        converted
    }
}

impl From<&model::Task> for Task {
    fn from(task: &model::Task) -> Self {
        Self {
            name: Some(task.name.clone()),
            driver: Some(task.driver.name().to_owned()),
            user: Some(task.user.clone().unwrap_or_default()),
            config: Some(driver_config::from_driver(&task.driver)),
            env: Some(task.env.clone()),
            constraints: each(&task.constraints),
            affinities: each(&task.affinities),
            resources: Some(Resources::of(task)),
            restart_policy: task.restart.as_ref().map(RestartPolicy::from),
            lifecycle: task.lifecycle.map(Lifecycle::from),
            leader: Some(task.leader),
            shutdown_delay: nanos(task.shutdown_delay),
            artifacts: each(&task.artifacts),
            templates: each(&task.templates),
            identity: task.identity(model::WorkloadIdentity::DEFAULT).map(WorkloadIdentity::from),
            identities: Some(identities(&task.identities)),
            vault: task.vault.as_ref().map(Vault::from),
            volume_mounts: each(&task.volume_mounts),
            csi_plugin_config: task.csi.as_ref().map(CsiPluginConfig::from),
            dispatch_payload: task
                .payload_file
                .as_ref()
                .map(|file| DispatchPayload { file: Some(file.clone()), others: UnknownFields::new() }),
            services: each(&task.services),
            meta: Some(task.meta.clone()),
            kill_timeout: nanos(task.kill_timeout),
            kill_signal: Some(task.kill_signal.clone().unwrap_or_default()),
            log_config: Some((&task.logs).into()),
            actions: each(&task.actions),
            pre_stop: task.pre_stop.as_deref().map(PreStop::from),
            secrets: each(&task.secrets),
            scaling_policies: each(&task.scaling).filter(|policies| !policies.is_empty()),
            others: UnknownFields::new(),
        }
    }
}

impl From<&model::TaskSecret> for Secret {
    fn from(secret: &model::TaskSecret) -> Self {
        let provider = model::SecretProvider::ALL.iter().find(|(known, _)| *known == secret.provider);
        Self {
            name: Some(secret.name.clone()),
            provider: provider.map(|(_, name)| (*name).to_owned()),
            path: Some(secret.path.clone()),
            config: None,
            others: UnknownFields::new(),
        }
    }
}

impl From<&model::PreStop> for PreStop {
    fn from(pre_stop: &model::PreStop) -> Self {
        let model::PreStop { command, args } = pre_stop.clone();
        Self { command: Some(command), args: Some(args), others: UnknownFields::new() }
    }
}

impl From<&model::Action> for Action {
    fn from(action: &model::Action) -> Self {
        let model::Action { name, command, args } = action.clone();
        Self { name: Some(name), command: Some(command), args: Some(args), others: UnknownFields::new() }
    }
}

/// All identities but the default one, which has a field of its own.
fn identities(identities: &[model::WorkloadIdentity]) -> Vec<WorkloadIdentity> {
    identities.iter().filter(|identity| identity.name != model::WorkloadIdentity::DEFAULT).map(Into::into).collect()
}

impl From<&model::WorkloadIdentity> for WorkloadIdentity {
    fn from(identity: &model::WorkloadIdentity) -> Self {
        let (change_mode, change_signal) = on_new_token(&identity.on_change);
        Self {
            name: Some(identity.name.clone()),
            audience: Some(identity.audience.clone()),
            change_mode,
            change_signal,
            env: Some(identity.env),
            file: Some(identity.file.is_some()),
            filepath: Some(identity.file.clone().unwrap_or_default()),
            ttl: identity.ttl.map_or(Some(0), nanos),
            others: UnknownFields::new(),
        }
    }
}

impl From<&model::VaultAccess> for Vault {
    fn from(vault: &model::VaultAccess) -> Self {
        let (change_mode, change_signal) = on_new_token(&vault.on_change);
        Self {
            role: Some(vault.role.clone()),
            policies: None,
            namespace: Some(vault.namespace.clone()),
            cluster: Some("default".to_owned()),
            env: Some(vault.env),
            disable_file: Some(!vault.file),
            change_mode,
            change_signal,
            allow_token_expiration: Some(vault.may_expire),
            others: UnknownFields::new(),
        }
    }
}

fn on_new_token(change: &OnNewToken) -> (Option<String>, Option<String>) {
    let (mode, signal) = match change {
        OnNewToken::Noop => ("noop", ""),
        OnNewToken::Restart => ("restart", ""),
        OnNewToken::Signal(signal) => ("signal", signal.as_str()),
    };
    (Some(mode.to_owned()), Some(signal.to_owned()))
}

impl From<&model::Constraint> for Constraint {
    fn from(constraint: &model::Constraint) -> Self {
        Self {
            l_target: Some(constraint.attribute.clone()),
            r_target: Some(constraint.value.clone()),
            operand: Some(constraint.operator.as_str().to_owned()),
            others: UnknownFields::new(),
        }
    }
}

impl From<&model::RestartPolicy> for RestartPolicy {
    fn from(policy: &model::RestartPolicy) -> Self {
        let mode = match policy.mode {
            model::RestartMode::Fail => "fail",
            model::RestartMode::Delay => "delay",
        };
        Self {
            attempts: int(u64::from(policy.attempts)),
            interval: nanos(policy.interval),
            delay: nanos(policy.delay),
            mode: Some(mode.to_owned()),
            others: UnknownFields::new(),
        }
    }
}

impl From<&model::Network> for NetworkResource {
    fn from(network: &model::Network) -> Self {
        let (reserved, dynamic): (Vec<_>, Vec<_>) = network.ports.iter().partition(|port| port.static_port.is_some());
        Self {
            mode: Some(network.mode_name()),
            dynamic_ports: Some(dynamic.into_iter().map(Port::from).collect()),
            reserved_ports: Some(reserved.into_iter().map(Port::from).collect()),
            hostname: network.hostname.clone(),
            dns: network.dns.as_ref().map(DnsConfig::from),
            cni: network
                .cni
                .as_ref()
                .map(|cni| CniConfig { args: Some(cni.args.clone()), others: UnknownFields::new() }),
            others: UnknownFields::new(),
        }
    }
}

impl From<&model::PortRequest> for Port {
    fn from(port: &model::PortRequest) -> Self {
        Self {
            label: Some(port.label.clone()),
            value: Some(port.static_port.map_or(0, i64::from)),
            to: Some(port.to.map_or(0, i64::from)),
            host_network: Some(port.host_network.clone().unwrap_or_else(|| "default".to_owned())),
            others: UnknownFields::new(),
        }
    }
}

impl Resources {
    fn of(task: &model::Task) -> Self {
        let resources = task.resources;
        Self {
            cpu: int(resources.cpu_mhz),
            memory_mb: int(resources.memory_mb),
            memory_max_mb: Some(resources.memory_max_signed()),
            cores: int(u64::from(resources.cores)),
            devices: (!task.devices.is_empty()).then(|| task.devices.iter().map(RequestedDevice::from).collect()),
            others: UnknownFields::new(),
        }
    }
}

impl From<&model::LogConfig> for LogConfig {
    fn from(logs: &model::LogConfig) -> Self {
        Self {
            disabled: Some(logs.disabled),
            max_files: int(u64::from(logs.files_max)),
            max_file_size_mb: int(u64::from(logs.file_size_mb_max)),
            others: UnknownFields::new(),
        }
    }
}

impl From<&model::Service> for Service {
    fn from(service: &model::Service) -> Self {
        Self {
            name: Some(service.name.clone()),
            tags: Some(service.tags.clone()),
            port_label: Some(service.port_label.clone().unwrap_or_default()),
            provider: Some(service.provider.unwrap_or_default().as_str().to_owned()),
            meta: Some(service.meta.clone()),
            checks: each(&service.checks),
            task_name: Some(service.native.as_ref().and_then(|native| native.task.clone()).unwrap_or_default()),
            canary_tags: service.canary_tags.clone(),
            canary_meta: (!service.canary_meta.is_empty()).then(|| service.canary_meta.clone()),
            weights: Some(Weights {
                passing: Some(i64::from(service.weights.passing)),
                warning: Some(i64::from(service.weights.warning)),
                others: UnknownFields::new(),
            }),
            check_restart: None,
            on_update: Some("require_healthy".to_owned()),
            address: service.address.clone(),
            tagged_addresses: (!service.tagged_addresses.is_empty()).then(|| service.tagged_addresses.clone()),
            address_mode: Some(service.address_mode.as_str().to_owned()),
            connect: Connect::of(service),
            others: UnknownFields::new(),
        }
    }
}

impl From<&model::Check> for ServiceCheck {
    fn from(check: &model::Check) -> Self {
        Self {
            name: Some(check.name.clone()),
            port_label: Some(check.port_label.clone().unwrap_or_default()),
            interval: nanos(check.interval),
            timeout: nanos(check.timeout),
            initial_status: check.initial.map(|health| health.as_str().to_owned()),
            success_before_passing: int(u64::from(check.successes_before_passing)),
            failures_before_critical: int(u64::from(check.failures_before_critical)),
            failures_before_warning: int(u64::from(check.failures_before_warning)),
            address_mode: (check.address_mode != AddressMode::Auto).then(|| check.address_mode.as_str().to_owned()),
            expose: check.expose.then_some(true),
            check_restart: check.restart.map(CheckRestart::from),
            on_update: Some(check.on_update.as_str().to_owned()),
            task_name: check.task.clone(),
            ..ServiceCheck::of_kind(&check.kind)
        }
    }
}

impl ServiceCheck {
    /// The fields that only this kind of check has.
    fn of_kind(kind: &CheckKind) -> Self {
        let named = |kind: &str| Some(kind.to_owned());
        match kind {
            CheckKind::Http { method, path, headers, body, tls } => Self {
                kind: named("http"),
                method: Some(method.clone()),
                path: Some(path.clone()),
                header: (!headers.is_empty()).then(|| headers.clone()),
                body: (!body.is_empty()).then(|| body.clone()),
                protocol: Some(if tls.is_some() { "https" } else { "http" }.to_owned()),
                ..Self::of_tls(tls.as_ref())
            },
            CheckKind::Tcp => Self { kind: named("tcp"), method: named(""), path: named(""), ..Self::default() },
            CheckKind::Grpc { service, tls } => Self {
                kind: named("grpc"),
                grpc_service: Some(service.clone()),
                grpc_use_tls: Some(tls.is_some()),
                ..Self::of_tls(tls.as_ref())
            },
            CheckKind::Script { command, args } => Self {
                kind: named("script"),
                command: Some(command.clone()),
                args: Some(args.clone()),
                ..Self::default()
            },
            CheckKind::Ttl => Self { kind: named("ttl"), ..Self::default() },
        }
    }

    fn of_tls(tls: Option<&CheckTls>) -> Self {
        let Some(tls) = tls else { return Self::default() };
        Self {
            tls_server_name: Some(tls.server_name.clone()),
            tls_skip_verify: Some(tls.skip_verify),
            ..Self::default()
        }
    }
}

impl From<model::CheckRestart> for CheckRestart {
    fn from(restart: model::CheckRestart) -> Self {
        Self {
            limit: int(u64::from(restart.limit)),
            grace: nanos(restart.grace),
            ignore_warnings: Some(restart.ignore_warnings),
            others: UnknownFields::new(),
        }
    }
}

impl From<&model::Affinity> for Affinity {
    fn from(affinity: &model::Affinity) -> Self {
        Self {
            l_target: Some(affinity.attribute.clone()),
            r_target: Some(affinity.value.clone()),
            operand: Some(affinity.operator.as_str().to_owned()),
            weight: Some(i64::from(affinity.weight)),
            others: UnknownFields::new(),
        }
    }
}

impl From<&model::Spread> for Spread {
    fn from(spread: &model::Spread) -> Self {
        let target = |(value, percent): (&String, &u8)| SpreadTarget {
            value: Some(value.clone()),
            percent: Some(i64::from(*percent)),
            others: UnknownFields::new(),
        };
        Self {
            attribute: Some(spread.attribute.clone()),
            weight: Some(i64::from(spread.weight)),
            spread_target: Some(spread.targets.iter().map(target).collect()),
            others: UnknownFields::new(),
        }
    }
}

impl From<&model::DeviceRequest> for RequestedDevice {
    fn from(device: &model::DeviceRequest) -> Self {
        Self {
            name: Some(device.name.clone()),
            count: int(u64::from(device.count)),
            constraints: each(&device.constraints),
            affinities: each(&device.affinities),
            others: UnknownFields::new(),
        }
    }
}

impl From<&model::Dependency> for Dependency {
    fn from(dependency: &model::Dependency) -> Self {
        Self { job: Some(dependency.job.clone()), group: dependency.group.clone(), others: UnknownFields::new() }
    }
}

impl From<model::DisruptionBudget> for Disruption {
    fn from(budget: model::DisruptionBudget) -> Self {
        Self { max_unavailable: int(u64::from(budget.max_unavailable)), others: UnknownFields::new() }
    }
}

impl From<&model::Periodic> for PeriodicConfig {
    fn from(periodic: &model::Periodic) -> Self {
        Self {
            enabled: Some(periodic.enabled),
            spec: Some(String::new()),
            specs: Some(periodic.crons.clone()),
            spec_type: Some("cron".to_owned()),
            prohibit_overlap: Some(periodic.prohibit_overlap),
            time_zone: Some(periodic.time_zone.clone()),
            others: UnknownFields::new(),
        }
    }
}

impl From<&model::Parameterized> for ParameterizedJobConfig {
    fn from(parameterized: &model::Parameterized) -> Self {
        Self {
            payload: Some(parameterized.payload.as_str().to_owned()),
            meta_required: Some(parameterized.meta_required.iter().cloned().collect()),
            meta_optional: Some(parameterized.meta_optional.iter().cloned().collect()),
            others: UnknownFields::new(),
        }
    }
}

impl From<&model::ReschedulePolicy> for ReschedulePolicy {
    fn from(policy: &model::ReschedulePolicy) -> Self {
        Self {
            attempts: int(u64::from(policy.attempts)),
            interval: nanos(policy.interval),
            delay: nanos(policy.delay),
            delay_function: Some(policy.delay_function.as_str().to_owned()),
            max_delay: nanos(policy.max_delay),
            unlimited: Some(policy.unlimited),
            others: UnknownFields::new(),
        }
    }
}

impl From<&model::DisconnectPolicy> for DisconnectStrategy {
    fn from(policy: &model::DisconnectPolicy) -> Self {
        Self {
            lost_after: nanos(policy.lost_after),
            stop_on_client_after: policy.stop_on_client_after.and_then(nanos),
            replace: Some(policy.replace),
            reconcile: Some(policy.reconcile.as_str().to_owned()),
            others: UnknownFields::new(),
        }
    }
}

impl From<model::Lifecycle> for Lifecycle {
    fn from(lifecycle: model::Lifecycle) -> Self {
        Self {
            hook: Some(lifecycle.hook.as_str().to_owned()),
            sidecar: Some(lifecycle.sidecar),
            others: UnknownFields::new(),
        }
    }
}

impl From<&model::Artifact> for Artifact {
    fn from(artifact: &model::Artifact) -> Self {
        Self {
            getter_source: Some(artifact.source.clone()),
            getter_options: Some(artifact.options.clone()),
            getter_headers: Some(artifact.headers.clone()),
            getter_mode: Some(artifact.mode.as_str().to_owned()),
            getter_insecure: Some(artifact.insecure),
            relative_dest: Some(artifact.destination.clone()),
            chown: Some(artifact.chown),
            others: UnknownFields::new(),
        }
    }
}

impl From<&model::Template> for Template {
    fn from(template: &model::Template) -> Self {
        let (source_path, embedded_tmpl) = match &template.source {
            TemplateSource::File(path) => (path.clone(), String::new()),
            TemplateSource::Inline(text) => (String::new(), text.clone()),
        };
        Self {
            source_path: Some(source_path),
            embedded_tmpl: Some(embedded_tmpl),
            dest_path: Some(template.destination.clone()),
            splay: nanos(template.splay),
            perms: Some(format!("{:04o}", template.perms)),
            uid: template.uid.map(i64::from),
            gid: template.gid.map(i64::from),
            left_delim: Some(template.left_delimiter.clone()),
            right_delim: Some(template.right_delimiter.clone()),
            envvars: Some(template.env),
            once: Some(template.once),
            err_missing_key: Some(template.error_on_missing_key),
            wait: template.wait.map(|(min, max)| WaitConfig {
                min: nanos(min),
                max: nanos(max),
                others: UnknownFields::new(),
            }),
            ..Template::of_change(&template.on_change)
        }
    }
}

impl Template {
    fn of_change(change: &ChangeMode) -> Self {
        let mode = |mode: &str| Some(mode.to_owned());
        match change {
            ChangeMode::Noop => Self { change_mode: mode("noop"), ..Self::default() },
            ChangeMode::Restart => Self { change_mode: mode("restart"), ..Self::default() },
            ChangeMode::Signal(signal) => {
                Self { change_mode: mode("signal"), change_signal: Some(signal.clone()), ..Self::default() }
            }
            ChangeMode::Script(script) => {
                let script = ChangeScript {
                    command: Some(script.command.clone()),
                    args: Some(script.args.clone()),
                    timeout: nanos(script.timeout),
                    fail_on_error: Some(script.fail_on_error),
                    others: UnknownFields::new(),
                };
                Self { change_mode: mode("script"), change_script: Some(script), ..Self::default() }
            }
        }
    }
}

fn volumes(volumes: &[model::VolumeRequest]) -> BTreeMap<String, VolumeRequest> {
    volumes.iter().map(|volume| (volume.name.clone(), volume.into())).collect_map()
}

impl From<&model::VolumeRequest> for VolumeRequest {
    fn from(volume: &model::VolumeRequest) -> Self {
        Self {
            name: Some(volume.name.clone()),
            kind: Some(volume.kind.as_str().to_owned()),
            source: Some(volume.source.clone()),
            read_only: Some(volume.read_only),
            per_alloc: Some(volume.per_alloc),
            access_mode: Some(volume.access.as_str().to_owned()),
            attachment_mode: Some("file-system".to_owned()),
            mount_options: (volume.mount != model::MountOptions::default()).then(|| (&volume.mount).into()),
            sticky: Some(volume.sticky),
            others: UnknownFields::new(),
        }
    }
}

impl From<&model::MountOptions> for MountOptions {
    fn from(options: &model::MountOptions) -> Self {
        Self {
            fs_type: Some(options.fs_type.clone()),
            mount_flags: Some(options.flags.clone()),
            others: UnknownFields::new(),
        }
    }
}

impl From<MountOptions> for model::MountOptions {
    fn from(options: MountOptions) -> Self {
        Self { fs_type: options.fs_type.unwrap_or_default(), flags: options.mount_flags.unwrap_or_default() }
    }
}

impl From<&model::CsiService> for CsiPluginConfig {
    fn from(service: &model::CsiService) -> Self {
        Self {
            id: Some(service.plugin.clone()),
            kind: Some(service.role.as_str().to_owned()),
            mount_dir: Some(service.mount_dir.clone()),
            stage_publish_base_dir: Some(service.stage_publish_base_dir.clone()),
            health_timeout: nanos(service.health_timeout),
            others: UnknownFields::new(),
        }
    }
}

impl From<&model::VolumeMount> for VolumeMount {
    fn from(mount: &model::VolumeMount) -> Self {
        Self {
            volume: Some(mount.volume.clone()),
            destination: Some(mount.destination.clone()),
            read_only: Some(mount.read_only),
            propagation_mode: Some(mount.propagation.as_str().to_owned()),
            others: UnknownFields::new(),
        }
    }
}

impl From<&model::DnsConfig> for DnsConfig {
    fn from(dns: &model::DnsConfig) -> Self {
        Self {
            servers: Some(dns.servers.clone()),
            searches: Some(dns.searches.clone()),
            options: Some(dns.options.clone()),
            others: UnknownFields::new(),
        }
    }
}
