//! `cargo xtask bench ui`: how long each page of the web interface takes to appear in Chromium, in a cluster with
//! 10,000 running allocations and, as the baseline, in one with a single allocation.
//!
//! The time runs from the start of the navigation, with nothing cached, to the first frame that shows the page's data
//! and no placeholder. Servers run in this process. Nodes are only records, so pages show no traffic and no logs,
//! and a node's page is timed without its kernel routes, for which it would wait for an agent in vain.
//!
//! The parts are `one-job` (10,000 allocations of one job) and `many-jobs` (2,000 jobs of 5), on 500 nodes. Each job
//! has a service with a route.

#[path = "shared/cluster.rs"]
mod cluster;
#[path = "../../../control/process/server/tests/support/mod.rs"]
#[expect(dead_code, reason = "the tests use the rest")]
mod support;

use anyhow::{Context, Result, anyhow, ensure};
use bench_report::{Parts, Report, Row, Series, alternate};
use cluster::{Cluster, keep_nodes_ready, propose};
use cluster_state::Command;
use futures::{StreamExt, stream};
use model::{AllocUpdate, Epoch, Node, NodeId, NodeResources, NodeStatus};
use netns::browser::Browser;
use netns::{Lab, Machine, wait_for};
use serde_json::{Value, json};
use server::Server;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::runtime::Runtime;
use tonic::transport::Channel;

const TARGET_MS: f64 = 1000.0;
const ROUNDS: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Clone, Copy)]
struct Shape {
    nodes: u32,
    jobs: u32,
    count: u32,
}

const BASELINE: Shape = Shape { nodes: 1, jobs: 1, count: 1 };
const PARTS: [(&str, Shape); 2] = [
    ("one-job", Shape { nodes: 500, jobs: 1, count: 10_000 }),
    ("many-jobs", Shape { nodes: 500, jobs: 2000, count: 5 }),
];

/// The address of each page below `/ui/`, and an element that it has once it shows its data.
const PAGES: [(&str, &str); 24] = [
    ("", ".stat"),
    ("map", "h1"),
    ("routes", "tbody tr"),
    ("routes/http?name=job-0.test/", "tbody tr"),
    ("services", "tbody tr"),
    ("services/job-0@default", "tbody tr"),
    ("jobs", "tbody tr"),
    ("jobs/job-0@default", "[aria-label=Allocations] tbody tr"),
    ("jobs/job-0@default/deployments", "h1"),
    ("jobs/job-0@default/versions", ".version"),
    ("deployments/DEPLOYMENT", "[aria-label=Allocations] tbody tr"),
    ("allocations", "tbody tr"),
    ("allocations/ALLOCATION", "tbody tr"),
    ("evaluations", "tbody tr"),
    ("evaluations/EVALUATION", "tbody tr"),
    ("clients", "tbody tr"),
    ("clients/NODE", "[aria-label=Allocations] tbody tr"),
    ("topology", "dl"),
    ("volumes", ".empty-state"),
    ("variables", ".empty-state"),
    ("namespaces", "tbody tr"),
    ("intentions", ".empty-state"),
    ("tokens", ".empty-state"),
    ("search?q=job", "tbody tr"),
];

/// Sets `shownAt` after the first frame that has the element which the address's fragment selects. A task that is
/// queued in an animation frame runs once that frame is painted.
const STOPWATCH: &str = "
    const wanted = decodeURIComponent(location.hash.slice(1));
    const observer = new MutationObserver(() => {
      const isLoading = document.querySelector('main [aria-busy=true]') && !location.pathname.includes('/clients/');
      if (isLoading || !document.querySelector(`main ${wanted}`)) return;
      observer.disconnect();
      requestAnimationFrame(() => setTimeout(() => { window.shownAt = performance.now(); }));
    });
    if (wanted) observer.observe(document, { subtree: true, childList: true });";

fn main() -> Result<()> {
    let parts = Parts::from_args(&PARTS.map(|(name, _)| name))?;
    let mut lab = Lab::new("ui")?;
    let machine = lab.machine("m")?;
    let browser = Browser::open(&lab, &machine)?;
    browser.resize(1440, 900)?;
    browser.prepare_pages(STOPWATCH)?;
    let mut report = Report::new("ui");
    let baseline = Site::start(&machine, BASELINE)?;
    for (part, shape) in PARTS.into_iter().filter(|(name, _)| parts.has(name)) {
        let large = Site::start(&machine, shape)?;
        for (page, element) in PAGES {
            let times = alternate(ROUNDS, &[&large, &baseline], |site| time(&browser, &site.url(page), element))?;
            let [ours, small] = [("10,000 allocations", &times[0]), ("1 allocation", &times[1])]
                .map(|(name, times)| Series::values(name, times.iter().copied()));
            report.add(Row::cost(format!("{part}: /ui/{page}"), "ms", ours).baseline(small).target(TARGET_MS));
        }
        large.stop();
    }
    baseline.stop();
    drop(browser);
    lab.passed();
    Ok(report.finish()?)
}

