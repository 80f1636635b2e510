//! Gives Docker Compose and meshctl the same generated steps, and compares what users see after each. `SEED` is the first
//! seed, and `SEEDS` their number.

use super::project::{Finished, Project, finish, get};
use anyhow::{Context, Result, ensure};
use netns::cluster::START_TIMEOUT;
use netns::compose::docker_compose;
use netns::docker::Engine;
use netns::mesh::api;
use netns::wait_for;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use std::collections::BTreeMap;
use std::time::Duration;

const STEPS: usize = 14;
/// Without `SEED`.
const SHORT_STEPS: usize = 6;
const SERVICES: [&str; 3] = ["db", "web", "worker"];
const TAGS: [&str; 3] = ["latest", "1", "2"];
const WORKERS_MAX: u32 = 3;
const MANUAL: &str = include_str!("../../../../../docs/reference/compose.md");

/// Where the two are meant to differ, as the manual's list begins each item. The steps work around exactly these.
const ROLLBACK: &str = "**A failed update is rolled back**";
const AGENT_RESTART: &str = "**Containers outlive the agent.**";
const LATE_DOWNLOAD: &str = "**`pull` chooses images, and `up` downloads them.**";
const FORGOTTEN_TAGS: &str = "**A project without services and volumes forgets its images.**";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Tool {
    Meshctl,
    Docker,
}

#[derive(Clone, Debug)]
struct Service {
    tag: &'static str,
    build: u32,
    restart: &'static str,
    replicas: u32,
}

/// By what was asked: what each instance runs, what the ports answer, and what the volume holds.
type Seen = BTreeMap<String, Vec<String>>;

struct Comparison<'a> {
    project: &'a mut Project,
    engine: &'a Engine,
    rng: Xoshiro256PlusPlus,
    services: BTreeMap<&'static str, Service>,
    /// Makes each edit and each image unique.
    serial: u32,
    /// Of the last step.
    seen: Seen,
}

#[test]
#[ignore = "needs lab, docker, docker-compose, registry"]
fn the_same_steps_give_the_same_project() -> Result<()> {
    for difference in [ROLLBACK, AGENT_RESTART, LATE_DOWNLOAD, FORGOTTEN_TAGS] {
        ensure!(MANUAL.contains(difference), "the manual lacks {difference}");
    }
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let first = number("SEED").unwrap_or(0);
    let steps = if number("SEED").is_some() { STEPS } else { SHORT_STEPS };
    let mut project = Project::start("versus", 1)?;
    let engine = Engine::start_on(&project.cluster.client)?;
    for seed in first..first + number("SEEDS").unwrap_or(1) {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut service = |name| {
            let restart = ["no", "unless-stopped"][rng.random_range(0..2)];
            (name, Service { tag: TAGS[rng.random_range(0..2)], build: 0, restart, replicas: 1 })
        };
        let services = SERVICES.map(&mut service).into();
        let mut comparison =
            Comparison { project: &mut project, engine: &engine, rng, services, serial: 0, seen: Seen::new() };
        comparison.run(steps).with_context(|| format!("SEED={seed}"))?;
        println!("seed {seed} agrees");
    }
    project.cluster.lab.passed();
    engine.stop()
}

