//! Compares the two hooks that an uplink has if its driver refuses native XDP: generic XDP, which turns GRO off, and TC
//! ingress, which keeps it (`ebpf/programs/src/bench/tc_ingress.rs`).
//!
//! Both run in turns on both nodes of the tests' lab. Arguments select MTUs. The figures include client, router and
//! server, which are the same for both hooks. The links between machines have no transmit offloads, so what TC forwards
//! merged is segmented again in software.

#![expect(clippy::unwrap_used, reason = "the tests' lab fails as tests do")]

#[path = "../../tests/common/mod.rs"]
mod common;
mod hooks;
mod load;

use std::{
    error::Error,
    fs::{self, File},
    net::TcpListener,
    time::Duration,
};

use bench_report::{Report, Row, Sample, Series};
use bpf_loader::Datapath;
use common::{
    NODE, Rig, add_service, key,
    lab::{Lab, dropped, sh},
};
use dataplane::{MapImage, diff};
use hooks::{Hook, Hooks};
use load::Load;
use nix::sched::{CloneFlags, setns};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// Ethernet's, and the default on EC2.
const MTUS: [u16; 2] = [1_500, 9_001];
const HOOKS: [Hook; 2] = [Hook::GenericXdp, Hook::TcIngress];
/// Ports of the first node. The last one is no service's: the HTTP ingress is reached like that.
const TARGETS: [(&str, u16); 3] = [("local backend", 81), ("remote backend", 80), ("node's own port", 8080)];
const ROUNDS: usize = 11;
/// Many short samples, because other load on the machine lasts for seconds.
const SAMPLE: Duration = Duration::from_millis(200);

fn main() -> Result<()> {
    let request = std::env::args().skip(1).filter(|argument| !argument.starts_with('-'));
    let mtu = |text: String| text.parse().map_err(|_| format!("invalid MTU `{text}`: expected a number such as 1500"));
    let request = request.map(mtu).collect::<std::result::Result<Vec<u16>, _>>()?;
    let mut report = Report::new("uplink");
    for &mtu in if request.is_empty() { &MTUS[..] } else { &request } {
        for Case { target: (target, _), load, samples: [xdp, tc] } in Bench::new(mtu)?.run()? {
            let name = format!("MTU {mtu}, {target}: {}", load.name());
            report.add(Row::rate(name, "1/s", Series::new("generic XDP", &xdp)).reference(Series::new("TC", &tc)));
        }
    }
    Ok(report.finish()?)
}

struct Node {
    name: &'static str,
    hooks: Hooks,
    datapath: Datapath,
    _rig: Rig,
}

struct Bench {
    nodes: Vec<Node>,
    lab: Lab,
}

/// The samples of one load on one target, by hook.
struct Case {
    target: (&'static str, u16),
    load: Load,
    samples: [Vec<Sample>; HOOKS.len()],
}

impl Bench {
    fn new(mtu: u16) -> Result<Self> {
        let mut bench = Self { nodes: Vec::new(), lab: Lab::new(&format!("b{mtu}")) };
        bench.lab.set_mtu(mtu);
        bench.add_node("n1", "n2", mtu)?;
        bench.add_node("n2", "n1", mtu)?;
        for ns in ["a1", "a2", "n1"] {
            bench.enter(ns)?;
            load::serve(TcpListener::bind("0.0.0.0:8080")?);
        }
        bench.enter("c")?;
        // With a connection per request, TIME-WAIT would use up the client's ports.
        fs::write("/proc/sys/net/ipv4/tcp_max_tw_buckets", "0")?;
        Ok(bench)
    }

    fn add_node(&mut self, name: &'static str, peer: &str, mtu: u16) -> Result<()> {
        let mut image = self.lab.image(name, peer);
        image.uplink.mtu = mtu;
        if name == "n1" {
            add_service(&mut image, key(NODE, 80), 1, &[2]);
            add_service(&mut image, key(NODE, 81), 2, &[1]);
        }
        // Like a card, the uplink merges segments unless an XDP program forbids it.
        bpf_loader::set_gro(&self.lab.ns(name), "eth0", true)?;
        // As agents leave it: merged segments enter an allocation as they are.
        bpf_loader::set_tx_checksum_offload(&self.lab.ns(name), "v0", true)?;
        self.enter(name)?;
        // No agent resolves the router's address here.
        let router = self.lab.mac("r", "br0").map(|byte| format!("{byte:02x}")).join(":");
        sh(&format!("ip neigh replace 10.77.0.1 dev eth0 nud permanent lladdr {router}"));
        let rig = Rig::new(None);
        let mut datapath = rig.attach();
        image.endpoints.values().try_for_each(|endpoint| datapath.attach_veth(endpoint.ifindex))?;
        datapath.publish(&diff(&MapImage::default(), &image))?;
        self.nodes.push(Node { name, hooks: Hooks::load(&rig.config)?, datapath, _rig: rig });
        Ok(())
    }

    fn enter(&self, ns: &str) -> Result<()> {
        Ok(setns(File::open(self.lab.ns(ns))?, CloneFlags::CLONE_NEWNET)?)
    }

    fn switch_to(&mut self, hook: Hook) -> Result<()> {
        for node in 0..self.nodes.len() {
            self.enter(self.nodes[node].name)?;
            self.nodes[node].hooks.switch_to(hook)?;
        }
        self.enter("c")
    }

    fn run(mut self) -> Result<Vec<Case>> {
        let cases = TARGETS.map(|target| Load::ALL.map(|load| Case { target, load, samples: Default::default() }));
        let mut cases: Vec<Case> = cases.into_iter().flatten().collect();
        for round in 0..ROUNDS {
            for case in &mut cases {
                for turn in 0..HOOKS.len() {
                    // The order changes each round, so that no hook always comes first.
                    let hook = (turn + round) % HOOKS.len();
                    self.switch_to(HOOKS[hook])?;
                    let sample = case.load.measure((NODE, case.target.1).into(), SAMPLE);
                    case.samples[hook].push(sample.map_err(|error| self.failure(case, &error))?);
                }
            }
        }
        Ok(cases)
    }

    fn failure(&self, case: &Case, error: &dyn Error) -> String {
        let drops: Vec<_> = self.nodes.iter().map(|node| dropped(&node.datapath)).collect();
        format!("{} ({}) failed: {error}; the nodes dropped {drops:?}", case.load.name(), case.target.0)
    }
}
