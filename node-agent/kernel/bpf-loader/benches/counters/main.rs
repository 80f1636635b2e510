//! Measures what the traffic counters cost: the CPU time of an HTTP request with them, and with the same programs
//! without them.
//!
//! Each variant has a lab of its own, and each of its nodes a cgroup, so that a socket passes only its node's hooks.
//! The variants alternate on one CPU. The time is that of client, server and everything between them; both do nothing
//! but system calls, so any real program pays a smaller share. Arguments select rows by a part of their name.

#![expect(clippy::unwrap_used, reason = "the tests' lab fails as tests do")]

#[path = "../../tests/common/mod.rs"]
mod common;
mod load;

use std::{
    error::Error,
    fs::{self, File},
    net::{SocketAddr, TcpListener},
    path::{Path, PathBuf},
    process,
    time::Duration,
};

use bench_report::{Report, Row, Series, median};
use bpf_loader::{Counting, Datapath};
use common::{
    LOCAL, NODE, Rig, VIP, add_service, backend, key,
    lab::{DatapathLab, sh},
};
use dataplane::{MapImage, diff};
use load::Load;
use nix::{
    sched::{CloneFlags, CpuSet, sched_getcpu, sched_setaffinity, setns},
    unistd::Pid,
};

type Result<T> = std::result::Result<T, Box<dyn Error>>;
type Target = ([u8; 4], u16);

/// The name of a path, the client's namespace, and its destination.
const PATHS: [(&str, &str, Target); 4] = [
    ("allocation to its own node", "a1", (VIP, 81)),
    ("allocation to another node", "a1", (VIP, 80)),
    ("outside client to a kernel port", "c", (NODE, 80)),
    ("no service, on loopback", "n1", ([127, 0, 0, 1], 8080)),
];
/// A tag for its cgroups, and what it counts. The last two are the same, which shows the error of the method.
const VARIANTS: [(&str, Counting); 4] =
    [("p", Counting::Packets), ("c", Counting::Connections), ("n", Counting::Nothing), ("m", Counting::Nothing)];
const ROUNDS: usize = 201;
/// Many short samples, because other load on the machine lasts for seconds.
const SAMPLE: Duration = Duration::from_millis(5);
const RATIO_MAX: f64 = 1.03;

fn main() -> Result<()> {
    let cgroups = Cgroups::new()?;
    let sites = VARIANTS.into_iter().map(|variant| Site::new(variant, &cgroups)).collect::<Result<Vec<_>>>()?;
    let mut cpu = CpuSet::new();
    cpu.set(sched_getcpu()?)?;
    // The servers' threads inherit it.
    sched_setaffinity(Pid::from_raw(0), &cpu)?;
    sites.iter().try_for_each(Site::serve)?;
    let mut report = Report::new("counters");
    let parts: Vec<String> = std::env::args().skip(1).filter(|argument| !argument.starts_with('-')).collect();
    for (path, from, to) in PATHS {
        for load in Load::ALL {
            let name = format!("{path}: {}", load.name());
            if parts.is_empty() || parts.iter().any(|part| name.contains(part)) {
                report.add(compare(name, |site| sites[site].measure(load, from, to.into()))?);
            }
        }
    }
    if sites[2].responses()? != 0 {
        return Err("the baseline has counted traffic".into());
    }
    Ok(report.finish()?)
}

/// The machine's speed varies by more than the variants differ, so each sample is compared with the one next to it.
fn compare(name: String, measure: impl Fn(usize) -> Result<f64>) -> Result<Row> {
    let mut samples: [Vec<f64>; VARIANTS.len()] = Default::default();
    for round in 0..ROUNDS {
        // The order changes each round, so that no variant always comes first.
        for site in (0..VARIANTS.len()).map(|offset| (round + offset) % VARIANTS.len()) {
            samples[site].push(measure(site)?);
        }
    }
    let [packets, connections, nothing, control] = samples;
    let baseline = Series::values("not counting", nothing.clone());
    let paired = |name, own: Vec<f64>| {
        let ratio = median(own.iter().zip(&nothing).map(|(own, baseline)| own / baseline));
        Series::values(name, own).with_statistic("paired median", ratio * baseline.value())
    };
    let row = Row::cost(name, "µs", paired("counting", packets)).target_ratio(RATIO_MAX);
    let row = row.reference(paired("inspect_traffic = false", connections));
    Ok(row.reference(paired("not counting, another lab", control)).baseline(baseline))
}

/// Cgroups of this run. The process leaves them before they are removed.
struct Cgroups {
    top: PathBuf,
    original: PathBuf,
}

