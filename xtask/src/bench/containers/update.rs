//! The time without service when a single instance is updated to an image from a slow registry.

use super::{Bench, NGINX, REGISTRY, first_answer, series};
use anyhow::{Context, Result};
use bench_report::{ROUNDS, Row, alternate};
use netns::background::Background;
use std::fs::{self, File};
use std::io::Read;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use test_images::{Layer, programs};

const LAYER_BYTES: usize = 10_000_000;
/// The registry is on the node's loopback, whose other traffic is not slowed down.
const THROTTLE: &str = "tc qdisc add dev lo root handle 1: htb \
    && tc class add dev lo parent 1: classid 1:1 htb rate 16mbit quantum 65536 \
    && nft 'table ip slow { chain out { type filter hook output priority 0; tcp sport 5000 meta priority set \"1:1\"; }; }'";

impl Bench {
    /// With `max_parallel = 0`, a job follows Nomad's order: stop, pull, start.
    pub(super) fn update(&mut self) -> Result<()> {
        self.image(&["pull", NGINX])?;
        self.node.run(&["sh", "-c", THROTTLE])?;
        let samples = alternate(ROUNDS, &["max_parallel = 1", "max_parallel = 0"], |limit| self.update_one(limit))?;
        self.node.run(&["sh", "-c", "nft delete table ip slow && tc qdisc del dev lo root"])?;

        let [prepared, unprepared] = series(["meshctl", "pull after the stop"], samples);
        let row = Row::cost("time without service in an update that pulls 10 MB at 2 MB/s", "s", prepared);
        self.report.add(row.baseline(unprepared));
        Ok(())
    }

    fn update_one(&mut self, limit: &str) -> Result<f64> {
        self.next_port += 1;
        let port = self.next_port;
        let mut content = vec![0; LAYER_BYTES];
        File::open("/dev/urandom")?.read_exact(&mut content)?;
        let next = programs::nginx().layer(Layer::default().file("release", 0o644, content));
        self.storage.publish("nginx", &port.to_string(), &[&next]);

        // The static port keeps the new instance from starting beside the old one.
        let network = format!("network {{\nport \"http\" {{\nstatic = {port}\nto = 80\n}}\n}}");
        let group = format!("{network}\nupdate {{\nmin_healthy_time = \"1s\"\n{limit}\n}}");
        let job = self.job_file("updated", 1, &group, "ports = [\"http\"]")?;
        self.cluster.meshctl(&["job", "run", &job])?;
        fs::write(&job, fs::read_to_string(&job)?.replace(NGINX, &format!("{REGISTRY}/nginx:{port}")))?;

        let address = format!("{}:{port}", self.cluster.nodes[0].address);
        let client = Background::start(&self.node, move |stop| {
            let mut longest_gap = Duration::ZERO;
            while !stop.load(Ordering::Relaxed) {
                let asked = Instant::now();
                longest_gap = longest_gap.max(first_answer(&address).context("no answer")? - asked);
                std::thread::sleep(Duration::from_millis(5));
            }
            Ok(longest_gap)
        })?;
        self.cluster.meshctl(&["job", "run", &job])?;
        let longest_gap = client.finish()?;
        self.stop_job("updated")?;
        Ok(longest_gap.as_secs_f64())
    }
}
