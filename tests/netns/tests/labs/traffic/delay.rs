//! Measures the time from a request until the web interface shows it, beside the time until the API has it.

use super::session::{Session, edge};
use super::shop::{App, TIMEOUT};
use anyhow::Result;
use netns::{Cluster, app, wait_for};
use std::time::{Duration, Instant};

const SAMPLES: u32 = 8;

/// The period after which the phases of the nodes' reports and the servers' steps repeat.
const STEP: Duration = Duration::from_secs(10);

const PLACES: [&str; 4] = ["API (baseline)", "figures", "map", "chart"];

/// Each sample is the first request to a service of its own, whose page is open, at another phase of the step.
#[test]
#[ignore = "slow: a measurement of three minutes; needs lab, chromium"]
fn request_to_visible() -> Result<()> {
    let mut cluster = app::start_cluster("delay", 1)?;
    let names: Vec<String> = (0..SAMPLES).map(|number| format!("probe{number}")).collect();
    for name in &names {
        App { tags: &[&format!("urlprefix-/{name}")], ..App::named(name) }.submit(&cluster)?;
    }
    let session = Session::open(&cluster)?;
    let began = Instant::now();
    println!("seconds until visible in: {}", PLACES.join(", "));
    for (number, name) in (0..).zip(&names) {
        App::named(name).wait_until_routed(&cluster)?;
        session.visit(&format!("services/{name}@default"))?;
        session.find(".stats", "idle")?;
        let mut due = began + STEP * number / SAMPLES;
        while due < Instant::now() {
            due += STEP;
        }
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
        println!("{:.1?}", sample(&cluster, &session, name)?.map(|delay| delay.as_secs_f64()));
    }
    drop(session);
    cluster.lab.passed();
    Ok(())
}

fn sample(cluster: &Cluster, session: &Session, name: &str) -> Result<[Duration; 4]> {
    let shows = |selector: &str, part: &str| anyhow::Ok(session.texts(selector)?.concat().contains(part));
    let summary = format!("/v1/mesh/traffic/summary?service={name}");
    let sent = Instant::now();
    cluster.client.sh(&format!("curl -sf --max-time 5 http://{}:9999/{name}", cluster.nodes[0].address))?;
    let mut delays = [None; 4];
    wait_for("the request to be visible", TIMEOUT, || {
        let summary: serde_json::Value = serde_json::from_str(&cluster.meshctl(&["operator", "api", &summary])?)?;
        let visible = [
            summary["Traffic"]["Requests"] == 1,
            shows(".stats", "req/s")?,
            shows(&edge("ingress", &format!("service:{name}")), "req/s")?,
            shows("figure", "Latency")?,
        ];
        for (delay, is_visible) in delays.iter_mut().zip(visible) {
            *delay = delay.or(is_visible.then(|| sent.elapsed()));
        }
        Ok(delays.iter().all(Option::is_some).then(|| delays.map(Option::unwrap_or_default)))
    })
}
