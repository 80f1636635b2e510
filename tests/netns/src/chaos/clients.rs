//! Clients that use the services all the time: one watches for outages, and one records the writes that the database
//! has acknowledged.

use super::recovery::RECOVERY_TIMEOUT;
use crate::background::Background;
use crate::http::Connection;
use crate::mesh::REQUEST_TIMEOUT;
use crate::{Cluster, Machine, run, wait_for};
use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// How long nodes may need to avoid the instances that a cut has taken from them.
const AVOIDANCE_TIME: Duration = Duration::from_secs(2);
const WRITE_INTERVAL: Duration = Duration::from_millis(500);
const INGRESS_PORT: u16 = 9999;

pub(super) struct Clients {
    outages: Arc<Outages>,
    prober: Background<u64>,
    writer: Background<Vec<AcknowledgedWrite>>,
}

pub(super) struct AcknowledgedWrite {
    number: u64,
    pub at: SystemTime,
}

#[derive(Default)]
struct Outages {
    are_excused: AtomicBool,
    are_links_cut: AtomicBool,
    services: Mutex<BTreeSet<&'static str>>,
}

/// The services as one node's own programs reach them, through the mesh.
#[derive(Clone)]
struct Caller {
    machine: Machine,
    ingress: SocketAddr,
    cache: SocketAddr,
    db: IpAddr,
}

impl Clients {
    pub fn start(cluster: &Cluster) -> Result<Self> {
        let callers = Caller::all(cluster)?;
        callers[0].sql("create table writes (number bigint)")?;
        let outages = Arc::<Outages>::default();
        let prober = Background::start(&cluster.client, {
            let outages = Arc::clone(&outages);
            let callers = callers.clone();
            move |stop| Ok(probe(&callers, &outages, stop))
        })?;
        let writer = Background::start(&cluster.client, move |stop| Ok(write(&callers, stop)))?;
        Ok(Self { outages, prober, writer })
    }

    pub fn excuse_outages(&self, are_excused: bool) {
        self.outages.are_excused.store(are_excused, Ordering::SeqCst);
    }

    /// Until the nodes have noticed a cut, each of their requests may go to an instance behind it.
    pub fn expect_cuts(&self, are_expected: bool) {
        self.outages.are_links_cut.store(are_expected, Ordering::SeqCst);
    }

    /// The services that were down without an excuse since the last call.
    pub fn take_outages(&self) -> BTreeSet<&'static str> {
        std::mem::take(&mut self.outages.services.lock())
    }

    /// Fails if the database lacks a write that it has acknowledged.
    pub fn finish(self, cluster: &Cluster) -> Result<(String, Vec<AcknowledgedWrite>)> {
        let probes = self.prober.finish()?;
        let acknowledged = self.writer.finish()?;
        expect_stored(cluster, &acknowledged)?;
        ensure!(probes > 0 && !acknowledged.is_empty(), "the clients never reached the services");
        let summary =
            format!("{probes} probes needed an answer; all {} acknowledged writes are there", acknowledged.len());
        Ok((summary, acknowledged))
    }
}

pub(super) fn expect_stored(cluster: &Cluster, writes: &[AcknowledgedWrite]) -> Result<()> {
    let caller = &Caller::all(cluster)?[0];
    let rows = wait_for("the writes", RECOVERY_TIMEOUT, || caller.sql("select number from writes").map(Some))?;
    let stored: BTreeSet<u64> = rows.lines().filter_map(|row| row.parse().ok()).collect();
    let lost: Vec<u64> = writes.iter().map(|write| write.number).filter(|number| !stored.contains(number)).collect();
    ensure!(lost.is_empty(), "acknowledged writes are lost: {lost:?}");
    Ok(())
}

/// Every node reaches every service, and all instances of `web` have the key's current value.
pub(super) fn check_services(cluster: &Cluster, greeting: &str) -> Result<()> {
    for caller in Caller::all(cluster)? {
        for _ in 0..12 {
            let answer = caller.get_page()?;
            ensure!(answer == greeting, "`web` answers {answer:?} instead of {greeting:?}");
        }
        caller.ping_cache()?;
        caller.sql("select 1")?;
        caller.get("/sleeper").context("`sleeper` does not wake")?;
    }
    let url = format!("http://{}:8000/", super::workload::POOL_ADDRESS);
    let answer = cluster.client.run(&["curl", "-sSf", "-m", "5", &url])?;
    ensure!(answer == greeting, "`web` answers {answer:?} at its address from the pool");
    Ok(())
}

