//! Submits each service once its dependencies allow it, and follows it until it is ready.

use super::lifecycle;
use super::networks::AddedIntentions;
use super::progress::{CAUSES_AFTER, Observation, ended_instances, events, is_wanted};
use super::record::{Deployed, POLL_INTERVAL, Record, is_live, job_url};
use super::rollback::{self, Fallback};
use crate::health;
use crate::job::outcome;
use crate::job::plan::render_diff;
use anyhow::{Context, Result, bail};
use cli_base::client::{is_forbidden, is_transient};
use compose::{Kind, NextStep, Progress, Service, ServiceState};
use nomad_api::replies::AllocCheckStatus;
use nomad_api::{AllocationListStub, Deployment, DiffType, Job, JobDiff, JobPlanRequest, JobPlanResponse};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Parts of the task events that `up` repeats. Only the node knows a volume's content, and its own limits.
const NODE_WARNINGS: [&str; 2] = ["Not updated in the volume", "max_kill_timeout"];
/// Part of the output of a check that passes only because the container runs.
const WRONG_PORT: &str = "nothing listens at port";

enum Action {
    Keep,
    Create,
    /// With the difference.
    Update(String),
    /// The job has failed for good, was stopped, has another type, or has completed and changed since.
    Recreate,
    /// The job is unchanged, but some of its instances have ended.
    Revive,
    /// The job is unchanged and has completed. As with Docker, what others wait for runs at each `up`.
    Rerun,
}

pub(super) struct Step<'a> {
    service: &'a Service,
    action: Action,
    version: u64,
    progress: Progress,
    /// When `progress` last changed.
    since: Instant,
    printed: BTreeSet<String>,
    /// The allocations that had ended before this run.
    ended: BTreeSet<String>,
    /// A new service counts as ready for its dependents before it has stayed healthy for `min_healthy_time`.
    is_provisional: bool,
    /// An earlier run has changed a dependency with which it restarts, and was interrupted.
    owes_restart: bool,
    fallback: Option<Fallback>,
}

/// The jobs in `orphans` are removed if all steps succeed.
pub(super) fn run(
    deployed: &Deployed,
    record: &mut Record,
    mut steps: Vec<Step<'_>>,
    orphans: &[&str],
    added: &AddedIntentions,
    timeout: Duration,
) -> Result<()> {
    let began = Instant::now();
    for step in &mut steps {
        step.owes_restart = record.owed_restarts.contains(&step.service.name);
    }
    save_owed_restarts(deployed, record, &steps)?;
    follow(deployed, &mut steps, began, timeout)?;
    save_owed_restarts(deployed, record, &steps)?;
    for step in steps.iter_mut().filter(|step| step.is_provisional && step.progress == Progress::Ready) {
        step.is_provisional = false;
        step.progress = Progress::Running;
    }
    follow(deployed, &mut steps, began, timeout)?;

    if steps.iter().all(|step| matches!(step.progress, Progress::Ready | Progress::Completed)) {
        deployed.remove(orphans)?;
    }
    let mut problems = Vec::new();
    for step in &steps {
        let name = &step.service.name;
        if matches!(step.progress, Progress::Failed | Progress::Waiting) && deployed.has_service(name) {
            added.withdraw(deployed, name)?;
        }
        match step.progress {
            Progress::Ready | Progress::Completed => {
                deployed.prune_variables(step.id())?;
                let routes = outcome::routes(&deployed.endpoint, step.id())?;
                for warning in routes.warnings {
                    println!("{name}: warning: {warning}");
                }
                problems
                    .extend(routes.failures.iter().map(|failure| format!("a port of `{name}` is closed: {failure}")));
            }
            Progress::Failed => problems.push(format!("`{name}` has failed")),
            Progress::Waiting => problems.push(format!("`{name}` was left as it is")),
            Progress::Submitted | Progress::Running => problems.push(format!("`{name}` is not ready yet")),
        }
    }
    if !problems.is_empty() {
        bail!("{}; see `meshctl compose ps` and `meshctl compose logs`", problems.join(", "));
    }
    Ok(())
}

