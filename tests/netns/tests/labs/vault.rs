//! Jobs with a real Vault: its server verifies the cluster's workload identities and gives tasks their tokens and
//! secrets. It runs on the server's machine, where it reads the public keys.

use anyhow::{Context, Result, ensure};
use netns::vault::Vault;
use netns::{Cluster, ClusterOptions, artifacts, wait_for};
use serde_json::json;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(40);

const JOB: &str = r#"
job "shop" {
  group "main" {
    restart {
      delay = "1s"
    }
    vault {}
    task "web" {
      driver = "exec"
      env {
        OWN = "${VAULT_TOKEN}"
      }
      config {
        command = "/bin/busybox"
        args    = ["sh", "-c", "echo $OWN > /local/begun; exec /bin/busybox sleep 1000000"]
      }
      identity {
        name = "cloud"
        aud  = ["sts.example"]
        ttl  = "10s"
        env  = true
        file = true
      }
      template {
        destination = "secrets/db"
        data        = "{{ with secret \"kv/shop\" }}{{ .Data.data.password }}{{ end }}"
      }
      template {
        destination = "secrets/rotated"
        change_mode = "noop"
        data        = "{{ with secret \"old/rotated\" }}{{ .Data.value }}{{ end }}"
      }
      template {
        destination = "secrets/child"
        data        = "{{ with secret \"auth/token/create\" \"policies=shop\" }}{{ .Auth.ClientToken }}{{ end }}"
      }
      resources {
        cpu    = 50
        memory = 32
      }
    }
  }
}
"#;

/// Its role gives tokens that cannot be renewed.
const BATCH_JOB: &str = r#"
job "night" {
  group "main" {
    task "main" {
      driver = "exec"
      config {
        command = "/bin/busybox"
        args    = ["sleep", "1000000"]
      }
      vault {
        role        = "batch"
        change_mode = "noop"
      }
      resources {
        cpu    = 50
        memory = 32
      }
    }
  }
}
"#;

/// Sets Vault up as Nomad's documentation says.
fn trust_cluster(vault: &Vault) -> Result<()> {
    vault.write("sys/auth/jwt-nomad", json!({ "type": "jwt" }))?;
    let keys = "http://127.0.0.1:4646/.well-known/jwks.json";
    let config = json!({ "jwks_url": keys, "jwt_supported_algs": ["RS256"], "default_role": "nomad-workloads" });
    vault.write("auth/jwt-nomad/config", config)?;
    let mut role = json!({
        "role_type": "jwt",
        "bound_audiences": ["vault.io"],
        "bound_claims": { "nomad_namespace": "default" },
        "user_claim": "/nomad_job_id",
        "user_claim_json_pointer": true,
        "claim_mappings": { "nomad_job_id": "nomad_job_id", "nomad_task": "nomad_task" },
        "token_type": "service",
        "token_policies": ["shop"],
        "token_period": "10s",
    });
    vault.write("auth/jwt-nomad/role/nomad-workloads", role.clone())?;
    role["token_type"] = json!("batch");
    role["token_period"] = json!(0);
    role["token_ttl"] = json!("10s");
    vault.write("auth/jwt-nomad/role/batch", role)?;
    let policy = r#"
        path "kv/data/shop" { capabilities = ["read"] }
        path "old/rotated" { capabilities = ["read"] }
        path "auth/token/create" { capabilities = ["create", "update"] }
    "#;
    vault.write("sys/policies/acl/shop", json!({ "policy": policy }))?;
    vault.write("sys/mounts/kv", json!({ "type": "kv", "options": { "version": "2" } }))?;
    vault.write("sys/mounts/old", json!({ "type": "kv", "options": { "version": "1" } }))?;
    vault.write("kv/data/shop", json!({ "data": { "password": "first" } }))?;
    vault.write("old/rotated", json!({ "value": "1", "ttl": "1s" }))?;
    Ok(())
}

/// What a file of the task holds.
fn read(cluster: &Cluster, file: &str) -> Result<String> {
    read_of(cluster, "shop", file)
}

fn read_of(cluster: &Cluster, job: &str, file: &str) -> Result<String> {
    let words = ["alloc", "exec", "-job", job, "/bin/busybox", "cat", file];
    Ok(cluster.meshctl(&words)?.trim().to_owned())
}

fn becomes(cluster: &Cluster, file: &str, is_wanted: impl Fn(&str) -> bool) -> Result<String> {
    wait_for(&format!("{file} to change"), TIMEOUT, || Ok(Some(read(cluster, file)?).filter(|text| is_wanted(text))))
}