/// Needs no server, unlike [`check_services`].
pub(super) fn check_mesh(cluster: &Cluster) -> Result<()> {
    Caller::all(cluster)?.iter().try_for_each(|caller| caller.ping_cache().and_then(|()| caller.get_page().map(drop)))
}

/// A service is down if no node reaches it. Returns how many probes were made while no outage was excused.
fn probe(callers: &[Caller], outages: &Outages, stop: &AtomicBool) -> u64 {
    let mut probes = 0;
    while !stop.load(Ordering::Relaxed) {
        sleep(PROBE_INTERVAL);
        if outages.are_excused.load(Ordering::SeqCst) {
            continue;
        }
        let is_up = |request: fn(&Caller) -> bool| {
            let began = Instant::now();
            loop {
                let is_last = began.elapsed() >= AVOIDANCE_TIME;
                if callers.iter().any(request) {
                    return true;
                }
                if is_last || !outages.are_links_cut.load(Ordering::SeqCst) {
                    return false;
                }
                sleep(PROBE_INTERVAL);
            }
        };
        let web = is_up(|caller| caller.get_page().is_ok());
        let cache = is_up(|caller| caller.ping_cache().is_ok());
        if !outages.are_excused.load(Ordering::SeqCst) {
            let down = [("web", web), ("cache", cache)].into_iter().filter(|(_, is_up)| !is_up);
            outages.services.lock().extend(down.map(|(name, _)| name));
            probes += 1;
        }
    }
    probes
}

fn write(callers: &[Caller], stop: &AtomicBool) -> Vec<AcknowledgedWrite> {
    let mut acknowledged = Vec::new();
    for (number, caller) in (0..).zip(callers.iter().cycle()).take_while(|_| !stop.load(Ordering::Relaxed)) {
        if caller.sql(&format!("insert into writes values ({number})")).is_ok() {
            acknowledged.push(AcknowledgedWrite { number, at: SystemTime::now() });
        }
        sleep(WRITE_INTERVAL);
    }
    acknowledged
}

impl Caller {
    fn all(cluster: &Cluster) -> Result<Vec<Self>> {
        let mut callers = Vec::new();
        for node in &cluster.nodes {
            callers.push(Self {
                machine: node.machine.clone(),
                ingress: SocketAddr::new(node.address.parse()?, INGRESS_PORT),
                cache: SocketAddr::new(resolve(&node.machine, "cache.cluster")?, 6379),
                db: resolve(&node.machine, "db.cluster")?,
            });
        }
        Ok(callers)
    }

    fn get_page(&self) -> Result<String> {
        self.get("/")
    }

    fn get(&self, path: &'static str) -> Result<String> {
        let ingress = self.ingress;
        let response = self.on_node(move || Connection::open(ingress, REQUEST_TIMEOUT)?.get(path))?;
        ensure!(response.status == 200, "the ingress of {} answers {}", self.machine.name(), response.status);
        Ok(response.body)
    }

    fn ping_cache(&self) -> Result<()> {
        let cache = self.cache;
        let answer = self.on_node(move || {
            let mut stream = TcpStream::connect_timeout(&cache, REQUEST_TIMEOUT)?;
            stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
            stream.write_all(b"PING\r\n")?;
            let mut answer = [0; 5];
            stream.read_exact(&mut answer)?;
            Ok(answer)
        });
        let answer = answer.with_context(|| format!("{} does not reach `cache`", self.machine.name()))?;
        ensure!(answer == *b"+PONG", "`cache` answers {answer:?}");
        Ok(())
    }

    fn sql(&self, statement: &str) -> Result<String> {
        let database = format!("host={} user=chaos dbname=postgres sslmode=disable gssencmode=disable", self.db);
        run(&mut self.machine.command(&["timeout", "10", "psql", "-XAtq", "-d", &database, "-c", statement]))
    }

    fn on_node<T: Send + 'static>(&self, work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
        self.machine.enter(work)?.join().ok().flatten().context("the client's thread panicked")?
    }
}

fn resolve(node: &Machine, name: &str) -> Result<IpAddr> {
    let answer = node.sh(&format!("dig +short +time=2 @127.0.0.1 -p 8600 {name}"))?;
    answer.trim().parse().with_context(|| format!("{} does not resolve {name}: {answer:?}", node.name()))
}
