//! Fetches the images and artifacts of an allocation that has not been placed yet, and checks what can be known by then.
//!
//! A failure holds up an update, so it counts only if the real start would fail too. What depends on tokens, on rendered
//! templates or on the work of other tasks is left to that start.

use crate::runner::task_inputs;
use crate::task_files::{self, PrepareFailure, TaskInputs};
use crate::{AllocContext, hidden_ports};
use agent_core::datapath::{AllocNetwork, NetError};
use agent_core::node::listeners::Listeners;
use drivers::{Launch, PrepareError, TaskSpec, VolumeBind};
use model::alloc::preparation::Preparation;
use model::{Allocation, ConfigValue, NetworkMode, Task, TaskDriver, TaskGroup, VolumeMount};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::sleep;
use usertext::one_line;

/// A registry that fails once must not fail a deployment.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(4)];

/// `live` are the allocations that the node has now.
pub async fn prepare(context: &AllocContext, draft: &Allocation, live: &[Allocation]) -> Result<(), String> {
    // The draft's dynamic ports are only placeholders.
    let mut with_static_ports = draft.clone();
    let requests = draft.task_group().map(TaskGroup::ports).unwrap_or_default();
    with_static_ports.ports.retain(|port| requests.iter().any(|request| request.static_port == Some(port.host_port)));
    hidden_ports::check(context, &with_static_ports, Duration::ZERO).await.map_err(|error| error.to_string())?;
    check_listeners(context, &with_static_ports, live)?;

    for task in draft.task_group().into_iter().flat_map(|group| &group.tasks) {
        let inputs = task_inputs(context, draft, task, &AllocNetwork::default());
        let mut pauses = RETRY_PAUSES.into_iter();
        while let Err(PrepareFailure { reason, fatal }) = prepare_task(context, &inputs).await {
            tracing::warn!(replaces = %draft.id, task = task.name, error = reason, "failed to prepare a task");
            match pauses.next().filter(|_| !fatal) {
                Some(pause) => sleep(pause).await,
                None if reason.starts_with("task `") => return Err(reason),
                None => return Err(format!("task `{}`: {reason}", task.name)),
            }
        }
    }
    Ok(())
}

/// Fails if a program that will not stop listens at one of the draft's ports.
fn check_listeners(context: &AllocContext, draft: &Allocation, live: &[Allocation]) -> Result<(), String> {
    // In the host's network, the job's tasks may listen at ports that they have not declared.
    let has_task_in_host = |group: &TaskGroup| {
        group.network_mode() == NetworkMode::Host && group.default_containers().count() < group.tasks.len()
    };
    let is_in_host = |alloc: &Allocation| alloc.task_group().is_some_and(has_task_in_host);
    let may_be_own = live.iter().any(|alloc| alloc.job_id() == draft.job_id() && is_in_host(alloc));
    if draft.ports.is_empty() || may_be_own {
        return Ok(());
    }
    let listeners = Listeners::read();
    for port in &draft.ports {
        let is_of_alloc = live.iter().flat_map(|alloc| &alloc.ports).any(|held| held.host_port == port.host_port);
        if !is_of_alloc && listeners.has_tcp(port.socket_addr(context.node().address)) {
            return Err(NetError::PortInUse(port.host_port).to_string());
        }
    }
    Ok(())
}

