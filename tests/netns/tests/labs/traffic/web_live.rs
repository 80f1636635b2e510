//! The live views in a browser, in a cluster of their own: a tap of flows loads kernel programs, and memory is measured
//! under load.

use super::session::{Session, edge};
use super::shop::App;
use anyhow::{Context, Result, ensure};
use netns::traffic::http_load::Load;
use netns::{Cluster, Process, app};
use std::net::SocketAddr;
use std::time::Duration;

const APPS: [App<'static>; 3] = [
    App::named("payments"),
    App { calls: &["payments"], ..App::named("orders") },
    App { calls: &["orders", "payments"], tags: &["urlprefix-/"], ..App::named("storefront") },
];

/// Writes 1.3 MB in a second, which is more than the page reads.
const FLOOD: &str = r#"job "flood" {
  group "flood" {
    task "app" {
      driver = "exec"
      config {
        command = "/bin/sh"
        args    = ["-c", "while :; do seq 200000; sleep 1; done"]
      }
    }
  }
}"#;

/// More than any disk has.
const DISK_PRESSURE: &str = "client {\n  pressure { min_free_disk_mb = 1000000000 }\n}\n";

/// Long enough for the events to fill every socket buffer between a node and the browser.
const STALL: Duration = Duration::from_secs(60);
/// Each request causes three flows, too, so there are more events than the highest rate of a tap.
const STALL_RATE: u32 = 330;
/// About 14 MB of events pass in a stall.
const GROWTH_MAX_MB: u64 = 8;

/// Blocks the page's only thread for so many milliseconds, without using the CPU: it waits for blocking queries.
const BLOCK: &str = r#"(ms) => {
  for (let index = 0, end = Date.now() + ms; Date.now() < end;) {
    const request = new XMLHttpRequest();
    request.open("GET", `/v1/jobs?index=${index}&wait=2s`, false);
    request.setRequestHeader("X-Nomad-Token", sessionStorage.getItem("meshctl-token"));
    request.send();
    index = request.getResponseHeader("X-Nomad-Index");
  }
}"#;

#[test]
#[ignore = "slow: stalls a browser for a minute; needs lab, chromium"]
fn live_views_follow_a_cluster_in_bounded_memory() -> Result<()> {
    let mut cluster = app::start_cluster("live", 2)?;
    APPS.iter().try_for_each(|app| app.submit(&cluster))?;
    APPS.iter().try_for_each(|app| app.wait_until_routed(&cluster))?;
    let ingress = SocketAddr::new(cluster.nodes[0].address.parse()?, 9999);
    let session = Session::open(&cluster)?;

    let load = Load::patient(2, &cluster.client, ingress, 10)?;
    follow_the_flows_of_one_caller(&session)?;
    drop(load);
    stall_the_page(&cluster, &session, ingress)?;
    read_a_flood(&cluster, &session)?;
    show_a_full_disk(&mut cluster, &session)?;
    session.browser.has_no_errors()?;
    drop(session);
    cluster.lab.passed();
    Ok(())
}

fn follow_the_flows_of_one_caller(session: &Session) -> Result<()> {
    session.visit("map")?;
    session.select(&edge("service:orders", "service:payments"))?;
    session.find(".live tbody tr", "new flow")?;
    // The other caller of `payments` is in the same stream.
    session.find(".live-counts", "of other or unnamed callers hidden")?;
    let ends = session.texts(".live tbody a")?;
    ensure!(ends.chunks(2).all(|ends| ends == ["orders", "payments"]), "the flows are between {ends:?}");
    session.browser.enter("input[name=caller]", "")?;
    session.find(".live tbody tr", "storefront").map(drop)
}

fn stall_the_page(cluster: &Cluster, session: &Session, ingress: SocketAddr) -> Result<()> {
    let load = Load::patient(8, &cluster.client, ingress, STALL_RATE)?;
    // With a caller, the page asks for the highest rate.
    session.visit("live?caller=orders")?;
    session.find(".live-counts", "the last 500 of")?;
    let server = cluster.servers[0].process.as_ref().context("the server has stopped")?;
    let agent = cluster.nodes[0].agent.as_ref().context("the agent has stopped")?;
    let before = [memory_mb(server)?, memory_mb(agent)?];
    session.browser.evaluate(&format!("void setTimeout({BLOCK}, 500, {})", STALL.as_millis()))?;
    std::thread::sleep(STALL);
    let after = [memory_mb(server)?, memory_mb(agent)?];
    println!("memory of server and agent: {before:?} MB before the stall, {after:?} MB at its end");
    let is_bounded = before.iter().zip(after).all(|(before, after)| after < before + GROWTH_MAX_MB);
    ensure!(is_bounded, "server and agent have grown from {before:?} MB to {after:?} MB");

    // The page catches up, and says what it has missed.
    session.find(".live-counts", "left out")?;
    session.browser.wait_until("Date.now() - Date.parse(document.querySelector('.live time').dateTime) < 5000")?;
    ensure!(session.texts(".pager span")? == ["1–50 of 500"], "the page keeps more than 500 events");
    drop(load);
    Ok(())
}

fn read_a_flood(cluster: &Cluster, session: &Session) -> Result<()> {
    app::submit_text(cluster, "flood", FLOOD)?;
    session.visit("jobs/flood@default/logs")?;
    session.browser.enter("input[aria-label='Search the output']", "left out")?;
    session.find(".log .line", "flood[0] app stdout | [output left out here")?;
    session.browser.enter("input[aria-label='Search the output']", "stdout")?;
    // By now the task has written a million lines.
    std::thread::sleep(Duration::from_secs(5));
    let kept = session.find(".toolbar [role=status]", "matching lines")?;
    let kept: u32 = kept.split(' ').next().unwrap_or_default().parse()?;
    ensure!((10_000..30_000).contains(&kept), "the page keeps {kept} lines");
    session.visit("")?;
    cluster.meshctl(&["job", "stop", "-detach", "flood"]).map(drop)
}

fn show_a_full_disk(cluster: &mut Cluster, session: &Session) -> Result<()> {
    let settings = cluster.lab.dir().join("pressure.hcl");
    std::fs::write(&settings, DISK_PRESSURE)?;
    cluster.agent_flags.extend(["--config".to_owned(), settings.display().to_string()]);
    cluster.nodes[1].agent.take().context("the agent has stopped")?.stop()?;
    cluster.start_agent(1, None)?;
    let row = session.find("table[aria-label='Nodes that need attention'] tbody tr", "low on disk space")?;
    ensure!(row.starts_with(&cluster.nodes[1].name), "the overview blames {row:?}");
    session.find(".stat.warn", "1 node").map(drop)
}

/// The memory of a process that is not backed by files.
fn memory_mb(process: &Process) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", process.pid()))?;
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).context("no RssAnon")?;
    Ok(line.trim().trim_end_matches(" kB").parse::<u64>()? / 1024)
}
