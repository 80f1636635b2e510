//! Measures `compose up` beside Docker Compose: the same file and images, on one node, from new volumes to the first answer.

use super::containers::series;
use crate::setup;
use anyhow::{Context, Result};
use bench_report::{ROUNDS, Report, Row, alternate};
use netns::compose::{Shop, docker_compose};
use netns::docker::Engine;
use netns::{Cluster, ClusterOptions, Lab, wait_for};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Copy)]
enum Tool {
    Meshctl,
    Docker,
}

pub fn run() -> Result<()> {
    setup::lab_with(&["docker", "docker-compose", "postgresql", "redis"])?;
    super::with_optimised_binary()?;
    Lab::reap_dead()?;
    let mut cluster = Cluster::create("bcompose", ClusterOptions { servers: 1, nodes: 1 })?;
    cluster.stop_captures();
    let shop = Shop::prepare(&mut cluster)?;
    // Both publish the same ports, so Docker has a machine of its own.
    let engine = Engine::start_on(&cluster.client)?;
    for image in ["shop-postgres:1", "shop-redis:1", "shop-app:1"] {
        engine.docker(&["load", "--input", &shop.directory.join(image).display().to_string()])?;
    }

    let compose = |tool: Tool, arguments: &str| match tool {
        Tool::Meshctl => shop.run(&cluster, &format!("compose -yes {arguments}")),
        Tool::Docker => {
            let mut command = std::process::Command::new(docker_compose());
            command.env("DOCKER_HOST", format!("unix://{}", engine.socket().display()));
            netns::run(command.args(arguments.split(' ')).current_dir(&shop.directory))
        }
    };
    let measure = |tool: &Tool| {
        let machine = match tool {
            Tool::Meshctl => &cluster.nodes[0].machine,
            Tool::Docker => &cluster.client,
        };
        let request = ["curl", "-sSf", "--noproxy", "*", "-m", "0.2", "http://127.0.0.1:8080/version"];
        let began = Instant::now();
        let answered = std::thread::scope(|scope| {
            let up = scope.spawn(|| compose(*tool, "up -d"));
            let answered = wait_for("an answer", TIMEOUT, || machine.run(&request).map(|_| Some(began.elapsed())));
            up.join().ok().context("`up` panicked")?.and(answered)
        })?;
        compose(*tool, "down -v")?;
        anyhow::Ok(answered.as_secs_f64())
    };
    // The node fetches and unpacks the images.
    measure(&Tool::Meshctl)?;
    let samples = alternate(ROUNDS, &[Tool::Meshctl, Tool::Docker], measure)?;
    let [ours, docker] = series(["meshctl", "docker compose"], samples);

    let mut report = Report::new("compose");
    let row = Row::cost("`up` from cached images, to the first answer", "s", ours);
    report.add(row.baseline(docker).target_ratio(1.0));
    cluster.lab.passed();
    engine.stop()?;
    Ok(report.finish()?)
}
