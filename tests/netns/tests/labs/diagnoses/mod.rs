//! The diagnostic commands name the true cause of a break, and complain about nothing else.
//!
//! `SCENARIO=word` runs only the breaks whose name contains the word.

mod breaks;
mod broken_jobs;
mod broken_traffic;
mod daemons;
mod healthy;
mod wire;

use anyhow::Result;
use netns::app::{self, App};
use netns::scenarios::Scenarios;
use netns::{Cluster, mesh};
use std::fs;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Writes a file into the lab's directory, and returns its path.
fn write(cluster: &Cluster, name: &str, text: &str) -> Result<String> {
    let file = cluster.lab.dir().join(name);
    fs::write(&file, text)?;
    Ok(file.display().to_string())
}

fn start_apps(cluster: &Cluster, job: &str, apps: &[App<'_>]) -> Result<()> {
    app::submit_together(cluster, job, apps)?;
    apps.iter().try_for_each(|app| app.wait_until_routed(cluster))
}

/// Runs `work` while a client outside requests each of these paths from the first node's ingress, over and over.
fn with_requests<T>(cluster: &Cluster, paths: &[&str], work: impl FnOnce() -> Result<T>) -> Result<T> {
    let ingress = SocketAddr::new(cluster.nodes[0].address.parse()?, 9999);
    let is_done = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        for path in paths {
            scope.spawn(move || {
                while !is_done.load(Ordering::Relaxed) {
                    // What becomes of the requests is for the diagnoses to tell.
                    mesh::get(&cluster.client, ingress, path).ok();
                    std::thread::sleep(Duration::from_millis(200));
                }
            });
        }
        let result = work();
        is_done.store(true, Ordering::Relaxed);
        result
    })
}

fn finish(mut cluster: Cluster, scenarios: Scenarios) -> Result<()> {
    scenarios.finish()?;
    cluster.lab.passed();
    Ok(())
}
