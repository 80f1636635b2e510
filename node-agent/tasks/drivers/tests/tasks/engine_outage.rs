//! Tests a container engine that fails while it has containers or is about to create them. Other tasks
//! must continue, users must get useful messages, and nothing half-created may remain when the engine
//! returns.

use crate::common::{Bench, runs};
use crate::engines::OwnDocker;
use drivers::{Driver, Exec, ProcessOutcome, TaskHandle};
use std::time::Duration;
use wait::{Limit, wait_for_async};

/// Exits on request.
const TICKS: &str = "trap 'echo bye > /local/bye; exit 3' TERM; echo ready; while :; do echo tick; sleep 0.05; done";

async fn running(bench: &Bench, driver: &dyn Driver, script: &str) -> TaskHandle {
    let task = bench.start(&bench.script(driver, script)).await;
    bench.saw("ready").await;
    task
}

#[tokio::test]
#[ignore = "needs root, busybox, docker"]
async fn container_survives_an_engine_restart_and_is_reattached() {
    let engine = OwnDocker::start("spares", &["--live-restore"]);
    let driver = engine.driver();
    let bench = Bench::new();
    let other = Bench::new();
    let task = running(&bench, &driver, TICKS).await;
    engine.take_away();
    assert_eq!(other.output(&Exec, "echo I go on").await, "I go on\n");
    let refusal = other.launcher().start(&other.script(&driver, "true")).await.expect_err("has no engine").to_string();
    assert!(refusal.contains("failed to connect to the container engine"), "{refusal}");
    assert!(!other.dirs().control.exists(), "something is left of what did not start");
    engine.bring_back();
    let logged = bench.log("stdout", 0).len();
    wait_for_async("more output", Limit::secs(20).every_ms(20), async || bench.log("stdout", 0).len() >= logged + 50)
        .await;
    let status = task.kill("SIGTERM", Duration::from_secs(20)).await.expect("kills");
    assert_eq!((&status.outcome, &status.suspicion), (&ProcessOutcome::Exited(3), &None));
    assert_eq!(engine.containers(), "");
}

#[tokio::test]
#[ignore = "needs root, busybox, docker"]
async fn container_stopped_by_an_engine_restart_reports_why() {
    let engine = OwnDocker::start("ends", &[]);
    let driver = engine.driver();
    let bench = Bench::new();
    let task = running(&bench, &driver, TICKS).await;
    engine.take_away();
    engine.bring_back();
    let status = task.wait().await.expect("waits");
    assert_eq!(status.outcome, ProcessOutcome::Exited(3));
    assert!(status.to_string().contains("live-restore"), "{status}");
    assert_eq!(engine.containers(), "");
}

#[tokio::test]
#[ignore = "needs root, busybox, docker"]
async fn container_is_killed_without_its_engine() {
    let engine = OwnDocker::start("absent", &["--live-restore"]);
    let driver = engine.driver();
    let mild = Bench::new();
    let deaf = Bench::new();
    let sleep = format!("86404.{}", deaf.digits());
    let first = running(&mild, &driver, TICKS).await;
    let second = running(&deaf, &driver, &format!("trap '' TERM; echo ready; sleep {sleep}; sleep {sleep}")).await;
    engine.take_away();
    let status = first.kill("SIGTERM", Duration::from_secs(20)).await;
    assert!(mild.dirs().local.join("bye").exists(), "it had no time to end by itself: {status:?}");
    let status = second.kill("SIGTERM", Duration::from_millis(100)).await.expect("kills");
    assert!(matches!(status.outcome, ProcessOutcome::Lost(_)) && !runs(&sleep), "{status}");
    engine.bring_back();
    for bench in [&mild, &deaf] {
        driver.collect_garbage(&bench.node.id.short(), &|_| false).await;
    }
    assert_eq!(engine.containers(), "");
}

#[tokio::test]
#[ignore = "needs root, busybox, docker"]
async fn an_engine_that_dies_while_containers_start_leaves_none_half_made() {
    let engine = OwnDocker::start("dies", &["--live-restore"]);
    let driver = engine.driver();
    for after in [50, 150, 250, 400] {
        let benches: Vec<Bench> = (0..4).map(|_| Bench::new()).collect();
        let starts = benches.iter().map(|bench| {
            let launcher = bench.launcher();
            let spec = bench.script(&driver, TICKS);
            tokio::spawn(async move { launcher.start(&spec).await })
        });
        let starts: Vec<_> = starts.collect();
        tokio::time::sleep(Duration::from_millis(after)).await;
        engine.take_away();
        engine.bring_back();
        for start in starts {
            match start.await.expect("joins") {
                Ok(task) => {
                    let status = task.kill("SIGTERM", Duration::from_secs(20)).await.expect("kills");
                    assert_eq!(status.outcome, ProcessOutcome::Exited(3), "{status}");
                }
                Err(refusal) => assert!(refusal.to_string().contains("container engine"), "{refusal}"),
            }
        }
        assert_eq!(engine.containers(), "", "after {after} ms");
    }
}