#[test]
#[ignore = "needs lab, vault"]
fn tasks_get_tokens_and_secrets_from_vault_and_keep_them() -> Result<()> {
    let binary = artifacts::vault().context("Vault is missing; put `vault` or `bao` on the PATH")?;
    let mut cluster = Cluster::create("vault", ClusterOptions { servers: 1, nodes: 1 })?;
    cluster.start_servers()?;
    let vault = Vault::start(&cluster, &binary)?;
    trust_cluster(&vault)?;
    cluster.start_agents()?;
    let job = cluster.lab.dir().join("shop.nomad.hcl");
    std::fs::write(&job, JOB)?;
    let job = job.display().to_string();

    // Nobody has configured Vault on the node yet.
    cluster.meshctl(&["job", "run", "-detach", &job])?;
    wait_for("the reason why the job does not run", TIMEOUT, || {
        Ok(cluster.meshctl(&["job", "status", "shop"])?.contains("missing Vault").then_some(()))
    })?;

    let settings = cluster.lab.dir().join("vault.hcl");
    std::fs::write(&settings, vault.settings())?;
    cluster.agent_flags = vec!["--config".to_owned(), settings.display().to_string()];
    cluster.nodes[0].agent.take().context("an agent")?.stop()?;
    cluster.start_agent(0, None)?;

    // Secrets of both versions, and the answer to a write.
    becomes(&cluster, "/secrets/db", |text| text == "first")?;
    ensure!(read(&cluster, "/secrets/rotated")? == "1", "the older engine's secret");
    let token = read(&cluster, "/secrets/vault_token")?;
    ensure!(read(&cluster, "/local/begun")? == token, "the task's environment has another token");
    let own = vault.ask(&token, "GET", "auth/token/lookup-self", None)?;
    ensure!(own["data"]["meta"]["nomad_job_id"] == "shop" && own["data"]["meta"]["nomad_task"] == "web", "{own}");
    let child = read(&cluster, "/secrets/child")?;
    vault.ask(&child, "GET", "auth/token/lookup-self", None).context("the token that a template made")?;

    let batch_job = cluster.lab.dir().join("night.nomad.hcl");
    std::fs::write(&batch_job, BATCH_JOB)?;
    cluster.meshctl(&["job", "run", "-detach", &batch_job.display().to_string()])?;
    let batch_token =
        wait_for("a batch token", TIMEOUT, || read_of(&cluster, "night", "/secrets/vault_token").map(Some))?;

    // What changes in Vault changes in the task. Its identity is replaced in time, its Vault token renewed.
    let identity = read(&cluster, "/secrets/nomad_cloud.jwt")?;
    vault.write("old/rotated", json!({ "value": "2", "ttl": "1s" }))?;
    becomes(&cluster, "/secrets/rotated", |text| text == "2")?;
    becomes(&cluster, "/secrets/nomad_cloud.jwt", |text| text != identity)?;

    // The next agent goes on with the same tokens and secrets, and the task with it.
    cluster.nodes[0].agent.take().context("an agent")?.stop()?;
    cluster.start_agent(0, None)?;
    vault.write("old/rotated", json!({ "value": "3", "ttl": "1s" }))?;
    becomes(&cluster, "/secrets/rotated", |text| text == "3")?;
    ensure!(read(&cluster, "/local/begun")? == token && read(&cluster, "/secrets/child")? == child, "it began anew");

    // A lost token is replaced with an identity that a new key has signed, and the task restarted.
    cluster.meshctl(&["operator", "keyring", "rotate"])?;
    let keys = cluster.nodes[0].machine.sh("curl -sSf http://127.0.0.1:4646/.well-known/jwks.json")?;
    ensure!(keys.matches("\"kid\"").count() == 2, "the old key and the new one: {keys}");
    vault.ask("root", "POST", "auth/token/revoke", Some(json!({ "token": token })))?;
    let next = becomes(&cluster, "/local/begun", |text| text != token)?;
    ensure!(read(&cluster, "/secrets/vault_token")? == next, "the file has another token than the environment");
    for token in [next, read(&cluster, "/secrets/child")?] {
        vault.ask(&token, "GET", "auth/token/lookup-self", None).context("a token after the restart")?;
    }

    // A token that cannot be renewed is replaced in time.
    wait_for("another batch token", TIMEOUT, || {
        Ok(Some(read_of(&cluster, "night", "/secrets/vault_token")?).filter(|token| *token != batch_token))
    })?;
    cluster.lab.passed();
    Ok(())
}
