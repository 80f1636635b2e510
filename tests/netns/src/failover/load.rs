//! Requests at a steady rate, each on a new connection and without a retry.

use super::FailoverLab;
use crate::background::Background;
use crate::cluster::START_TIMEOUT;
use crate::http::Connection;
use crate::traffic::dns;
use crate::{app, wait_for};
use anyhow::{Result, ensure};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc;
use std::time::{Duration, Instant};

pub(super) const HAPROXY_PORT: u16 = 8081;
const INTERVAL: Duration = Duration::from_millis(50);
const TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Path {
    KernelPort,
    VirtualAddress,
    Dns,
    Ingress,
    Haproxy,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Failures {
    pub count: usize,
    pub refused: usize,
    /// From the fault to the start of the last failed request.
    pub last: Duration,
}

pub struct Load {
    path: Path,
    sending: Background<()>,
    /// When each failed request began, and whether it was refused.
    failed: mpsc::Receiver<(Instant, bool)>,
    /// The requests that have succeeded since the last failure.
    streak: Arc<AtomicU64>,
}

impl Path {
    pub const OURS: [Self; 4] = [Self::KernelPort, Self::VirtualAddress, Self::Dns, Self::Ingress];

    pub fn name(self) -> &'static str {
        match self {
            Self::KernelPort => "kernel port",
            Self::VirtualAddress => "virtual address",
            Self::Dns => "DNS",
            Self::Ingress => "ingress",
            Self::Haproxy => "HAProxy",
        }
    }
}

impl Load {
    /// Returns when requests succeed.
    pub fn start(lab: &FailoverLab, path: Path) -> Result<Self> {
        let entry = &lab.cluster.nodes[0];
        let address = entry.address.parse()?;
        let (from, target) = match path {
            Path::KernelPort => (&lab.cluster.client, Some(SocketAddr::new(address, 80))),
            Path::Ingress => (&lab.cluster.client, Some(SocketAddr::new(address, 9999))),
            Path::Haproxy => (&lab.cluster.client, Some(SocketAddr::new(address, HAPROXY_PORT))),
            Path::VirtualAddress => (&lab.caller, Some(app::vip(&lab.cluster, "web")?)),
            Path::Dns => (&entry.machine, None),
        };
        let (failures, failed) = mpsc::channel();
        let streak = Arc::<AtomicU64>::default();
        let counted = Arc::clone(&streak);
        let sending = Background::start(from, move |stop| {
            std::thread::scope(|threads| {
                while !stop.load(Relaxed) {
                    threads.spawn(|| count_request(target, &counted, &failures));
                    std::thread::sleep(INTERVAL);
                }
            });
            Ok(())
        })?;
        let load = Self { path, sending, failed, streak };
        load.wait_for_streak(1)?;
        // HAProxy may not have listened yet.
        load.failed.try_iter().for_each(drop);
        Ok(load)
    }

    pub fn reset_streak(&self) {
        self.streak.store(0, Relaxed);
    }

    /// Waits until so many requests in a row have succeeded.
    pub fn wait_for_streak(&self, count: u64) -> Result<()> {
        let what = format!("{count} requests in a row to succeed: {}", self.path.name());
        wait_for(&what, START_TIMEOUT, || Ok((self.streak.load(Relaxed) >= count).then_some(())))
    }

    /// Begins no further request.
    pub fn stop(&self) {
        self.sending.stop();
    }

    pub fn finish(self, fault: Instant) -> Result<Failures> {
        self.sending.finish()?;
        let mut failures = Failures::default();
        for (began, was_refused) in self.failed {
            failures.count += 1;
            failures.refused += usize::from(was_refused);
            failures.last = failures.last.max(began.saturating_duration_since(fault));
        }
        Ok(failures)
    }
}

fn count_request(target: Option<SocketAddr>, streak: &AtomicU64, failures: &mpsc::Sender<(Instant, bool)>) {
    let began = Instant::now();
    let Err(error) = request(target) else {
        streak.fetch_add(1, Relaxed);
        return;
    };
    streak.store(0, Relaxed);
    let was_refused =
        error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == ErrorKind::ConnectionRefused);
    // Nobody listens after a test has failed.
    let _ = failures.send((began, was_refused));
}

/// Without a target, it looks an instance up.
fn request(target: Option<SocketAddr>) -> Result<()> {
    let target = match target {
        Some(target) => target,
        None => (dns::some_address("web.service.cluster")?, 8080).into(),
    };
    let status = Connection::open(target, TIMEOUT)?.request("POST", "/", "")?.status;
    ensure!(status == 200, "status {status}");
    Ok(())
}
