//! Further kinds of tasks, each with a file from a template: a container, a Java program and a script that runs once.

use super::{NODES, Services};
use anyhow::{Context, Result, ensure};
use netns::app::submit_text;
use netns::docker::IMAGE;
use netns::mesh::{TIMEOUT, api};
use netns::wait_for;
use serde_json::Value;

const CONTAINER: &str = r#"
driver = "docker"
config {
  image   = "IMAGE"
  command = "/bin/httpd"
  args    = ["-f", "-p", "8080", "-h", "/local"]
}
template {
  destination = "local/index.html"
  data        = "container {{ env \"NOMAD_ALLOC_INDEX\" }}"
}"#;

const JAVA: &str = r#"
driver = "java"
config {
  class = "/local/Web.java"
  args  = ["8080"]
}
template {
  destination = "local/Web.java"
  data        = <<END
public class Web {
    public static void main(String[] args) throws Exception {
        var address = new java.net.InetSocketAddress(Integer.parseInt(args[0]));
        var server = com.sun.net.httpserver.HttpServer.create(address, 0);
        server.createContext("/", exchange -> {
            exchange.sendResponseHeaders(200, 4);
            exchange.getResponseBody().write("Java".getBytes());
            exchange.close();
        });
        server.start();
    }
}
END
}"#;

const SCRIPT: &str = r##"
job "script" {
  type = "batch"
  group "g" {
    task "t" {
      driver = "exec"
      config {
        command = "local/run.sh"
      }
      template {
        destination = "local/run.sh"
        perms       = "0755"
        data        = "#!/bin/sh\necho output of $NOMAD_JOB_NAME\n"
      }
    }
  }
}"##;

/// Leaves none of its jobs behind. No other job may have containers.
pub fn all(lab: &Services) -> Result<()> {
    let servers = [("container", 7040, CONTAINER, "container 0"), ("java", 7041, JAVA, "Java")];
    for (name, port, task, _) in servers {
        submit_text(&lab.cluster, name, &web_server(name, port, &task.replace("IMAGE", IMAGE)))?;
    }
    a_batch_job_runs_once(lab).context("a script")?;
    for (name, port, _, page) in servers {
        let curl = format!("curl -sSf -m 2 http://{}:{port}/", NODES[0]);
        let answer = wait_for(&format!("an answer of `{name}`"), TIMEOUT, || lab.cluster.client.sh(&curl).map(Some))?;
        ensure!(answer == page, "`{name}` answers {answer:?}");
    }

    for name in ["container", "java", "script"] {
        lab.cluster.meshctl(&["job", "stop", "-detach", "-purge", name])?;
    }
    wait_for("the containers to be removed", TIMEOUT, || {
        Ok(lab.engine.docker(&["ps", "--all", "--quiet"])?.is_empty().then_some(()))
    })
}

fn a_batch_job_runs_once(lab: &Services) -> Result<()> {
    submit_text(&lab.cluster, "script", SCRIPT)?;
    wait_for(
        "the job's end",
        TIMEOUT,
        || Ok((api(&lab.cluster, "/v1/job/script")?["Status"] == "dead").then_some(())),
    )?;
    lab.cluster.meshctl(&["job", "eval", "script"])?;
    let allocs: Vec<Value> = serde_json::from_value(api(&lab.cluster, "/v1/job/script/allocations")?)?;
    ensure!(allocs.len() == 1 && allocs[0]["ClientStatus"] == "complete", "{allocs:?}");
    let id = allocs[0]["ID"].as_str().context("an allocation without an ID")?;
    let log = lab.cluster.meshctl(&["alloc", "logs", id])?;
    ensure!(log.trim() == "output of script", "its log is {log:?}");
    Ok(())
}

/// A job whose task listens at port 8080, behind this port of every node.
fn web_server(name: &str, port: u16, task: &str) -> String {
    format!(
        r#"
job "{name}" {{
  group "g" {{
    network {{
      mode = "bridge"
      port "http" {{ to = 8080 }}
    }}
    service {{
      name = "{name}"
      port = "http"
      tags = ["urlprefix-:{port} proto=tcp"]
    }}
    task "t" {{
      kill_timeout = "1s"
      {task}
      resources {{
        cpu    = 100
        memory = 256
      }}
    }}
  }}
}}"#
    )
}
