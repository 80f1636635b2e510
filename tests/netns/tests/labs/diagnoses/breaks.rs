//! Everyday breaks, of the kinds that users of Nomad, Consul and Kubernetes ask about in public. For each, the first
//! cause in the command line and in the web interface has to be the true one.

use super::{broken_jobs, broken_traffic, daemons, finish, write};
use anyhow::{Context, Result, ensure};
use netns::browser::Browser;
use netns::scenarios::Scenarios;
use netns::{app, mesh, wait_for};
use serde_json::json;

/// The second node has a small disk for its allocations, and the third one the only volume `data`.
#[test]
#[ignore = "slow: waits for a node to count as down, and for steps of ten seconds; needs lab, chromium, nft"]
fn the_first_cause_of_each_break_is_the_true_one() -> Result<()> {
    let mut cluster = app::start_without_agents("breaks", 3)?;
    let disk = cluster.lab.dir().join("small-disk");
    let data = cluster.lab.dir().join("data");
    cluster.lab.small_disk(&disk, 64)?;
    std::fs::create_dir(&data)?;
    let own_settings = [
        String::new(),
        format!("alloc_dir = {disk:?}\nreserved {{ disk = 0 }}\npressure {{ min_free_disk_mb = 16 }}"),
        format!("host_volume \"data\" {{ path = {data:?} }}"),
    ];
    let common_flags = cluster.agent_flags.clone();
    for (node, settings) in own_settings.iter().enumerate() {
        let file = write(&cluster, &format!("node-{node}.hcl"), &format!("client {{\n{settings}\n}}\n"))?;
        cluster.agent_flags = [&common_flags[..], &["--config".to_owned(), file]].concat();
        let token = cluster.token("agent")?;
        cluster.start_agent(node, Some(&token))?;
    }
    cluster.agent_flags = common_flags;
    wait_for("three nodes", mesh::TIMEOUT, || {
        Ok((cluster.meshctl(&["node", "status"])?.matches("ready").count() == 3).then_some(()))
    })?;

    let browser = Browser::open(&cluster.lab, &cluster.servers[0].machine)?;
    browser.visit(cluster.meshctl(&["ui", "-authenticate"])?.trim())?;
    browser.see("Healthy jobs")?;
    let scenarios = Scenarios::from_env();
    broken_traffic::check(&cluster, &browser, &scenarios)?;
    broken_jobs::check(&mut cluster, &browser, &scenarios)?;
    scenarios.run("crashed daemon", || daemons::a_crash_is_an_event_of_its_node(&mut cluster));
    drop(browser);
    finish(cluster, scenarios)
}

/// Waits until the text that `read` returns has all of these parts.
pub fn expect_parts(what: &str, parts: &[&str], read: impl Fn() -> Result<String>) -> Result<String> {
    wait_for(&format!("{parts:?} in {what}"), mesh::TIMEOUT, || {
        let text = read()?;
        ensure!(parts.iter().all(|part| text.contains(part)), "it says:\n{text}");
        Ok(Some(text))
    })
}

/// Waits until the first element that a selector finds on a page has these parts. `page` is the address after `/ui/`.
pub fn expect_on_page(browser: &Browser, page: &str, selector: &str, parts: &[&str]) -> Result<()> {
    browser.visit(&format!("http://127.0.0.1:4646/ui/{page}"))?;
    // The page shows quoted words as code.
    let parts: Vec<String> = parts.iter().map(|part| part.replace('`', "")).collect();
    let read = || {
        let text = browser.evaluate(&format!("document.querySelector({})?.innerText", json!(selector)))?;
        Ok(text.as_str().context("there is no such element")?.to_owned())
    };
    expect_parts(&format!("{selector} of {page}"), &Vec::from_iter(parts.iter().map(String::as_str)), read).map(drop)
}
