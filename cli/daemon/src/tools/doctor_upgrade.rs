//! What `meshctl doctor` says about the defaults that release 0.5.0 left open: before the upgrade the settings that only the
//! operator can know, and after it those that the upgrade has written.

use super::doctor_jobs;
use agent::AgentConfig;
use agent::doctor::{Finding, Level};
use agent::node::kept_settings::KeptSettings;
use anyhow::Result;
use cli_base::client::Endpoint;
use cluster_state::features::CLOSED_BY_DEFAULT;
use model::mesh::restrictions::PUBLIC_METRICS;
use serde_json::Value;

pub(super) fn findings(config: &AgentConfig, running: Option<&Endpoint>) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    let is_node_due = KeptSettings::are_due(&config.data_dir);
    if is_node_due {
        findings.extend(before_upgrade(config));
    }
    if let Some(endpoint) = running.filter(|endpoint| is_node_due || has_open_defaults(endpoint)) {
        findings.extend(of_cluster(endpoint));
    }
    let path = KeptSettings::path(&config.data_dir);
    for setting in KeptSettings::load(&config.data_dir)?.describe() {
        let advice =
            format!("move what you need to the configuration, delete {}, and restart the agent", path.display());
        findings.push(warning(format!("the upgrade has set `{setting}`"), advice));
    }
    // Only a server's root, or a token, may list the namespaces.
    let namespaces: Vec<Value> = running.and_then(|endpoint| endpoint.get("/v1/namespaces").ok()).unwrap_or_default();
    findings.extend(open_namespaces(&namespaces));
    Ok(findings)
}

fn before_upgrade(config: &AgentConfig) -> Vec<Finding> {
    let mut findings = Vec::new();
    if config.ingress.as_ref().is_some_and(|ingress| !ingress.names_proxies) {
        findings.push(warning(
            "the ingress will no longer take `X-Forwarded-For` from private addresses",
            "if a load balancer is in front of this node, name it in `ingress.trusted_proxies` before you upgrade",
        ));
    }
    let limits = &config.tasks.artifact_limits;
    if !(limits.lends_git_keys || limits.lends_aws_role || limits.lends_google_account) {
        findings.push(warning(
            "artifacts will no longer get root's SSH keys or the node's cloud role",
            "if jobs rely on those, list `git`, `s3` or `gcs` in `client.artifact.node_credentials` when you upgrade",
        ));
    }
    for setting in KeptSettings::for_ingress(config).describe() {
        findings.push(warning(
            format!("the upgrade will set `{setting}`"),
            "the ingress answers only at the uplink by default; remove the interfaces that need no HTTP routes afterwards",
        ));
    }
    findings
}

/// A server has no agent's directory that could tell.
fn has_open_defaults(endpoint: &Endpoint) -> bool {
    let members = endpoint.get::<Value>("/v1/agent/members").unwrap_or_default();
    members["MeshFeatureLevel"].as_u64().is_some_and(|level| (1..CLOSED_BY_DEFAULT.into()).contains(&level))
}

/// What the cluster's jobs and policies may rely on.
fn of_cluster(endpoint: &Endpoint) -> Vec<Finding> {
    let mut findings = Vec::new();
    match doctor_jobs::read_jobs(endpoint) {
        Ok(jobs) => {
            for (reliance, services) in doctor_jobs::reliances(&jobs) {
                let (change, advice) = reliance.describe();
                findings.push(warning(format!("{change}: {}", Vec::from_iter(services).join(", ")), advice));
            }
        }
        Err(error) => findings.push(warning(
            format!("the jobs were not checked for the changed defaults: {error:#}"),
            "run `meshctl doctor` on a server as root, or with a management token in `MESHCTL_TOKEN`",
        )),
    }
    // This fails without ACLs, and then no policy hides a name.
    if endpoint.get::<Value>("/v1/acl/policy/anonymous").is_ok() {
        findings.push(warning(
            "DNS will hide only the names that the `anonymous` policy denies",
            "if it hides names by not granting them, add `service_prefix \"\" { policy = \"deny\" }` and the same for \
             `node_prefix`",
        ));
    }
    findings
}

/// The upgrade marks the namespaces that it has opened to each other.
fn open_namespaces(namespaces: &[Value]) -> Option<Finding> {
    let (key, value) = PUBLIC_METRICS;
    let public = namespaces.iter().filter(|namespace| namespace["Meta"][key] == value);
    let names: Vec<&str> = public.filter_map(|namespace| namespace["Name"].as_str()).collect();
    let found = format!("the metrics of the namespaces {} need no token", names.join(", "));
    let advice = format!(
        "give the scraper a token, and remove `{key}` from their `meta`; an upgrade also opens them to each other \
         (`meshctl namespace status`), and audits the denials that had no effect (`meshctl mesh status`)"
    );
    (!names.is_empty()).then(|| warning(found, advice))
}

fn warning(found: impl Into<String>, advice: impl Into<String>) -> Finding {
    Finding { check: "upgrade".to_owned(), level: Level::Warning, found: found.into(), advice: advice.into() }
}