/// The next run sees a dependency that this one has submitted as unchanged, so it must be told whom to restart.
fn save_owed_restarts(deployed: &Deployed, record: &mut Record, steps: &[Step<'_>]) -> Result<()> {
    let is_changing = |name: &str| {
        steps.iter().any(|step| step.service.name == name && step.is_changed() && step.progress != Progress::Failed)
    };
    let before = record.owed_restarts.clone();
    for step in steps {
        let has_cause = step.service.dependencies.iter().any(|other| other.restarts && is_changing(&other.service));
        if step.progress == Progress::Waiting && (step.owes_restart || has_cause) {
            record.owed_restarts.insert(step.service.name.clone());
        } else {
            record.owed_restarts.remove(&step.service.name);
        }
    }
    if record.owed_restarts == before { Ok(()) } else { deployed.save(record) }
}

/// Returns when no step can advance any more.
fn follow(deployed: &Deployed, steps: &mut [Step<'_>], began: Instant, timeout: Duration) -> Result<()> {
    loop {
        for index in 0..steps.len() {
            let (earlier, rest) = steps.split_at_mut(index);
            let step = &mut rest[0];
            match step.advance(deployed, earlier) {
                Err(error) if is_transient(&error) => step.print_once(format!("{error:#}; will retry")),
                result => result.with_context(|| format!("failed to start `{}`", step.service.name))?,
            }
        }
        if !steps.iter().any(Step::is_active) || began.elapsed() > timeout {
            return Ok(());
        }
        std::thread::sleep((began.elapsed() / 50).clamp(POLL_INTERVAL / 5, Duration::from_secs(1)));
    }
}

impl<'a> Step<'a> {
    pub fn plan(deployed: &Deployed, service: &'a Service) -> Result<Self> {
        let action = action_for(deployed, service)?;
        Ok(Self {
            service,
            is_provisional: matches!(action, Action::Create | Action::Recreate),
            owes_restart: false,
            ended: BTreeSet::new(),
            action,
            version: 0,
            fallback: None,
            progress: Progress::Waiting,
            since: Instant::now(),
            printed: BTreeSet::new(),
        })
    }

    pub fn print(&self) {
        let name = &self.service.name;
        match &self.action {
            Action::Keep => println!("service {name}: unchanged"),
            Action::Create => println!("service {name}: create"),
            Action::Recreate => println!("service {name}: create again, after any old instances have stopped"),
            Action::Revive => println!("service {name}: start the instances that have ended"),
            Action::Rerun => println!("service {name}: run again"),
            Action::Update(diff) => println!("service {name}: update\n  {}", diff.replace('\n', "\n  ")),
        }
    }

    pub fn may_change_image(&self) -> bool {
        match &self.action {
            Action::Create => true,
            Action::Update(diff) => diff.lines().any(|line| line.trim_start().starts_with("+/- image:")),
            Action::Keep | Action::Recreate | Action::Revive | Action::Rerun => false,
        }
    }

    /// Whether running instances would stop before anything shows that the new ones can start. A job that changes its type is
    /// removed first, and the servers' preparation does not look for the command.
    pub fn needs_rehearsal(&self, deployed: &Deployed) -> Result<bool> {
        let stops_first = match self.action {
            Action::Recreate => true,
            Action::Update(_) if !self.service.volumes.is_empty() || self.service.kind == Kind::Background => {
                let old = deployed.task_of(self.id())?;
                let new = &json!(Job::as_written(&self.service.job))["TaskGroups"][0]["Tasks"][0];
                old["User"] != new["User"] && self.service.kind == Kind::Background
                    || ["entrypoint", "command", "args"].iter().any(|key| old["Config"][key] != new["Config"][key])
            }
            _ => false,
        };
        Ok(stops_first && deployed.allocs(self.id())?.iter().any(|alloc| alloc.client_status == "running"))
    }

    fn id(&self) -> &'a str {
        self.service.job.id.name()
    }

    fn is_changed(&self) -> bool {
        !matches!(self.action, Action::Keep | Action::Revive | Action::Rerun)
    }

    fn is_active(&self) -> bool {
        matches!(self.progress, Progress::Submitted | Progress::Running)
    }

    fn state(&self) -> ServiceState {
        ServiceState { progress: self.progress, age: self.since.elapsed(), is_changed: self.is_changed() }
    }

    fn advance(&mut self, deployed: &Deployed, earlier: &[Self]) -> Result<()> {
        if self.is_active() {
            return self.observe(deployed);
        }
        let state_of = |name: &str| earlier.iter().find(|step| step.service.name == name).map(Step::state);
        match self.service.next_step(self.state(), state_of) {
            NextStep::Wait => Ok(()),
            NextStep::Submit if !self.owes_restart || self.is_changed() => self.submit(deployed),
            NextStep::Submit | NextStep::Restart => {
                self.restart(deployed)?;
                self.submit(deployed)
            }
        }
    }

    fn restart(&mut self, deployed: &Deployed) -> Result<()> {
        self.print_once("restarting, as `depends_on` asks".to_owned());
        let allocs = deployed.allocs(self.id())?;
        let ended = ended_instances(&allocs);
        if !ended.is_empty() {
            deployed.revive(self.id())?;
        }
        lifecycle::restart_running(deployed, &self.service.name, self.id(), &allocs, &ended)
    }

    fn submit(&mut self, deployed: &Deployed) -> Result<()> {
        if self.is_changed() && self.fallback.is_none() {
            self.fallback = match self.action {
                Action::Recreate => Fallback::before_purge(deployed, self.id())?,
                _ => Fallback::of_running(deployed, self.id())?,
            };
        }
        if matches!(self.action, Action::Recreate | Action::Rerun) {
            deployed.purge(&[self.id()])?;
        }
        deployed.put_variables(self.service)?;
        match self.action {
            Action::Keep => {}
            Action::Revive => {
                self.ended = ended_instances(&deployed.allocs(self.id())?);
                deployed.revive(self.id())?;
            }
            Action::Create | Action::Update(_) | Action::Recreate | Action::Rerun => deployed.register(self.service)?,
        }
        self.version = deployed.endpoint.get::<Job>(&job_url(self.id(), ""))?.version.unwrap_or_default();
        self.progress = Progress::Submitted;
        self.since = Instant::now();
        Ok(())
    }

    fn observe(&mut self, deployed: &Deployed) -> Result<()> {
        let endpoint = &deployed.endpoint;
        // The allocations are read last, so that they explain a failed deployment.
        let deployment: Option<Deployment> = endpoint.get(&job_url(self.id(), "/deployment"))?;
        let deployment = deployment.filter(|deployment| self.is_changed() && deployment.job_version == self.version);
        let mut seen =
            Observation { deployment, health: deployed.health(self.id())?, allocs: deployed.allocs(self.id())? };
        seen.allocs.retain(|alloc| !self.ended.contains(&alloc.id));
        let progress = match seen.progress(self.version, self.is_provisional) {
            Progress::Ready if self.service.runs_to_completion() => Progress::Running,
            // Its ports are closed, or the servers roll the update back.
            Progress::Completed
                if seen.deployment.is_some()
                    && (!self.service.ports.is_empty()
                        || self.fallback.is_some() && self.service.volumes.is_empty()) =>
            {
                self.print_once("its command has ended with code 0; a server has to stay in the foreground".to_owned());
                Progress::Failed
            }
            progress => progress,
        };

        let messages =
            seen.allocs.iter().filter(|alloc| is_wanted(alloc) && alloc.job_version == self.version).flat_map(events);
        for event in messages
            .filter(|event| NODE_WARNINGS.iter().any(|text| event.display_message.contains(text)))
            .collect::<Vec<_>>()
        {
            self.print_once(format!("warning: {}", event.display_message));
        }
        if progress == self.progress {
            if self.since.elapsed() > CAUSES_AFTER {
                for cause in &seen.health.causes {
                    self.print_once(cause.message.clone());
                }
            }
            return Ok(());
        }
        self.progress = progress;
        self.since = Instant::now();
        match progress {
            Progress::Ready => {
                self.print_once("ready".to_owned());
                if self.is_changed() {
                    self.warn_of_wrong_ports(deployed, &seen.allocs)?;
                }
            }
            Progress::Completed => self.print_once("completed".to_owned()),
            Progress::Failed => {
                self.print_once("failed".to_owned());
                health::print(&health::sections(endpoint, &deployed.health(self.id())?.causes, 0, &[]));
                rollback::fail_deployment(deployed, self.id(), &seen)?;
                if let Some(fallback) = self.fallback.take()
                    && fallback.restore(deployed, self.service, self.version, &seen)?
                {
                    self.print_once("rolling back to the version that ran before".to_owned());
                }
            }
            Progress::Waiting | Progress::Submitted | Progress::Running => {}
        }
        Ok(())
    }

    fn warn_of_wrong_ports(&mut self, deployed: &Deployed, allocs: &[AllocationListStub]) -> Result<()> {
        let Some(alloc) = allocs.iter().find(|alloc| is_wanted(alloc) && is_live(alloc)) else { return Ok(()) };
        let checks: BTreeMap<String, AllocCheckStatus> =
            deployed.endpoint.get(&format!("/v1/allocation/{}/checks", alloc.id))?;
        for check in checks.values().filter(|check| check.output.contains(WRONG_PORT)) {
            self.print_once(format!("warning: it is {}; check `ports`", check.output));
        }
        Ok(())
    }

    fn print_once(&mut self, text: String) {
        if !self.printed.contains(&text) {
            println!("{}: {text}", self.service.name);
            self.printed.insert(text);
        }
    }
}

fn action_for(deployed: &Deployed, service: &Service) -> Result<Action> {
    let id = service.job.id.name();
    let job = Job::as_written(&service.job);
    let plan = || {
        let request = JobPlanRequest { job: Some(job.clone()), diff: true, preserve_counts: false };
        deployed.endpoint.put::<JobPlanResponse>(&job_url(id, "/plan"), &request)
    };
    let Some(existing) = deployed.jobs.iter().find(|job| job.id == id) else {
        // A token may lack the right to mount a volume. A plan finds that out before anything is started.
        if service.job.groups.iter().any(|group| !group.volumes.is_empty()) {
            match plan() {
                Err(error) if is_forbidden(&error) => return Err(error),
                // A dry run has not created the namespace. Any other problem shows when the job is submitted.
                Ok(_) | Err(_) => {}
            }
        }
        return Ok(Action::Create);
    };
    let allocs = deployed.allocs(id)?;
    // A server that has ended with code 0 is as much down as one that has crashed.
    let is_dead =
        !allocs.iter().any(is_live) && allocs.iter().any(|alloc| is_wanted(alloc) && alloc.client_status == "failed");
    let has_same_type = job.kind.as_ref() == Some(&existing.kind);
    // The instances of a system job have no claims. They find their images' `VOLUME`s through their predecessors.
    if existing.stop && has_same_type && existing.kind == "system" {
        return Ok(Action::Update("it was stopped".to_owned()));
    }
    if is_dead || existing.stop || !has_same_type {
        return Ok(Action::Recreate);
    }
    let diff = plan()?.diff.filter(|diff| diff.kind != DiffType::None);
    let version = deployed.health(id)?.version;

    // The servers run a completed batch job again only after a change that would replace its allocations.
    let has_completed = existing.kind == "batch" && !allocs.is_empty() && !allocs.iter().any(is_live);
    if has_completed && (diff.is_some() || allocs.iter().all(|alloc| alloc.job_version != version)) {
        return Ok(Action::Recreate);
    }
    if has_completed && service.runs_to_completion() {
        return Ok(Action::Rerun);
    }
    if let Some(diff) = diff {
        return Ok(Action::Update(describe(diff)));
    }
    // The image may exist by now.
    let is_unfinished = allocs.iter().any(|alloc| is_live(alloc) && is_wanted(alloc) && alloc.job_version != version);
    if is_unfinished {
        return Ok(Action::Update("the last update is unfinished".to_owned()));
    }
    // The instance of a failed update has ended beside the one that still runs.
    let ended = ended_instances(&allocs);
    let is_missing = |alloc: &AllocationListStub| {
        ended.contains(&alloc.id)
            && !allocs.iter().any(|other| other.name == alloc.name && is_live(other) && is_wanted(other))
    };
    Ok(if allocs.iter().any(is_missing) { Action::Revive } else { Action::Keep })
}

/// The templates only name variables, so their many lines say nothing.
fn describe(mut diff: JobDiff) -> String {
    let mut has_new_files = false;
    for task in diff.task_groups.iter_mut().flat_map(|group| &mut group.tasks) {
        has_new_files |= task.objects.iter().any(|object| object.name == "Template" && object.kind != DiffType::None);
        task.objects.retain(|object| object.name != "Template");
    }
    render_diff(&diff) + if has_new_files { "\n    +/- copied files, secrets or values" } else { "" }
}
