//! `meshctl compose stop`, `start` and `restart`. They act on the jobs as they are, and apply no change of the file.

use super::progress::{CAUSES_AFTER, Observation, ended_instances, events, is_wanted};
use super::record::{Deployed, POLL_INTERVAL, is_live, job_url};
use super::source::Source;
use super::up::WAIT_SECONDS;
use crate::health;
use crate::job::stability::{Proof, Stability, Verdict};
use anyhow::{Result, bail, ensure};
use clap::Args;
use cli_base::client::Endpoint;
use compose::{Progress, SERVICE_META};
use nomad_api::{AllocationListStub, Job, JobListStub, JobRegisterRequest};
use serde::de::IgnoredAny;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(WAIT_SECONDS as u64);

#[derive(Args)]
pub(super) struct Options {
    /// Only these services
    services: Vec<String>,
    #[command(flatten)]
    pub timeout: StopTimeout,
    /// Do not start their dependencies, nor restart the services that depend on them with `restart: true`
    #[arg(long)]
    no_deps: bool,
    /// Always the case, for compatibility with Docker
    #[arg(long, hide = true)]
    wait: bool,
    #[arg(skip)]
    left_out: Vec<String>,
}

#[derive(Args, Default)]
pub(super) struct StopTimeout {
    /// Has no effect: each service has its `stop_grace_period`
    #[arg(short, long, value_name = "SECONDS", hide = true)]
    timeout: Option<u32>,
}

impl StopTimeout {
    pub fn warn(&self) {
        if self.timeout.is_some() {
            eprintln!("Warning: --timeout has no effect; each service has its `stop_grace_period`");
        }
    }
}

pub(super) fn run(
    command: fn(&Deployed, &Options) -> Result<()>,
    endpoint: &Endpoint,
    source: &Source,
    mut options: Options,
) -> Result<()> {
    options.timeout.warn();
    let mut deployed = source.open(endpoint)?;
    if options.services.is_empty() {
        options.left_out =
            source.left_out(deployed.services().map(|(name, _)| name).chain(&deployed.record()?.stopped))?;
        deployed.jobs.retain(|job| {
            !options.left_out.iter().any(|name| job.meta.as_ref().and_then(|meta| meta.get(SERVICE_META)) == Some(name))
        });
    }
    command(&deployed, &options)
}

pub(super) fn stop(deployed: &Deployed, options: &Options) -> Result<()> {
    let selected = deployed.select(&options.services)?;
    let mut record = deployed.record()?;
    record.stopped.extend(selected.iter().map(|(name, _)| (*name).clone()));
    deployed.save(&mut record)?;
    for (name, job) in selected.into_iter().rev() {
        if is_unfinished(deployed, &job.id, &deployed.allocs(&job.id)?)? {
            eprintln!(
                "Warning: the last update of `{name}` is unfinished, and `start` would start that version; use `up`"
            );
        }
        deployed.stop(&[&job.id])?;
        println!("{name}: stopped");
    }
    Ok(())
}