impl Comparison<'_> {
    fn run(&mut self, steps: usize) -> Result<()> {
        for tag in TAGS {
            self.push(tag);
        }
        self.write()?;
        self.both("up -d")?;
        ensure!(self.seen.values().all(|answers| !answers.is_empty()), "the project does not run: {:?}", self.seen);
        for _ in 0..steps {
            self.step()?;
        }
        if !self.project.has_registry() {
            self.project.start_registry()?;
        }
        self.both("up -d")?;
        self.remove_all()
    }

    fn step(&mut self) -> Result<()> {
        let name = *SERVICES.choose(&mut self.rng).context("no service")?;
        let tag = *TAGS.choose(&mut self.rng).context("no tag")?;
        let is_running = !self.seen[name].is_empty();
        let has_registry = self.project.has_registry();
        self.serial += 1;
        let serial = self.serial;
        match self.rng.random_range(0..16) {
            0 | 1 => self.edit(name, |service| service.build = serial),
            2 => self.edit(name, |service| service.tag = tag),
            3 => self.edit("worker", |service| service.replicas = 1 + serial % WORKERS_MAX),
            4 => self.break_file(name),
            5 | 6 => {
                self.push(self.services[name].tag);
                self.both("up -d")
            }
            // See LATE_DOWNLOAD.
            7 => self.both("pull").and_then(|()| self.both("up -d")),
            8 if has_registry => self.project.stop_registry(),
            8 => self.project.start_registry(),
            9 | 10 if is_running => self.kill(name),
            11 => self.restart_daemons(),
            12 if serial.is_multiple_of(2) && has_registry => self.remove_all().and_then(|()| self.both("up -d")),
            12 => self.both("down"),
            13 if is_running => {
                self.both(&format!("stop {name}"))?;
                let next = ["start", "restart", "up -d"][serial as usize % 3];
                self.both(&format!("{next} {name}"))
            }
            14 if is_running => self.both(&format!("restart {name}")),
            15 if !self.seen["db"].is_empty() => {
                self.both(&format!("exec -T db sh -c 'echo row{serial} >> /www/data/log'"))
            }
            _ => self.both(&format!("up -d --no-deps --force-recreate {name}")),
        }
    }

    fn push(&mut self, tag: &str) {
        self.serial += 1;
        self.project.push(tag, &format!("image{}", self.serial));
    }

    fn edit(&mut self, name: &str, change: impl FnOnce(&mut Service)) -> Result<()> {
        change(self.services.get_mut(name).context("no service")?);
        self.write()?;
        self.both("up -d")
    }

    fn write(&self) -> Result<()> {
        self.project.write(&self.text())
    }

    fn text(&self) -> String {
        let mut text = "volumes: { data: {} }\nservices:\n".to_owned();
        for (name, Service { tag, build, restart, replicas }) in &self.services {
            let own = match *name {
                "db" => "ports: ['8081:80'], volumes: ['data:/www/data']",
                "web" => "ports: ['8080:80']",
                _ => "expose: [80]",
            };
            let script = "mkdir -p /www/data; echo $$(cat /www/image) $$BUILD | tee /www/index.html >> /www/data/log; \
                          httpd -f -h /www; exit 1";
            text += &format!(
                "  {name}: {{ image: 'REGISTRY/app:{tag}', init: true, restart: '{restart}', environment: [BUILD={build}], \
                 deploy: {{ replicas: {replicas} }}, command: [sh, -c, '{script}'], {own} }}\n"
            );
        }
        text
    }

    /// A version that crashes is left out; see ROLLBACK.
    fn break_file(&mut self, name: &str) -> Result<()> {
        // Otherwise it would depend on chance which of the other images Docker has pulled when one fails.
        self.both("up -d")?;
        let good = format!("{name}: {{ image: 'REGISTRY/app:");
        let bad = [format!("{good}typo"), format!("{name}: {{ imag: '"), format!("{name}: {{ {{ image: '")];
        self.project.write(&self.text().replace(&good, &bad[self.serial as usize % 3]))?;
        self.compare_exits("up -d")?;
        self.write()?;
        self.compare()
    }

    fn kill(&mut self, name: &str) -> Result<()> {
        println!("kill {name}");
        // The command may end with its container.
        self.on_both(&format!("exec -T --index 1 {name} killall httpd"))?;
        std::thread::sleep(Duration::from_secs(2));
        self.compare()
    }

    fn restart_daemons(&mut self) -> Result<()> {
        println!("restart the engine and the agent");
        let running = self.engine.docker(&["ps", "--quiet"])?;
        self.project.cluster.nodes[0].agent.take().context("no agent")?.kill()?;
        self.project.cluster.start_agent(0, None)?;
        self.engine.restart()?;
        // See AGENT_RESTART.
        for container in running.lines() {
            self.engine.docker(&["start", container])?;
        }
        self.compare()
    }

    /// See FORGOTTEN_TAGS: here neither keeps an image.
    fn remove_all(&mut self) -> Result<()> {
        self.both("down -v")?;
        self.engine.docker(&["image", "prune", "--all", "--force"])?;
        let nodes = api(&self.project.cluster, "/v1/nodes")?;
        self.project
            .cluster
            .meshctl(&["image", "prune", "-node-id", nodes[0]["ID"].as_str().context("no node")?])
            .map(drop)
    }

    fn both(&mut self, arguments: &str) -> Result<()> {
        self.compare_exits(arguments)?;
        self.compare()
    }

    fn compare_exits(&self, arguments: &str) -> Result<()> {
        let [ours, theirs] = self.on_both(arguments)?;
        println!("compose {arguments}: {:?}", theirs.code);
        ensure!(ours.code == theirs.code, "the exit codes differ.\nmeshctl: {}\nDocker: {}", ours.text, theirs.text);
        Ok(())
    }

    fn on_both(&self, arguments: &str) -> Result<[Finished; 2]> {
        Ok([self.compose(Tool::Meshctl, arguments)?, self.compose(Tool::Docker, arguments)?])
    }

    fn compose(&self, tool: Tool, arguments: &str) -> Result<Finished> {
        let program = match tool {
            Tool::Meshctl => "meshctl -yes compose".to_owned(),
            Tool::Docker => {
                format!("DOCKER_HOST=unix://{} {}", self.engine.socket().display(), docker_compose().display())
            }
        };
        finish(&mut self.project.shell(&format!("{program} {arguments}")))
    }

    /// Docker's `up` does not wait for the containers, so both get time to settle.
    fn compare(&mut self) -> Result<()> {
        let mut last = [Seen::new(), Seen::new()];
        let agreed = wait_for("both to agree", START_TIMEOUT, || {
            let earlier = std::mem::replace(&mut last, [self.look(Tool::Meshctl)?, self.look(Tool::Docker)?]);
            Ok((last[0] == last[1] && last == earlier).then_some(()))
        });
        agreed.with_context(|| format!("meshctl: {:?}\nDocker: {:?}", last[0], last[1]))?;
        self.seen = std::mem::take(&mut last[0]);
        Ok(())
    }

    fn look(&self, tool: Tool) -> Result<Seen> {
        let mut seen = Seen::new();
        let output_of = |arguments: &str| -> Result<Option<String>> {
            let finished = self.compose(tool, arguments)?;
            Ok((finished.code == Some(0)).then(|| finished.stdout.trim().to_owned()))
        };
        for name in SERVICES {
            let mut pages = Vec::new();
            for index in 1..=if name == "worker" { WORKERS_MAX } else { 1 } {
                pages.extend(output_of(&format!("exec -T --index {index} {name} cat /www/index.html"))?);
            }
            pages.sort();
            seen.insert(name.to_owned(), pages);
        }
        if !seen["db"].is_empty() {
            seen.insert("web calls db".to_owned(), Vec::from_iter(output_of("exec -T web timeout 3 wget -qO- db")?));
        }

        let cluster = &self.project.cluster;
        let address = if tool == Tool::Meshctl { &cluster.nodes[0].address } else { "127.0.0.1" };
        for path in ["8080/", "8081/", "8081/data/log"] {
            let answer = get(&cluster.client, &format!("{address}:{path}")).unwrap_or_default();
            let mut lines: Vec<String> = answer.lines().map(str::to_owned).collect();
            // Docker starts its containers once more; see AGENT_RESTART.
            let mut known = std::collections::BTreeSet::new();
            lines.retain(|line| known.insert(line.clone()));
            seen.insert(path.to_owned(), lines);
        }
        Ok(seen)
    }
}
