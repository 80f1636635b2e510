//! Where requests arrive while a job goes through generated changes and faults. A route, port or name that it has served
//! and still declares leads to its instances or nowhere, although other jobs are ready to take it.

use super::clients::{at_ingress, in_dns, in_kernel};
use super::{NODES, at_level, group, pass_second, settle};
use catalog::Catalog;
use cluster_state::{Command, FEATURE_LEVEL};

use model::{ConfigValue, Job, Plugin, PluginConfig, TaskDriver, UpdatePolicy};
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use sim::cluster::{Defect, Fault, World};
use sim::runs::seeds;
use std::time::Duration;

const KERNEL_PORT: &str = "urlprefix-:80 proto=tcp";
const ROUTES: [&str; 3] = ["urlprefix-shop.test/cart", "urlprefix-shop.test/", "urlprefix-/cart allow=ip:192.0.2.0/24"];
const CHANGES: usize = 6;

#[derive(Clone, Copy, Debug)]
enum Change {
    /// All instances that run, and their replacements.
    Fault(Defect),
    Update(Option<Defect>),
    Scale(u32),
    LoseNode,
    Restore,
}

#[test]
fn requests_reach_the_job_that_declares_their_route_or_nobody() {
    let (first, count) = seeds(60);
    for seed in first..first + count {
        assert_eq!(run(FEATURE_LEVEL, seed), Ok(()), "SEED={seed}");
    }
}

#[test]
fn the_rules_of_release_0_5_pass_requests_to_another_job() {
    assert!((0..60).any(|seed| run(14, seed).is_err_and(|what| what.contains("route shop.test/cart/1"))));
}

#[test]
fn a_redirect_ends_with_its_last_instance() {
    let mut notice = job("shop", &["urlprefix-/ redirect=302,https://status.test/"]);
    let mut world = start(FEATURE_LEVEL, 0, &notice);
    let route = |world: &World| at_ingress(&world.catalog.routing()).remove("route shop.test/").unwrap();
    assert!(route(&world).starts_with("https://status.test/"));
    notice.groups[0].count = 0;
    world.register(&notice).unwrap();
    (0..20).for_each(|_| pass_second(&mut world));
    assert!(route(&world).contains("rival"), "{}", route(&world));
}

/// Deploys the shop, and then its rival.
fn start(level: u32, seed: u64, shop: &Job) -> World {
    let mut world = at_level(level, seed);
    for job in [shop, &job("rival", &[KERNEL_PORT, "urlprefix-/"])] {
        world.register(job).unwrap();
        (0..15).for_each(|_| pass_second(&mut world));
    }
    world
}

fn run(level: u32, seed: u64) -> Result<(), String> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut shop = job("shop", &[KERNEL_PORT, ROUTES.choose(&mut rng).unwrap()]);
    let mut world = start(level, seed, &shop);
    let name = in_dns(&world.catalog.routing()).remove("name shop.world. A");

    let mut history = Vec::new();
    for _ in 0..CHANGES {
        let change = generate(&mut rng);
        history.push(change);
        apply(&mut world, &mut shop, change, &mut rng);
        for _ in 0..rng.random_range(1..25) {
            pass_second(&mut world);
            let routing = world.catalog.routing();
            let route = at_ingress(&routing).remove("route shop.test/cart/1");
            if route.as_ref().is_none_or(|targets| targets.contains("rival")) {
                return Err(format!("route shop.test/cart/1 leads to {route:?} after {history:?}"));
            }
            let mut ports = in_kernel(&routing).into_iter().filter(|(path, _)| path.contains("10.0.0.1:80"));
            if let Some((path, outcome)) = ports.find(|(_, outcome)| !outcome.starts_with("shop")) {
                return Err(format!("{path} leads to {outcome} after {history:?}"));
            }
            if in_dns(&routing).remove("name shop.world. A") != name {
                return Err(format!("shop.world differs from {name:?} after {history:?}"));
            }
        }
    }

    // A job that is stopped declares nothing.
    let eval = world.eval(&shop.id);
    world.apply(Command::DeregisterJob { job_id: shop.id.clone(), purge: rng.random(), eval }).unwrap();
    (0..20).for_each(|_| pass_second(&mut world));
    settle(&mut world);
    match at_ingress(&world.catalog.routing()).remove("route shop.test/cart/1") {
        Some(targets) if targets.contains("rival") => Ok(()),
        other => Err(format!("the stopped job's route leads to {other:?} after {history:?}")),
    }
}

fn generate(rng: &mut ChaCha8Rng) -> Change {
    let defect = *[Defect::Crashes, Defect::Crashes, Defect::Hangs].choose(rng).unwrap();
    let changes = [
        Change::Fault(defect),
        Change::Update(Some(defect)),
        Change::Update(None),
        Change::Scale(rng.random_range(0..3)),
        Change::LoseNode,
        Change::Restore,
    ];
    *changes.choose(rng).unwrap()
}

fn apply(world: &mut World, shop: &mut Job, change: Change, rng: &mut ChaCha8Rng) {
    let break_newest = |world: &mut World, shop: &Job, defect: Option<Defect>| {
        world.defects.version = Some((shop.id.clone(), world.catalog.jobs().get(&shop.id).unwrap().version));
        world.defects.groups = defect.map(|defect| ("shop".to_owned(), defect)).into_iter().collect();
    };
    match change {
        Change::Fault(defect) => break_newest(world, shop, Some(defect)),
        Change::Update(defect) => {
            shop.groups[0].tasks[0].env.insert("BUILD".to_owned(), rng.random::<u64>().to_string());
            world.register(shop).unwrap();
            break_newest(world, shop, defect);
        }
        Change::Scale(count) => {
            shop.groups[0].count = count;
            world.register(shop).unwrap();
        }
        // Requests enter at the first node, which also keeps an instance of the rival.
        Change::LoseNode => world.set_fault(rng.random_range(1..NODES), Some(Fault::NoPower)),
        Change::Restore => world.catalog = Catalog::from_image(world.catalog.image()),
    }
}

/// A container in the default network mode. The shop has one instance, and the rival one on every node.
fn job(name: &str, tags: &[&str]) -> Job {
    let mut group = group(name);
    let image = ConfigValue::Text("app:1".to_owned());
    let ports = ConfigValue::List(vec![ConfigValue::Text("http".to_owned())]);
    let config = [("image".to_owned(), image), ("ports".to_owned(), ports)].into();
    group.tasks[0].driver = TaskDriver::Plugin(PluginConfig { driver: Plugin::Docker, config });
    group.network.as_mut().unwrap().ports[0].to = Some(8080);
    group.services[0].tags = tags.iter().map(|tag| (*tag).to_owned()).collect();
    if name == "shop" {
        group.update = Some(UpdatePolicy { min_healthy_time: Duration::from_secs(1), ..UpdatePolicy::default() });
        return Job { groups: vec![group], ..Job::named(name) };
    }
    Job { kind: model::JobKind::System, groups: vec![group], ..Job::named(name) }
}
