//! The files in deploy/prometheus and deploy/grafana, with a real Prometheus that scrapes the shop's cluster.

use super::shop::{App, Shop, TIMEOUT};
use anyhow::{Context, Result, ensure};
use netns::prometheus::Prometheus;
use netns::{Cluster, Machine, app, artifacts, mesh, run, wait_for};
use serde_json::Value;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;

const CERTIFICATE: &str = "api.pem";
const PERIODIC_JOB: &str = r#"
job "yearly" {
  type = "batch"
  periodic { crons = ["@yearly"] }
  task "true" {
    driver = "raw_exec"
    config { command = "/bin/true" }
  }
}
"#;

/// Settings with which servers and agents serve their metrics to other machines.
pub fn tls_settings(cluster: &Cluster) -> Result<String> {
    let servers = cluster.servers.iter().map(|server| server.address.clone());
    let addresses: Vec<_> = servers.chain(cluster.nodes.iter().map(|node| node.address.clone())).collect();
    let made = rcgen::generate_simple_self_signed(addresses)?;
    let certificate = cluster.lab.dir().join(CERTIFICATE);
    let key = cluster.lab.dir().join("api-key.pem");
    fs::write(&certificate, made.cert.pem())?;
    fs::write(&key, made.signing_key.serialize_pem())?;
    Ok(format!("tls {{\n  http = true\n  cert_file = {certificate:?}\n  key_file = {key:?}\n}}\n"))
}

/// Settings that enable an agent's optional metrics. Nothing listens at the collector's port.
pub fn agent_settings(cluster: &Cluster) -> Result<String> {
    let certificates = cluster.lab.dir().join("ingress-certificates");
    let made = rcgen::generate_simple_self_signed(["shop.test".to_owned()])?;
    fs::create_dir_all(&certificates)?;
    fs::write(certificates.join("shop.pem"), made.cert.pem() + &made.signing_key.serialize_pem())?;
    Ok(format!(
        "telemetry {{\n  publish_allocation_metrics = true\n  publish_node_metrics = true\n}}\n\
         ingress {{\n  certificates = {certificates:?}\n  tracing {{\n    endpoint = \"http://127.0.0.1:4318\"\n  }}\n}}\n"
    ))
}

pub fn alerts_fire_when_they_should(_: &Shop) -> Result<()> {
    // It has no deadline, unlike the scenarios beside it.
    run(Command::new("nice").args(["promtool", "test", "rules"]).arg(deploy("prometheus/alerts_test.yml")))?;
    let cases = fs::read_to_string(deploy("prometheus/alerts_test.yml"))?;
    for line in fs::read_to_string(deploy("prometheus/alerts.yml"))?.lines() {
        let alert = line.trim().strip_prefix("- alert: ");
        ensure!(alert.is_none_or(|alert| cases.contains(&format!("alertname: {alert}\n"))), "no test case: {line}");
    }
    Ok(())
}

pub fn promtool_accepts_all_metrics(shop: &Shop) -> Result<()> {
    let server = &shop.cluster.servers[0].machine;
    let node = &shop.cluster.nodes[0].machine;
    let api = "http://127.0.0.1:4646/v1/metrics?format=prometheus";
    let clean = [(server, &*format!("{api}&names=strict")), (node, api), (node, "http://127.0.0.1:9998/metrics")];
    for (machine, url) in clean {
        let (_, complaints) = lint(shop, machine, url)?;
        ensure!(complaints.is_empty(), "{url} of {}: {complaints}", machine.name());
    }
    // Older versions of promtool take Nomad's word `summary` for a metric's type.
    let (text, complaints) = lint(shop, server, api)?;
    ensure!(text.contains("\nnomad_nomad_job_summary_running{"), "Nomad's names are missing:\n{text}");
    ensure!(complaints.lines().all(|line| line.ends_with("should not include type 'summary'")), "{complaints}");
    Ok(())
}

pub fn dashboards_and_rules_find_their_data(shop: &Shop) -> Result<()> {
    // Debian's build lacks Consul's service discovery, with which the configuration finds the nodes.
    artifacts::prometheus().context("conda-forge's Prometheus is missing; `cargo xtask setup` installs it")?;
    let periodic = shop.cluster.lab.dir().join("yearly.nomad.hcl");
    fs::write(&periodic, PERIODIC_JOB)?;
    shop.meshctl(&["job", "run", &periodic.to_string_lossy()])?;
    let config = write_config(shop)?;
    let prometheus = Prometheus::start(&shop.cluster.lab, &shop.cluster.nodes[0].machine, &config)?;
    wait_for("Prometheus to scrape the server and both nodes", TIMEOUT, || {
        let up = prometheus.query("up == 1")?;
        ensure!(up.len() == 3, "{}", prometheus.get("targets")?);
        Ok(Some(()))
    })?;
    provoke_a_refusal(shop, &prometheus)?;
    shop.broken.wait();
    for alert in ["MeshctlServiceUnreachable", "MeshctlJobUnhealthy"] {
        let query = format!("ALERTS{{alertname=\"{alert}\"}}");
        wait_for(&format!("{alert} about payments"), TIMEOUT, || {
            let alerts = prometheus.query(&query)?;
            Ok(alerts.iter().any(|alert| alert["metric"].to_string().contains("\"payments\"")).then_some(()))
        })?;
    }
    for entry in fs::read_dir(deploy("grafana"))? {
        let path = entry?.path();
        let dashboard: Value = serde_json::from_str(&fs::read_to_string(&path)?)?;
        check_dashboard(&prometheus, &dashboard).with_context(|| path.display().to_string())?;
    }
    let groups = prometheus.get("rules")?;
    let rules: Vec<_> = items(&groups["groups"]).flat_map(|group| items(&group["rules"])).collect();
    ensure!(!rules.is_empty(), "no rules were loaded");
    for rule in rules {
        ensure!(rule["health"] != "err", "{rule}");
        let query = rule["query"].as_str().context("a rule without a query")?;
        // `up` is Prometheus's own.
        let inputs = query.strip_suffix(" == 0").filter(|query| query.starts_with("up{"));
        inputs.map_or_else(|| prometheus.require_inputs(query), |up| prometheus.require_data(up).map(drop))?;
    }
    Ok(())
}

