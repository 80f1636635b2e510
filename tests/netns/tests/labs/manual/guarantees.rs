//! Guarantee 2 with a real agent: changes that reach running tasks take one instance at a time.

use super::{START_TIMEOUT, installed};
use anyhow::{Context, Result, ensure};
use netns::host::Host;
use netns::{Lab, artifacts, wait_for};
use serde_json::Value;

#[test]
#[ignore = "needs lab"]
fn a_wrong_check_or_a_bad_template_breaks_one_instance() -> Result<()> {
    let mut lab = Lab::new("limit")?;
    break_in_both_ways(&installed(&lab, "m", "dev")?)?;
    lab.passed();
    Ok(())
}

fn break_in_both_ways(host: &Host<'_>) -> Result<()> {
    let _dev = host.spawn("dev", "exec meshctl dev")?;
    wait_for("the node", START_TIMEOUT, || Ok(host.run("meshctl node status")?.contains("ready").then_some(())))?;
    let job = artifacts::repository_file("tests/netns/tests/labs/manual/limited.nomad.hcl");
    host.run(&format!("meshctl kv put conf good; meshctl job run '{job}'"))?;

    // A wrong check fails its deployment on one instance, which the old version then gets back without a restart.
    let gives_up = r#"s|/bin/true|/bin/false|; s|max_parallel.*|&\nhealthy_deadline = "4s"\nprogress_deadline = "6s"|"#;
    let outcome = host.run(&format!("sed '{gives_up}' '{job}' >/run/wrong.hcl; meshctl job run /run/wrong.hcl"));
    ensure!(outcome.is_err(), "the wrong check was deployed");
    let updated = count(host, |alloc| alloc["JobVersion"] == 1)?;
    ensure!(updated == 1, "{updated} instances have the wrong check");
    host.run(&format!("meshctl job run '{job}'"))?;

    // A good template reaches all instances, and a bad one only the first.
    host.run("meshctl kv put conf 'good, too'")?;
    wait_for("three signals", START_TIMEOUT, || Ok((with_events(host, "Signaling", 1)? == 3).then_some(())))?;
    ensure!(count(host, |_| true)? == 3 && with_events(host, "Terminated", 1)? == 0, "a task was restarted");
    host.run("meshctl kv put conf bad")?;
    wait_for("the others to wait for the broken instance", START_TIMEOUT, || {
        let status = host.run("meshctl job status limited")?;
        Ok((status.contains("a reload waits") && status.contains("is not healthy")).then_some(()))
    })?;
    let signaled = with_events(host, "Signaling", 2)?;
    ensure!(signaled <= 1 && with_events(host, "Terminated", 1)? == 1, "{signaled} instances got the bad template");
    Ok(())
}

/// How many allocations have had at least so many task events of this type.
fn with_events(host: &Host<'_>, kind: &str, times: usize) -> Result<usize> {
    count(host, |alloc| {
        let events = alloc["TaskStates"]["t"]["Events"].as_array().into_iter().flatten();
        events.filter(|event| event["Type"] == kind).count() >= times
    })
}

fn count(host: &Host<'_>, matches: impl Fn(&Value) -> bool) -> Result<usize> {
    let allocs: Value = serde_json::from_str(&host.run("meshctl operator api /v1/job/limited/allocations")?)?;
    Ok(allocs.as_array().context("not a list")?.iter().filter(|alloc| matches(alloc)).count())
}