pub(super) fn start(deployed: &Deployed, options: &Options) -> Result<()> {
    // The servers collect a job some hours after it has stopped.
    let mut record = deployed.record()?;
    let mut named = options.services.clone();
    for name in options.services.iter().filter(|_| !options.no_deps) {
        let dependencies = record.dependencies.get(name).into_iter().flatten();
        named.extend(
            dependencies.filter(|other| deployed.has_service(other) || record.stopped.contains(*other)).cloned(),
        );
    }
    let is_collected = |name: &&String| (named.is_empty() || named.contains(name)) && !deployed.has_service(name);
    if let Some(name) = record.stopped.iter().filter(|name| !options.left_out.contains(name)).find(is_collected) {
        bail!("the servers have removed the stopped job of `{name}`; `meshctl compose up` starts it from the file");
    }
    let selected = deployed.select(&named)?;
    record.stopped.retain(|name| !selected.iter().any(|(other, _)| *other == name));
    deployed.save(&mut record)?;
    let mut started = Vec::new();
    for (name, job) in selected {
        let ended = resume(deployed, name, job)?;
        let progress = wait(deployed, name, &job.id, &ended, None)?;
        if progress == Progress::Ready && (job.stop || !ended.is_empty()) {
            started.push((name, job, ended));
        } else {
            print_progress(name, progress);
        }
    }

    // Dependents do not wait for this, so the services prove themselves together.
    std::thread::scope(|scope| {
        let mut watchers = Vec::new();
        for (name, job, ended) in &started {
            watchers.push((name, scope.spawn(|| wait(deployed, name, &job.id, ended, Some(Proof::Required)))));
        }
        for (name, watcher) in watchers {
            print_progress(name, watcher.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
        }
        Ok(())
    })
}

/// One instance after the other.
pub(super) fn restart(deployed: &Deployed, options: &Options) -> Result<()> {
    let mut named = options.services.clone();
    if !options.no_deps {
        named = deployed.record()?.with_restarting_dependents(&named);
        named.retain(|name| options.services.contains(name) || deployed.has_service(name));
    }
    for (name, job) in deployed.select(&named)? {
        let allocs = deployed.allocs(&job.id)?;
        let mut wanted = allocs.iter().filter(|alloc| is_wanted(alloc)).peekable();
        if !job.stop && wanted.peek().is_some() && wanted.all(|alloc| alloc.client_status == "complete") {
            let text = format!("`{name}` has completed; `meshctl compose up --force-recreate {name}` runs it again");
            ensure!(!options.services.contains(name), text);
            eprintln!("Warning: {text}");
            continue;
        }
        let ended = resume(deployed, name, job)?;
        restart_running(deployed, name, &job.id, &allocs, &ended)?;
        let proof = if job.stop || !ended.is_empty() { Proof::Required } else { Proof::IfDisturbed };
        print_progress(name, wait(deployed, name, &job.id, &ended, Some(proof))?);
    }
    Ok(())
}

/// Each instance has stayed ready before the next one stops.
pub(super) fn restart_running(
    deployed: &Deployed,
    name: &str,
    job: &str,
    allocs: &[AllocationListStub],
    ended: &BTreeSet<String>,
) -> Result<()> {
    ensure!(
        !is_unfinished(deployed, job, allocs)?,
        "the last update of `{name}` is unfinished; run `meshctl compose up {name}` first"
    );
    for alloc in allocs.iter().filter(|alloc| is_wanted(alloc) && alloc.client_status == "running") {
        deployed.endpoint.put::<IgnoredAny>(&format!("/v1/client/allocation/{}/restart", alloc.id), &json!({}))?;
        await_start(deployed, alloc)?;
        wait(deployed, name, job, ended, Some(Proof::Required))?;
    }
    Ok(())
}

fn is_unfinished(deployed: &Deployed, job: &str, allocs: &[AllocationListStub]) -> Result<bool> {
    let version = deployed.health(job)?.version;
    Ok(allocs.iter().any(|alloc| is_wanted(alloc) && is_live(alloc) && alloc.job_version != version))
}

/// Starts what does not run. Returns the allocations that had ended.
fn resume(deployed: &Deployed, name: &str, job: &JobListStub) -> Result<BTreeSet<String>> {
    let ended = ended_instances(&deployed.allocs(&job.id)?);
    if (job.stop || !ended.is_empty())
        && let Some(volume) = deployed.record()?.outdated_copy_of(name)
    {
        bail!("`{name}` would put older files into the volume {volume}; start it with `meshctl compose up {name}`");
    }
    if job.stop {
        let stopped: Job = deployed.endpoint.get(&job_url(&job.id, ""))?;
        let request = JobRegisterRequest { job: Some(Job { stop: Some(false), ..stopped }), ..Default::default() };
        deployed.endpoint.put::<IgnoredAny>("/v1/jobs", &request)?;
    } else if !ended.is_empty() {
        deployed.revive(&job.id)?;
    }
    Ok(ended)
}

/// Returns when the allocation's task has started again, or has ended.
fn await_start(deployed: &Deployed, before: &AllocationListStub) -> Result<()> {
    let earlier = events(before).filter(|event| event.kind == "Started").map(|event| event.time).max();
    let began = Instant::now();
    loop {
        let allocs = deployed.allocs(&before.job_id)?;
        let now = allocs.iter().find(|alloc| alloc.id == before.id && is_live(alloc));
        if now.is_none_or(|now| events(now).any(|event| event.kind == "Started" && Some(event.time) > earlier)) {
            return Ok(());
        }
        ensure!(began.elapsed() < TIMEOUT, "`{}` has not restarted; see `meshctl compose ps`", before.job_id);
        std::thread::sleep(4 * POLL_INTERVAL);
    }
}

fn print_progress(name: &str, progress: Progress) {
    println!("{name}: {}", if progress == Progress::Completed { "completed" } else { "ready" });
}

/// Without `proof`, the service needs to be ready only for a moment.
fn wait(
    deployed: &Deployed,
    name: &str,
    job: &str,
    ended: &BTreeSet<String>,
    proof: Option<Proof>,
) -> Result<Progress> {
    let definition: Job = deployed.endpoint.get(&job_url(job, ""))?;
    let mut stability = proof.map(|proof| Stability::new(&definition, proof));
    let began = Instant::now();
    let mut printed = BTreeSet::new();
    let must_complete = deployed.record()?.one_shots.contains(name);
    loop {
        let mut seen = Observation { deployment: None, health: deployed.health(job)?, allocs: deployed.allocs(job)? };
        seen.allocs.retain(|alloc| !ended.contains(&alloc.id));
        let progress = seen.progress(seen.health.version, false);
        let is_ready = progress == Progress::Ready && !must_complete;
        let verdict = stability.as_mut().map(|stability| stability.observe(is_ready, &seen.allocs, Instant::now()));
        match progress {
            Progress::Completed => return Ok(Progress::Completed),
            _ if is_ready && verdict.is_none_or(|verdict| verdict == Verdict::Stable) => return Ok(Progress::Ready),
            _ if progress == Progress::Failed || verdict == Some(Verdict::Flapping) || began.elapsed() > TIMEOUT => {
                health::print(&health::sections(&deployed.endpoint, &seen.health.causes, 0, &[]));
                bail!("`{name}` is not ready; see `meshctl compose logs {name}`");
            }
            _ => std::thread::sleep(4 * POLL_INTERVAL),
        }
        for cause in seen.health.causes.iter().filter(|_| began.elapsed() > CAUSES_AFTER) {
            if printed.insert(cause.message.clone()) {
                println!("{name}: {}", cause.message);
            }
        }
    }
}