/// The metric has a series only for reasons that have occurred.
fn provoke_a_refusal(shop: &Shop, prometheus: &Prometheus<'_>) -> Result<()> {
    let apps = [App { meta: &[("mesh.intentions", "enforce")], ..App::named("safe") }, App::named("stranger")];
    shop.meshctl(&["intention", "create", "-deny", "stranger", "safe"])?;
    app::submit_together(&shop.cluster, "refusal", &apps)?;
    apps.iter().try_for_each(|app| app.wait_until_routed(&shop.cluster))?;
    let stranger = app::instance(&shop.cluster, "stranger")?.network;
    let safe = app::vip(&shop.cluster, "safe")?;
    wait_for("a connection to be denied", TIMEOUT, || Ok(mesh::connect(&stranger, safe).err().map(drop)))?;
    prometheus.require_data(r#"meshctl_service_refusals_total{service="safe",reason="denied"} > 0"#).map(drop)
}

fn deploy(path: &str) -> PathBuf {
    artifacts::repository_file(&format!("deploy/{path}")).into()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// The metrics at a URL, and what `promtool` says about them.
fn lint(shop: &Shop, machine: &Machine, url: &str) -> Result<(String, String)> {
    let text = machine.run(&["curl", "-sSf", "--max-time", "20", url])?;
    ensure!(text.contains("\nmeshctl_"), "{url} has no metrics");
    let file = shop.cluster.lab.dir().join("metrics.txt");
    fs::write(&file, &text)?;
    let output = Command::new("promtool").args(["check", "metrics"]).stdin(File::open(file)?).output()?;
    let complaints = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(output.status.success() == complaints.is_empty(), "promtool: {}: {complaints}", output.status);
    Ok((text, complaints))
}

/// Sets Prometheus up as docs/operate/monitoring.md says, but with shorter intervals.
fn write_config(shop: &Shop) -> Result<PathBuf> {
    let dir = shop.cluster.lab.dir().join("prometheus");
    fs::create_dir(&dir)?;
    let policy = deploy("prometheus/discovery.policy.hcl").display().to_string();
    shop.meshctl(&["acl", "policy", "apply", "prometheus", &policy])?;
    let token: Value =
        serde_json::from_str(&shop.meshctl(&["acl", "token", "create", "-policy", "prometheus", "-json"])?)?;
    for file in ["metrics.token", "consul.token"] {
        fs::write(dir.join(file), token["SecretID"].as_str().context("no SecretID")?)?;
    }
    fs::copy(shop.cluster.lab.dir().join(CERTIFICATE), dir.join("ca.pem"))?;
    fs::copy(deploy("prometheus/alerts.yml"), dir.join("alerts.yml"))?;
    let config = fs::read_to_string(deploy("prometheus/prometheus.yml"))?
        .replace("s1.example:4646, s2.example:4646, s3.example", &shop.cluster.servers[0].address)
        .replace(": 15s", ": 3s");
    fs::write(dir.join("prometheus.yml"), config)?;
    Ok(dir.join("prometheus.yml"))
}

/// Runs each query as Grafana would with all values of the variables selected.
fn check_dashboard(prometheus: &Prometheus<'_>, dashboard: &Value) -> Result<()> {
    let mut values = vec![("$__rate_interval".to_owned(), "5m")];
    for variable in items(&dashboard["templating"]["list"]).filter(|variable| variable["type"] == "query") {
        values.push((format!("${}", variable["name"].as_str().context("a variable without a name")?), ".+"));
        let query = interpolate(&variable["query"], &values)?;
        let arguments = query.strip_prefix("label_values(").and_then(|rest| rest.strip_suffix(')')?.rsplit_once(", "));
        let (selector, label) =
            arguments.with_context(|| format!("expected label_values(SELECTOR, LABEL): {query}"))?;
        prometheus.require_inputs(&format!("count by ({label}) ({selector})"))?;
    }
    for panel in items(&dashboard["panels"]).filter(|panel| panel["type"] != "row") {
        ensure!(items(&panel["targets"]).count() > 0, "{} has no query", panel["title"]);
        for target in items(&panel["targets"]) {
            let query = interpolate(&target["expr"], &values)?;
            let series = prometheus.require_data(&query)?;
            prometheus.require_inputs(&query)?;
            let legend = target["legendFormat"].as_str().unwrap_or_default();
            for label in legend.split("{{").skip(1).filter_map(|rest| rest.split("}}").next()) {
                ensure!(series[0]["metric"][label].is_string(), "{query} has no label `{label}` for its legend");
            }
        }
    }
    Ok(())
}

fn interpolate(text: &Value, values: &[(String, &str)]) -> Result<String> {
    let text = text.as_str().context("expected a query")?.to_owned();
    Ok(values.iter().fold(text, |text, (name, value)| text.replace(name, value)))
}
