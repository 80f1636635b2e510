//! Tasks use the cluster's API with their own identities, through the socket among their secrets.

use anyhow::{Context, Result, ensure};
use netns::{Cluster, ClusterOptions, wait_for};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(20);

const JOB: &str = r#"
job "web" {
  group "main" {
    network {
      mode = "bridge"
    }
    service {
      name = "shop"
      port = "8080"
      weights {
        warning = 4
      }
      tagged_addresses {
        wan = "192.0.2.1:443"
      }
    }
    task "exec" {
      driver = "exec"
      config {
        command = "/bin/busybox"
        args    = ["sleep", "1000000"]
      }
      identity {
        env = true
      }
      resources {
        cpu    = 50
        memory = 32
      }
    }
    task "raw" {
      driver = "raw_exec"
      template {
        destination = "local/details"
        change_mode = "noop"
        splay       = "0s"
        data        = <<-END
          {{ range service "shop" }}{{ .Weights.Warning }} {{ .ServiceTaggedAddresses.wan.Port }}
          {{ range .Checks }}{{ .CheckID }}{{ end }}{{ end }} {{ range node.Services }}{{ .Service }}{{ end }}
          {{ range ls "app" }}{{ .Flags }} {{ lt .CreateIndex .ModifyIndex }}{{ end }}
        END
      }
      config {
        command = "/bin/busybox"
        args    = ["sleep", "1000000"]
      }
      identity {
        env = true
      }
      resources {
        cpu    = 50
        memory = 32
      }
    }
  }
}
"#;

/// The answer that the task gets through its socket, with the HTTP status at its end.
fn request(cluster: &Cluster, task: &str, token: &str, path: &str) -> Result<String> {
    let curl = "curl -s -m 5 -w ' %{http_code}' --unix-socket ${NOMAD_UNIX_ADDR#unix://}";
    let script = format!("{curl} -H \"X-Nomad-Token: {token}\" http://cluster{path}");
    cluster.meshctl(&["alloc", "exec", "-task", task, "-job", "web", "/bin/busybox", "sh", "-c", &script])
}

fn lists_services(cluster: &Cluster, task: &str) -> Result<()> {
    wait_for(&format!("{task} to find the service"), TIMEOUT, || {
        // It may not run yet.
        let found = request(cluster, task, "$NOMAD_TOKEN", "/v1/services").unwrap_or_default();
        Ok((found.contains("\"shop\"") && found.ends_with(" 200")).then_some(()))
    })
}

/// Templates get from the servers what the routing state does not have, and follow it.
fn template_has_details(cluster: &Cluster) -> Result<()> {
    for (flags, is_modified) in [("1", false), ("2", true)] {
        cluster.meshctl(&["kv", "put", "-flags", flags, "app/a", "same"])?;
        let expected = format!("4 443 serfHealth shop {flags} {is_modified}");
        wait_for(&format!("the template to show {expected}"), TIMEOUT, || {
            let text = cluster.meshctl(&["alloc", "fs", "-job", "web", "raw/local/details"])?;
            Ok(text.split_whitespace().eq(expected.split(' ')).then_some(()))
        })?;
    }
    Ok(())
}

#[test]
#[ignore = "needs lab"]
fn tasks_ask_the_cluster_with_their_own_identity() -> Result<()> {
    let mut cluster = Cluster::create("task-api", ClusterOptions { servers: 1, nodes: 1 })?;
    cluster.start_servers()?;
    let settings = cluster.lab.dir().join("raw_exec.hcl");
    std::fs::write(&settings, "plugin \"raw_exec\" {\nconfig {\nenabled = true\n}\n}\n")?;
    cluster.agent_flags = vec!["--config".to_owned(), settings.display().to_string()];
    cluster.start_agents()?;
    let file = cluster.lab.dir().join("web.nomad.hcl");
    std::fs::write(&file, JOB)?;
    cluster.meshctl(&["job", "run", "-detach", &file.display().to_string()])?;
    lists_services(&cluster, "exec")?;
    lists_services(&cluster, "raw")?;
    template_has_details(&cluster)?;
    let refused = request(&cluster, "exec", "", "/v1/services")?;
    ensure!(refused.ends_with(" 401"), "without a token: {refused}");

    // More than services and its own variables takes a policy.
    let refused = request(&cluster, "exec", "$NOMAD_TOKEN", "/v1/jobs")?;
    ensure!(refused.ends_with(" 403"), "without a policy: {refused}");
    let rules = cluster.lab.dir().join("rules.hcl");
    std::fs::write(&rules, "namespace \"default\" { policy = \"read\" }")?;
    cluster.meshctl(&["acl", "policy", "apply", "-job", "web", "reader", &rules.display().to_string()])?;
    let jobs = request(&cluster, "exec", "$NOMAD_TOKEN", "/v1/jobs")?;
    ensure!(jobs.ends_with(" 200"), "with a policy: {jobs}");

    // Other users of the node do not get to the sockets. The next agent serves them again.
    let node = cluster.nodes[0].machine.clone();
    let dir = cluster.agent_dir(0).display().to_string();
    let sockets = node.run(&["find", &format!("{dir}/alloc"), "-name", "api.sock"])?;
    ensure!(sockets.lines().count() == 2, "the sockets are {sockets}");
    for socket in sockets.lines() {
        // Programs in isolated tasks may change their user, so there the directory above keeps others out.
        let around = std::path::Path::new(socket).ancestors().skip(1).take(2).map(|dir| dir.display().to_string());
        let around: Vec<String> = around.collect();
        let modes = node.run(&["stat", "-c", "%a", &around[0], &around[1]])?;
        ensure!(modes.lines().any(|mode| mode == "700"), "{around:?} have the modes {modes}");
    }
    cluster.nodes[0].agent.take().context("an agent")?.kill()?;
    cluster.start_agent(0, None)?;
    lists_services(&cluster, "exec")?;
    lists_services(&cluster, "raw")?;

    // The file that the job was submitted as is kept.
    let source = cluster.meshctl(&["job", "inspect", "-hcl", "web"])?;
    ensure!(source.trim() == JOB.trim(), "the job file is {source}");
    cluster.lab.passed();
    Ok(())
}
