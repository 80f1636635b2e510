//! The HTTP APIs of a server and a node, used from another machine.

use anyhow::{Context, Result, ensure};
use netns::{Cluster, ClusterOptions, wait_for};
use std::fs;
use std::time::Duration;

const SERVER: &str = "https://10.77.0.21:4646";

/// Writes a certificate for the server, which is its own authority, and a configuration that names it.
fn configure(cluster: &Cluster) -> Result<[String; 2]> {
    let made = rcgen::generate_simple_self_signed(["10.77.0.21".to_owned(), "api.example".to_owned()])?;
    let place = |name: &str| cluster.lab.dir().join(name).to_string_lossy().into_owned();
    let [certificate, key, config] = ["api-cert.pem", "api-key.pem", "tls.hcl"].map(place);
    fs::write(&certificate, made.cert.pem())?;
    fs::write(&key, made.signing_key.serialize_pem())?;
    let tls = format!("tls {{\n  http = true\n  cert_file = \"{certificate}\"\n  key_file = \"{key}\"\n}}\n");
    fs::write(&config, tls + "addresses {\n  consul = \"0.0.0.0\"\n}\n")?;
    Ok([certificate, config])
}

#[test]
#[ignore = "needs lab"]
fn other_machines_use_the_apis_over_tls_and_with_a_token() -> Result<()> {
    let mut cluster = Cluster::create("https", ClusterOptions { servers: 1, nodes: 1 })?;
    let [certificate, config] = configure(&cluster)?;
    cluster.start_server(0, &["init".to_owned(), "--config".to_owned(), config.clone()])?;
    let token = wait_for("a token", Duration::from_secs(20), || Ok(cluster.servers[0].management_token().ok()))?;
    let ask = |words: &[&str]| cluster.meshctl_on(&cluster.client, words);
    let shown = ["-ca-cert", &certificate, "-token", &token];

    let servers = ask(&[&["-address", SERVER][..], &shown, &["server", "members"]].concat())?;
    ensure!(servers.contains("10.77.0.21"), "{servers}");
    let by_name = ["-address", SERVER, "-tls-server-name", "api.example"];
    ask(&[&by_name[..], &shown, &["node", "status"]].concat())?;

    let refusal = |words: &[&str]| ask(words).err().map(|error| format!("{error:#}")).context("it was let in");
    let unknown = refusal(&["-address", SERVER, "-token", &token, "node", "status"])?;
    ensure!(unknown.contains("-ca-cert"), "{unknown}");
    let tokenless = refusal(&["-address", SERVER, "-ca-cert", &certificate, "node", "status"])?;
    ensure!(tokenless.contains("403"), "{tokenless}");
    let plain = refusal(&["-address", "http://10.77.0.21:4646", "-token", &token, "node", "status"])?;
    ensure!(plain.contains("use https://"), "{plain}");

    cluster.agent_flags = vec!["--config".to_owned(), config];
    cluster.start_agents()?;
    let header = format!("X-Consul-Token: {token}");
    let consul = format!("https://{}:8500/v1/catalog/nodes", cluster.nodes[0].address);
    let nodes = cluster.client.run(&["curl", "-sk", "-H", &header, &consul])?;
    ensure!(nodes.contains("\"n1\""), "{nodes}");
    // A node passes this on to a server, for whatever name it was asked.
    let by_name = format!("api.example:4646:{}", cluster.nodes[0].address);
    let keys = "https://api.example:4646/.well-known/jwks.json";
    let keys = cluster.client.run(&["curl", "-sk", "--resolve", &by_name, keys])?;
    ensure!(keys.contains("\"keys\""), "{keys}");
    cluster.lab.passed();
    Ok(())
}

/// A node whose own configuration does not say that the servers have no access control.
#[test]
#[ignore = "needs lab"]
fn without_access_control_other_machines_need_a_certificate() -> Result<()> {
    let mut cluster = Cluster::create("open", ClusterOptions { servers: 1, nodes: 1 })?;
    let open = cluster.lab.dir().join("open.hcl").to_string_lossy().into_owned();
    fs::write(&open, "acl {\n  enabled = false\n}\n")?;
    cluster.start_server(0, &["init".to_owned(), "--config".to_owned(), open])?;
    wait_for("a leader", Duration::from_secs(20), || Ok(cluster.leader().ok()))?;
    let [_, config] = configure(&cluster)?;
    cluster.agent_flags = vec!["--config".to_owned(), config];
    cluster.start_agents()?;
    let ask = |machine, url: &str| cluster.meshctl_on(machine, &["-address", url, "-tls-skip-verify", "job", "status"]);
    let far = format!("https://{}:4646", cluster.nodes[0].address);
    let refused = ask(&cluster.client, &far).err().map(|error| format!("{error:#}")).context("it was let in")?;
    ensure!(refused.contains("ACLs are disabled, so remote clients"), "{refused}");
    let near = cluster.nodes[0].machine.run(&["curl", "-s", "http://127.0.0.1:4646/v1/agent/self"])?;
    ensure!(near.contains("\"n1\""), "{near}");
    cluster.lab.passed();
    Ok(())
}