fn time(browser: &Browser, url: &str, element: &str) -> Result<f64> {
    browser.visit("about:blank")?;
    browser.visit(&format!("{url}#{element}"))?;
    browser.wait_until("window.shownAt > 0").with_context(|| format!("{url} did not appear"))?;
    browser.evaluate("window.shownAt")?.as_f64().context("the page has no time")
}

/// The web interface of a cluster with one server, in the machine's network namespace.
struct Site {
    cluster: Cluster,
    /// For the placeholders in [`PAGES`].
    ids: [(&'static str, String); 4],
    runtime: Runtime,
}

impl Site {
    fn start(machine: &Machine, shape: Shape) -> Result<Self> {
        // The runtime's threads inherit the namespace of the thread that starts them.
        let started = machine.enter(move || -> Result<Self> {
            let runtime = Runtime::new()?;
            let cluster = runtime.block_on(Cluster::start(1, keep_nodes_ready));
            let channel = runtime.block_on(async { cluster.leader_channel() });
            let ids = fill(&runtime, cluster.leader(), &channel, shape)?;
            Ok(Self { cluster, ids, runtime })
        })?;
        started.join().ok().flatten().ok_or_else(|| anyhow!("failed to start the cluster"))?
    }

    fn url(&self, page: &str) -> String {
        let page = self.ids.iter().fold(page.to_owned(), |page, (name, id)| page.replace(name, id));
        format!("http://{}/ui/{page}", self.cluster.leader().http_address().unwrap())
    }

    fn stop(self) {
        self.runtime.block_on(self.cluster.shutdown());
    }
}

/// Registers nodes and jobs, reports every allocation as running, and waits until the deployments have ended.
fn fill(runtime: &Runtime, server: &Server, channel: &Channel, shape: Shape) -> Result<[(&'static str, String); 4]> {
    let get = |path: &str| runtime.block_on(support::get(server, path)).json();
    let nodes = (0..shape.nodes).map(|number| Command::RegisterNode(Box::new(node(number))));
    runtime.block_on(propose_all(channel, nodes));
    runtime.block_on(stream::iter(0..shape.jobs).for_each_concurrent(32, |number| async move {
        support::put(server, "/v1/jobs", &job(number, shape.count)).await.json();
    }));
    let total = shape.jobs * shape.count;
    let counts = || get("/v1/mesh/list/allocations?limit=0");
    wait_for("the placements", TIMEOUT, || Ok((counts()["Total"] == total).then_some(())))?;

    let allocs = get("/v1/allocations?task_states=false&resources=false");
    let mut by_node: BTreeMap<NodeId, Vec<AllocUpdate>> = BTreeMap::new();
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    for alloc in allocs.as_array().unwrap() {
        let update = support::running(text(&alloc["ID"]).parse().unwrap());
        by_node.entry(text(&alloc["NodeID"]).parse().unwrap()).or_default().push(update);
    }
    let report = |(node_id, updates)| Command::UpdateAllocs { node_id, epoch: Epoch(1), updates, evals: Vec::new() };
    runtime.block_on(propose_all(channel, by_node.into_iter().map(report)));
    ensure!(counts()["Statuses"]["running"] == total, "not all allocations run: {}", counts());
    wait_for("the deployments", TIMEOUT, || {
        Ok((get("/v1/mesh/list/jobs?limit=0")["Statuses"]["Healthy"] == shape.jobs).then_some(()))
    })?;
    let first = &allocs[0];
    Ok([
        ("ALLOCATION", text(&first["ID"])),
        ("NODE", text(&first["NodeID"])),
        ("EVALUATION", text(&first["EvalID"])),
        ("DEPLOYMENT", text(&get("/v1/job/job-0/deployment")["ID"])),
    ])
}

async fn propose_all(channel: &Channel, commands: impl Iterator<Item = Command>) {
    let send = |command| propose(channel.clone(), server::clock::now(), command);
    stream::iter(commands).for_each_concurrent(64, send).await;
}

fn node(number: u32) -> Node {
    let address = std::net::Ipv4Addr::from(0x0a64_0001 + number).into();
    let resources = NodeResources { cpu_mhz: 2500, memory_mb: 2500, disk_mb: 100_000 };
    let id = NodeId::from_random(u128::from(number) + 1);
    Node { address, resources, status: NodeStatus::Ready, ..support::node(id, &format!("n{number}"), 1) }
}

fn job(number: u32, count: u32) -> Value {
    let id = format!("job-{number}");
    let resources = json!({ "CPU": 100, "MemoryMB": 100 });
    let config = json!({ "command": "/bin/true" });
    let group = json!({
        "Name": "g",
        "Count": count,
        "Tasks": [{ "Name": "server", "Driver": "exec", "Config": config, "Resources": resources }],
        "Networks": [{ "DynamicPorts": [{ "Label": "http" }] }],
        "Services": [{ "Name": id, "PortLabel": "http", "Tags": [format!("urlprefix-{id}.test/")] }],
        "Update": { "MinHealthyTime": 0, "HealthCheck": "task_states" },
    });
    json!({ "Job": { "ID": id, "Type": "service", "TaskGroups": [group] } })
}