async fn prepare_task(context: &AllocContext, inputs: &TaskInputs) -> Result<(), PrepareFailure> {
    // A volume that moves here does not exist yet, so each gets a placeholder.
    let placeholder = |mount: &VolumeMount| VolumeBind {
        source: inputs.root.join("volume"),
        target: mount.destination.clone().into(),
        read_only: mount.read_only,
        sharing: mount.propagation.into(),
    };
    let binds: Vec<VolumeBind> = inputs.task.volume_mounts.iter().map(placeholder).collect();
    let task = &Task { volume_mounts: Vec::new(), ..inputs.task.clone() };
    let secrets = task_files::prefetch(inputs, &context.sources).await?;
    let Some(driver) = context.driver(task.driver.name()) else { return Ok(()) };
    let has_late_values =
        task.has_tokens() || task.templates.iter().any(|template| template.env) || inputs.follows_other_tasks();

    let has_netns = inputs.alloc.task_group().is_some_and(|group| group.network_mode() != NetworkMode::Host);
    let launch = Launch {
        node: &inputs.node,
        alloc: &inputs.alloc,
        task,
        env: &BTreeMap::new(),
        secrets: &secrets,
        root: &inputs.root,
        netns: has_netns.then(|| inputs.root.join("netns")),
        address: has_netns.then_some(inputs.node.address),
        resolver: None,
        container_network: None,
        dns: None,
        shared_cores: None,
        binds: &binds,
        allow_caps: context.allow_caps.get(task.driver.name()),
    };
    let spec = match driver.prepare(&launch) {
        Ok(spec) => spec,
        Err(error) if may_pass_at_start(&error, task, has_late_values) => {
            tracing::info!(task = task.name, error = one_line(&error), "the task can be checked only at its start");
            let Ok(spec) = driver.prepare(&Launch { task: &only_image(task), binds: &[], ..launch }) else {
                return Ok(());
            };
            spec
        }
        Err(error) => return Err(PrepareFailure { reason: one_line(&error), fatal: true }),
    };

    if let TaskDriver::Plugin(plugin) = &task.driver {
        let mut of_pull = ["image", "auth"].into_iter().filter_map(|key| plugin.config.get(key));
        if plugin.config.contains_key("load") || has_late_values && of_pull.any(has_references) {
            return Ok(());
        }
    }
    fetch_image(context, inputs, driver, spec).await
}

fn may_pass_at_start(error: &PrepareError, task: &Task, has_late_values: bool) -> bool {
    match (error, &task.driver) {
        (PrepareError::Volume { .. } | PrepareError::Spec(_), _) => true,
        (PrepareError::Config { key, .. }, TaskDriver::Plugin(plugin)) => {
            has_late_values && plugin.config.get(*key).is_none_or(has_references)
        }
        _ => has_late_values,
    }
}

/// The task without the options that a pull does not need.
fn only_image(task: &Task) -> Task {
    const KEPT: [&str; 9] = [
        "image",
        "auth",
        "auth_soft_fail",
        "force_pull",
        "image_pull_timeout",
        "runtime",
        "entrypoint",
        "command",
        "args",
    ];
    let mut task = Task { user: None, ..task.clone() };
    if let TaskDriver::Plugin(plugin) = &mut task.driver {
        plugin.config.retain(|key, _| KEPT.contains(&key.as_str()));
    }
    task
}

async fn fetch_image(
    context: &AllocContext,
    inputs: &TaskInputs,
    driver: &dyn drivers::Driver,
    mut spec: TaskSpec,
) -> Result<(), PrepareFailure> {
    let origin = context.image_origin(inputs.alloc.id, &spec).await;
    let fetched = driver.fetch_from(&spec, origin, Default::default()).await;
    let fetched = fetched.map_err(|error| PrepareFailure { reason: one_line(&error), fatal: false })?;
    fetched.apply_to(&mut spec).map_err(|error| PrepareFailure { reason: one_line(&error), fatal: true })?;
    if inputs.task.user.as_ref().is_some_and(|user| Some(user) == spec.user.as_ref() && !user.contains('$')) {
        fetched.check_user(&spec).map_err(|reason| PrepareFailure { reason, fatal: true })?;
    }

    // The image must outlast garbage collections until the old allocation has stopped.
    if let Some(lease) = fetched.image {
        tokio::spawn(async move {
            sleep(2 * Preparation::READY_FOR).await;
            drop(lease);
        });
    }
    Ok(())
}

fn has_references(value: &ConfigValue) -> bool {
    match value {
        ConfigValue::Text(text) => text.contains("${"),
        ConfigValue::List(items) => items.iter().any(has_references),
        ConfigValue::Map(entries) => entries.values().any(has_references),
        ConfigValue::Bool(_) | ConfigValue::Integer(_) => false,
    }
}