impl Cgroups {
    fn new() -> Result<Self> {
        let root = Rig::new(None).config.cgroup_root.clone();
        let membership = fs::read_to_string("/proc/self/cgroup")?;
        let original = membership.lines().find_map(|line| line.strip_prefix("0::/")).ok_or("cgroup2 is not mounted")?;
        Ok(Self { top: root.join(format!("meshctl-bench-{}", process::id())), original: root.join(original) })
    }
}

impl Drop for Cgroups {
    fn drop(&mut self) {
        let _ = join(&self.original);
        for child in fs::read_dir(&self.top).into_iter().flatten().flatten() {
            let _ = fs::remove_dir(child.path());
        }
        let _ = fs::remove_dir(&self.top);
    }
}

/// A socket keeps the hooks of the cgroup in which it, or its listener, was created.
fn join(cgroup: &Path) -> Result<()> {
    Ok(fs::write(cgroup.join("cgroup.procs"), "0")?)
}

/// A lab whose nodes run one variant.
struct Site {
    nodes: Vec<(Datapath, Rig)>,
    /// A cgroup without hooks.
    outside: PathBuf,
    lab: DatapathLab,
}

impl Site {
    fn new((tag, counting): (&str, Counting), cgroups: &Cgroups) -> Result<Self> {
        let mut site = Self { nodes: Vec::new(), outside: cgroups.top.join("outside"), lab: DatapathLab::new() };
        fs::create_dir_all(&site.outside)?;
        for (name, peer) in [("n1", "n2"), ("n2", "n1")] {
            let mut rig = Rig::new(Some("eth0"));
            rig.config.cgroup_root = cgroups.top.join(format!("{tag}-{name}"));
            rig.config.counting = counting;
            fs::create_dir(&rig.config.cgroup_root)?;
            let datapath = site.attach(name, &site.lab.image(name, peer), &rig)?;
            site.nodes.push((datapath, rig));
        }
        site.nodes[0].0.allow_netns(bpf_loader::netns_cookie(&site.lab.ns("a1"))?, LOCAL.into())?;
        Ok(site)
    }

    fn attach(&self, node: &str, image: &MapImage, rig: &Rig) -> Result<Datapath> {
        let mut image = image.clone();
        if node == "n1" {
            image.backends.insert(3, backend(NODE, 8080, 0));
            add_service(&mut image, key(VIP, 80), 1, &[2]);
            add_service(&mut image, key(VIP, 81), 2, &[3]);
            add_service(&mut image, key(NODE, 80), 3, &[1]);
        }
        self.enter(node)?;
        // No agent resolves the router's address here.
        let router = self.lab.mac("r", "br0").map(|byte| format!("{byte:02x}")).join(":");
        sh(&format!("ip neigh replace 10.77.0.1 dev eth0 nud permanent lladdr {router}"));
        // As agents leave it: merged segments enter an allocation as they are.
        bpf_loader::set_tx_checksum_offload(&self.lab.ns(node), "v0", true)?;
        let mut datapath = Datapath::attach(&rig.config)?;
        image.endpoints.values().try_for_each(|endpoint| datapath.attach_veth(endpoint.ifindex))?;
        datapath.publish(&diff(&MapImage::default(), &image))?;
        Ok(datapath)
    }

    fn enter(&self, ns: &str) -> Result<()> {
        Ok(setns(File::open(self.lab.ns(ns))?, CloneFlags::CLONE_NEWNET)?)
    }

    /// Enters a namespace, and the cgroup of its node.
    fn become_process_in(&self, ns: &str) -> Result<()> {
        self.enter(ns)?;
        match ns {
            "n1" | "a1" => join(&self.nodes[0].1.config.cgroup_root),
            "n2" | "a2" => join(&self.nodes[1].1.config.cgroup_root),
            _ => join(&self.outside),
        }
    }

    fn serve(&self) -> Result<()> {
        for ns in ["c", "a1", "a2", "n1"] {
            self.become_process_in(ns)?;
            // With a connection per request, TIME-WAIT would use up the client's ports.
            fs::write("/proc/sys/net/ipv4/tcp_max_tw_buckets", "0")?;
            if ns != "c" {
                load::serve(TcpListener::bind("0.0.0.0:8080")?);
            }
        }
        Ok(())
    }

    /// CPU time per request, in microseconds.
    fn measure(&self, load: Load, from: &str, to: SocketAddr) -> Result<f64> {
        self.become_process_in(from)?;
        Ok(load.measure(to, SAMPLE)?.cpu_us.ok_or("the sample has no CPU time")?)
    }

    fn responses(&self) -> Result<u64> {
        Ok(self.nodes[0].0.traffic_table()?.entries()?.iter().flat_map(|entry| entry.counters.responses).sum())
    }
}
