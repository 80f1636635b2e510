//! Starts and removes a single container that is like those of a service.

use super::disk::Disk;
use super::progress::{events, tasks};
use super::record::{Deployed, POLL_INTERVAL, is_live};
use crate::health;
use anyhow::{Result, anyhow, bail};
use cli_base::host::random_bytes;
use compose::{OneOff, Project, Settings, dns_label};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::signal::unix::{SignalKind, signal};

/// A job that finds no node for so long will not find one soon.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(30);

static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// From now on, SIGINT and SIGTERM make [`await_start`] fail, so that its caller can remove the job.
pub(super) fn catch_interruptions() -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (mut interrupt, mut terminate) = {
        let _context = runtime.enter();
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?)
    };
    std::thread::spawn(move || {
        runtime.block_on(async {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
        });
        IS_INTERRUPTED.store(true, Ordering::Relaxed);
    });
    Ok(())
}

/// Has a node fetch the service's image and set up a container, in which nothing runs.
pub(super) fn rehearse(
    deployed: &Deployed,
    project: &Project,
    settings: &Settings,
    service: &str,
    timeout: Duration,
) -> Result<()> {
    let one_off = OneOff {
        service: service.to_owned(),
        job_id: job_id(service)?,
        is_held: true,
        is_rehearsal: true,
        ..OneOff::default()
    };
    submit(deployed, project, settings, &one_off)?;
    let started = await_start(deployed, &one_off.job_id, timeout);
    remove(deployed, &one_off.job_id);
    started.map(drop)
}

pub(super) fn job_id(service: &str) -> Result<String> {
    Ok(format!("{}-run-{}", dns_label(service), hex::encode(random_bytes::<4>()?)))
}

pub(super) fn submit(deployed: &Deployed, project: &Project, settings: &Settings, one_off: &OneOff) -> Result<()> {
    let translated = compose::translate_one_off(project, &Disk, settings, one_off);
    let translated = translated.map_err(|problems| anyhow!("invalid container:\n{problems}"))?;
    deployed.put_variables(&translated)?;
    deployed.register(&translated)
}

/// Returns the ID of the job's allocation.
pub(super) fn await_start(deployed: &Deployed, job: &str, timeout: Duration) -> Result<String> {
    let began = Instant::now();
    loop {
        let alloc = deployed.allocs(job)?.pop();
        let limit = if alloc.is_some() { timeout } else { timeout.min(PLACEMENT_TIMEOUT) };
        match alloc {
            _ if IS_INTERRUPTED.load(Ordering::Relaxed) => bail!("interrupted"),
            Some(alloc) if tasks(&alloc).any(|task| task.started_at.is_some()) => return Ok(alloc.id),
            Some(alloc) if !is_live(&alloc) => {
                let messages: Vec<&str> = events(&alloc).skip(1).map(|event| event.display_message.as_str()).collect();
                bail!("the container has not started:\n  {}", messages.join("\n  "));
            }
            _ if began.elapsed() > limit => {
                health::print(&health::sections(&deployed.endpoint, &deployed.health(job)?.causes, 0, &[]));
                bail!("the container has not started within {}s", limit.as_secs());
            }
            _ => std::thread::sleep(POLL_INTERVAL),
        }
    }
}

pub(super) fn remove(deployed: &Deployed, id: &str) {
    if let Err(error) = deployed.remove(&[id]) {
        eprintln!("Warning: failed to remove the job {id}, which `meshctl compose down` does too: {error:#}");
    }
}
