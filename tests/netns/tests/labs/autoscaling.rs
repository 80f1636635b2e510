//! Services that scale by their traffic, stop when they are idle, and wake on every path.

use anyhow::{Result, ensure};
use netns::app::{self, App};
use netns::autoscaling::{WEB, ingress, rise_and_fall, state, wait_for_count};
use netns::browser::Browser;
use netns::mesh::{self, TIMEOUT};
use netns::{Cluster, Machine, wait_for};
use std::net::SocketAddr;
use std::time::Duration;

const SLEEPS: &str = r#"scaling {
  min = 0
  max = 1
  auto {
    idle_timeout = "3s"
    wake_timeout = "20s"
  }
}"#;

/// Services that are woken side by side, each by another path.
const fn sleeper(name: &'static str, tags: &'static [&'static str]) -> App<'static> {
    App { tags, group: SLEEPS, ..App::named(name) }
}

const SLEEPERS: [App<'static>; 6] = [
    sleeper("by-port", &["urlprefix-:8001 proto=tcp"]),
    sleeper("by-alloc", &[]),
    sleeper("by-host", &[]),
    sleeper("by-mesh", &[]),
    sleeper("by-route", &["urlprefix-/strict"]),
    App {
        meta: &[("mesh.allow", "192.0.2.0/24")],
        ..sleeper("private", &["urlprefix-/private", "urlprefix-:8002 proto=tcp"])
    },
];

#[test]
#[ignore = "needs lab, chromium"]
fn a_service_follows_its_load_down_to_zero_and_wakes_on_every_path() -> Result<()> {
    let mut cluster = app::start_cluster("scale", 2)?;
    App { node: Some("n1"), ..App::named("caller") }.submit(&cluster)?;
    WEB.submit(&cluster)?;
    for app in SLEEPERS {
        App { node: Some("n2"), ..app }.submit(&cluster)?;
    }
    mesh::wait_for_status(&cluster.client, ingress(&cluster, 0)?, "/", 200)?;

    let (_, counts) = rise_and_fall(&cluster)?;
    ensure!(counts.iter().all(|counts| counts.failures == 0), "requests failed: {counts:?}");
    wait_for_count(&cluster, "web", 0)?;
    stays_visible_at_zero(&cluster)?;
    wakes_without_the_mesh(&cluster)?;
    gives_up_after_the_wake_timeout(&cluster)?;
    wakes_in_a_strict_mesh(&cluster)?;
    wakes_after_restarts(&mut cluster)?;
    releases_held_requests_when_the_ingress_is_replaced(&mut cluster)?;
    cluster.lab.passed();
    Ok(())
}

/// The status of one request, without any retry above TCP.
fn status(from: &Machine, url: &str, seconds: &str) -> Result<String> {
    let curl = from.command(&["curl", "-s", "-o", "/dev/null", "-m", seconds, "-w", "%{http_code}", url]).output()?;
    Ok(String::from_utf8(curl.stdout)?)
}

fn wakes(cluster: &Cluster, job: &str, from: &Machine, url: &str) -> Result<()> {
    wait_for_count(cluster, job, 0)?;
    let status = status(from, url, "60")?;
    ensure!(status == "200", "{url} gave {status}: {}", cluster.meshctl(&["job", "status", job])?);
    Ok(())
}

fn stays_visible_at_zero(cluster: &Cluster) -> Result<()> {
    let node = &cluster.nodes[0];
    let health = status(&cluster.client, &format!("http://{}:9998/health/web", node.address), "10")?;
    ensure!(health == "200", "a load balancer sees {health}");
    let vip = app::vip(cluster, "web")?.ip().to_string();
    for name in ["web.cluster", "web.service.cluster"] {
        let answer = cluster.meshctl_on(&node.machine, &["dns", name])?;
        ensure!(answer.contains(&vip), "{name}: {answer}");
    }
    WEB.submit(cluster)?;
    let text = cluster.meshctl(&["job", "status", "web"])?;
    ensure!(text.contains(" requests/s, target 10") && text.contains("1 to 0: no traffic for 4s"), "{text}");
    ensure!(state(cluster, "web")?["Count"] == 0, "a health check, a query or `job run` has woken the service");

    let browser = Browser::open(&cluster.lab, &cluster.servers[0].machine)?;
    browser.visit(cluster.meshctl(&["ui", "-authenticate"])?.trim())?;
    browser.wait_until("document.querySelector('.stat') !== null")?;
    browser.visit("http://127.0.0.1:4646/ui/jobs/web")?;
    browser.see("1 to 0: no traffic for 4s")?;
    browser.wait_until("document.querySelector('[data-chart=\"Load and count\"] canvas') !== null")?;
    browser.has_no_errors()
}

fn wakes_without_the_mesh(cluster: &Cluster) -> Result<()> {
    let node = &cluster.nodes[0];
    let caller = app::instance(cluster, "caller")?.network;
    wait_for_count(cluster, "private", 0)?;
    let decisions = state(cluster, "private")?["Decisions"].take();
    ensure!(status(&cluster.client, &format!("http://{}/private", ingress(cluster, 0)?), "10")? == "403");
    ensure!(status(&cluster.client, &format!("http://{}:8002/", node.address), "0.5")? == "000");

    wakes(cluster, "web", &cluster.client, &format!("http://{}/", ingress(cluster, 1)?))?;
    wakes(cluster, "by-port", &cluster.client, &format!("http://{}:8001/", node.address))?;
    wakes(cluster, "by-alloc", &caller, &format!("http://{}/", app::vip(cluster, "by-alloc")?))?;
    wakes(cluster, "by-host", &node.machine, &format!("http://{}/", app::vip(cluster, "by-host")?))?;
    ensure!(state(cluster, "private")?["Decisions"] == decisions, "a refused client has woken the service");
    Ok(())
}

fn gives_up_after_the_wake_timeout(cluster: &Cluster) -> Result<()> {
    let group = "scaling {\n min = 0\n max = 1\n auto { wake_timeout = \"1s\" }\n}";
    App { group, node: Some("absent"), ..sleeper("stuck", &["urlprefix-/stuck"]) }.submit(cluster)?;
    wait_for("the answer 503", TIMEOUT, || {
        let response = cluster.client.run(&["curl", "-si", &format!("http://{}/stuck", ingress(cluster, 0)?)])?;
        Ok((response.starts_with("HTTP/1.1 503") && response.contains("retry-after: ")).then_some(()))
    })
}

fn wakes_in_a_strict_mesh(cluster: &Cluster) -> Result<()> {
    let caller = app::instance(cluster, "caller")?.network;
    mesh::set_mode(cluster, None, "strict")?;
    cluster.meshctl(&["intention", "create", "-deny", "caller", "by-alloc"])?;
    wakes(cluster, "by-mesh", &caller, &format!("http://{}/", app::vip(cluster, "by-mesh")?))?;

    wait_for_count(cluster, "by-alloc", 0)?;
    let decisions = state(cluster, "by-alloc")?["Decisions"].take();
    ensure!(status(&caller, &format!("http://{}/", app::vip(cluster, "by-alloc")?), "2")? == "000");
    wakes(cluster, "by-route", &cluster.client, &format!("http://{}/strict", ingress(cluster, 0)?))?;
    ensure!(state(cluster, "by-alloc")?["Decisions"] == decisions, "a denied caller has woken the service");

    // The caller's connection ends at the mesh proxy, and so stays open while the service stops.
    mesh::write_config(cluster, "Kind = \"service-defaults\"\nName = \"by-mesh\"\nProtocol = \"http\"")?;
    mesh::write_config(cluster, "Kind = \"service-resolver\"\nName = \"by-mesh\"\nConnectTimeout = \"9s\"")?;
    wait_for_count(cluster, "by-mesh", 0)?;
    let mut connection = mesh::connect(&caller, app::vip(cluster, "by-mesh")?)?;
    ensure!(connection.get("/")?.status == 200);
    wait_for_count(cluster, "by-mesh", 0)?;
    ensure!(connection.get("/")?.status == 200, "the second request of a connection did not wake the service");
    Ok(())
}

/// A request that arrives while the node has no agent and the cluster no server is served once both are back.
fn wakes_after_restarts(cluster: &mut Cluster) -> Result<()> {
    wait_for_count(cluster, "web", 0)?;
    cluster.nodes[0].agent.take().map(netns::Process::kill).transpose()?;
    cluster.servers[0].process.take().map(netns::Process::kill).transpose()?;
    let target: SocketAddr = ingress(cluster, 0)?;
    let request = cluster
        .client
        .enter(move || anyhow::Ok(netns::http::Connection::open(target, Duration::from_secs(70))?.get("/")?.status))?;
    cluster.resume_server(0)?;
    cluster.start_agent(0, None)?;
    wait_for("the answer", TIMEOUT, || Ok(request.is_finished().then_some(())))?;
    let status = request.join().ok().flatten().transpose()?;
    ensure!(status == Some(200), "the held request got {status:?}");
    Ok(())
}

fn releases_held_requests_when_the_ingress_is_replaced(cluster: &mut Cluster) -> Result<()> {
    let group = "scaling {\n min = 0\n max = 1\n auto { wake_timeout = \"10m\" }\n}";
    App { group, node: Some("absent"), ..sleeper("patient", &["urlprefix-/stuck/long"]) }.submit(cluster)?;
    let url = format!("http://{}/stuck/long", ingress(cluster, 1)?);
    wait_for("a held request", TIMEOUT, || Ok((status(&cluster.client, &url, "1.5")? == "000").then_some(())))?;

    let target = ingress(cluster, 1)?;
    let get = move || anyhow::Ok(netns::http::Connection::open(target, TIMEOUT)?.get("/stuck/long")?.status);
    let held = cluster.client.enter(get)?;
    let settings = cluster.lab.dir().join("ingress.hcl");
    std::fs::write(&settings, "ingress {\n  request_id_header = \"X-Request-Id\"\n}\n")?;
    cluster.agent_flags.extend(["--config".to_owned(), settings.display().to_string()]);
    cluster.nodes[1].agent.take().map(netns::Process::stop).transpose()?;
    cluster.start_agent(1, None)?;
    ensure!(matches!(held.join(), Ok(Some(Ok(503)))), "the held request got no 503");
    Ok(())
}
