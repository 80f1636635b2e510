//! Pushed images beyond their first use: the quota, pruning, a node that joins later, and restarts without servers.

use anyhow::{Context, Result, ensure};
use netns::cluster::START_TIMEOUT;
use netns::compose::Shop;
use netns::mesh::api;
use netns::{Cluster, ClusterOptions, wait_for};
use std::fs::{self, File};
use std::io::Read;
use test_images::{Image, Layer, programs};

const PROJECT: &str = r#"
services:
  web:
    image: page:1
    command: httpd -f -p 80 -h /www
    init: true
    restart: always
    ports: ["8080:80"]
    deploy: { placement: { constraints: [node.hostname == LATE] } }
"#;
/// Ends the container's server.
const CRASH: &str = "#!/bin/sh\nkillall httpd\n";

#[test]
#[ignore = "needs lab"]
fn images_stay_within_the_quota_and_reach_every_node() -> Result<()> {
    let mut cluster = Cluster::create("pushed", ClusterOptions { servers: 1, nodes: 3 })?;
    cluster.stop_captures();
    let shop = Shop { directory: cluster.lab.dir().join("shop") };
    fs::create_dir(&shop.directory)?;
    let late = cluster.nodes.pop().context("no node")?;
    fs::write(shop.directory.join("compose.yaml"), PROJECT.replace("LATE", &late.name))?;
    start(&mut cluster)?;

    the_quota_counts_stored_layers(&cluster, &shop)?;
    shop.push(&cluster, "page:1", &page("first", 0)?)?;
    shop.push(&cluster, "page:1", &page("second", 0)?)?;
    let listed = shop.run(&cluster, "image pushed -namespace shop")?;
    ensure!(listed.matches("page:1").count() == 2 && listed.matches("(replaced)").count() == 1, "{listed}");

    // No task uses the image yet.
    for node in api(&cluster, "/v1/nodes")?.as_array().context("no nodes")? {
        cluster.meshctl(&["image", "prune", "-node-id", node["ID"].as_str().context("no ID")?])?;
    }
    cluster.nodes.push(late);
    cluster.start_agent(2, Some(&cluster.token("agent")?))?;
    wait_for("the late node", START_TIMEOUT, || {
        Ok((cluster.meshctl(&["node", "status"])?.matches("ready").count() == 3).then_some(()))
    })?;
    shop.run(&cluster, "compose up --wait-timeout 120")?;
    ensure!(wait_for("the page", START_TIMEOUT, || get(&cluster, "version").map(Some))? == "second");

    // A new agent restarts the container while no server can say what the image's name means.
    cluster.servers[0].process.take().context("no server")?.kill()?;
    cluster.nodes[2].agent.take().context("no agent")?.kill()?;
    cluster.start_agent(2, None)?;
    let born = get(&cluster, "cgi-bin/born")?;
    // There is no answer.
    let _ = get(&cluster, "cgi-bin/crash");
    wait_for("the restart", START_TIMEOUT, || Ok((get(&cluster, "cgi-bin/born")? != born).then_some(())))?;
    ensure!(get(&cluster, "version")? == "second");
    cluster.lab.passed();
    Ok(())
}

fn start(cluster: &mut Cluster) -> Result<()> {
    let server = cluster.lab.dir().join("quota.hcl");
    fs::write(&server, "server { max_pushed_images_mb = 12 }")?;
    cluster.server_flags.extend(["--config".to_owned(), server.display().to_string()]);
    let agent = cluster.lab.dir().join("containers.hcl");
    fs::write(&agent, "client {\n  containers {\n    runtime = \"built-in\"\n  }\n}\n")?;
    cluster.agent_flags.extend(["--config".to_owned(), agent.display().to_string()]);
    cluster.start_servers()?;
    cluster.start_agents()?;
    cluster.meshctl(&["namespace", "apply", "shop"]).map(drop)
}

fn the_quota_counts_stored_layers(cluster: &Cluster, shop: &Shop) -> Result<()> {
    shop.push(cluster, "large:1", &page("", 6 << 20)?)?;
    let other = page("", 6 << 20)?;
    let refusal = shop.push(cluster, "large:2", &other).err().context("the quota was exceeded")?;
    ensure!(refusal.to_string().contains("max_pushed_images_mb"), "{refusal}");
    ensure!(!shop.run(cluster, "image pushed -namespace shop")?.contains("large:2"));

    shop.run(cluster, "image remove -namespace shop large:1")?;
    shop.push(cluster, "large:2", &other)?;
    shop.run(cluster, "image remove -namespace shop large:2").map(drop)
}

/// An image that serves `version`, with so many bytes that cannot be compressed.
fn page(version: &str, random_bytes: u64) -> Result<Image> {
    let mut random = Vec::new();
    File::open("/dev/urandom")?.take(random_bytes).read_to_end(&mut random)?;
    let born = "#!/bin/sh\nprintf 'Content-Type: text/plain\\r\\n\\r\\n'\ncut -d' ' -f22 /proc/1/stat\n";
    let layer = Layer::default()
        .dir("www", 0o755)
        .file("www/version", 0o644, version)
        .file("www/random", 0o644, random)
        .dir("www/cgi-bin", 0o755)
        .file("www/cgi-bin/born", 0o755, born)
        .file("www/cgi-bin/crash", 0o755, CRASH);
    Ok(programs::busybox(serde_json::json!({})).layer(layer))
}

fn get(cluster: &Cluster, path: &str) -> Result<String> {
    let url = format!("http://{}:8080/{path}", cluster.nodes[2].address);
    Ok(cluster.client.run(&["curl", "-sSf", "--noproxy", "*", "-m", "5", &url])?.trim().to_owned())
}
