//! Further kinds of tasks in the demo: a web server in a container, one in Java, and a script.

use anyhow::{Context, Result, ensure};
use netns::docker::{Engine, IMAGE};
use netns::{Cluster, wait_for};
use serde_json::Value;
use std::fs;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(30);

const JAVA: &str = r#"
import com.sun.net.httpserver.HttpServer;
import java.net.InetSocketAddress;

public class Web {
    public static void main(String[] args) throws Exception {
        HttpServer server = HttpServer.create(new InetSocketAddress(Integer.parseInt(args[0])), 0);
        server.createContext("/", exchange -> {
            byte[] text = ("hello from Java " + System.getProperty("java.specification.version") + "\n").getBytes();
            exchange.sendResponseHeaders(200, text.length);
            exchange.getResponseBody().write(text);
            exchange.close();
        });
        server.start();
    }
}
"#;

const SCRIPT: &str = r#"#!/bin/sh
for word in one two three; do echo "$word of $NOMAD_JOB_NAME"; done
"#;

/// Runs all three at once, sends each a request from the client, and removes them.
pub fn show(cluster: &Cluster, engine: &Engine) -> Result<String> {
    let container = format!(
        r#"
        driver = "docker"
        config {{
          image   = "{IMAGE}"
          command = "/bin/httpd"
          args    = ["-f", "-p", "8080", "-h", "/local"]
        }}
        template {{
          data        = "hello from a container, {{{{ env \"NOMAD_ALLOC_INDEX\" }}}}\n"
          destination = "local/index.html"
        }}"#
    );
    let java = format!(
        r#"
        driver = "java"
        config {{
          class = "/local/Web.java"
          args  = ["8080"]
        }}
        template {{
          data        = <<EOT
{JAVA}
EOT
          destination = "local/Web.java"
        }}"#
    );
    let script = format!(
        r#"
        driver = "exec"
        config {{
          command = "local/run.sh"
        }}
        template {{
          data        = <<EOT
{SCRIPT}
EOT
          destination = "local/run.sh"
          perms       = "0755"
        }}"#
    );
    let began = Instant::now();
    run(cluster, "container", "service", Some(81), &container)?;
    run(cluster, "java", "service", Some(82), &java)?;
    run(cluster, "script", "batch", None, &script)?;
    let mut output = vec![output_of(cluster, "script", "three of script")?];
    output.push(format!(
        "{} after {:.1?}",
        answer(cluster, "container", 81, "hello from a container, 0")?,
        began.elapsed()
    ));
    output.push(format!("{} after {:.1?}", answer(cluster, "java", 82, "hello from Java")?, began.elapsed()));
    for name in ["container", "java", "script"] {
        cluster.meshctl(&["job", "stop", "-detach", "-purge", name])?;
    }
    wait_for("the containers to be gone", TIMEOUT, || {
        Ok((engine.docker(&["ps", "--all", "--quiet"])?.is_empty()).then_some(()))
    })?;
    Ok(output.join("\n"))
}

pub(super) fn run(cluster: &Cluster, name: &str, kind: &str, edge: Option<u16>, task: &str) -> Result<()> {
    let service = edge.map(|port| {
        format!(
            r#"
      service {{
        name = "{name}"
        port = "http"
        tags = ["urlprefix-:{port} proto=tcp"]
      }}"#
        )
    });
    let text = format!(
        r#"
    job "{name}" {{
      type = "{kind}"
      group "g" {{
        network {{
          mode = "bridge"
          port "http" {{ to = 8080 }}
        }}
        {}
        task "t" {{
          kill_timeout = "1s"
          {task}
          resources {{
            cpu    = 100
            memory = 256
          }}
        }}
      }}
    }}"#,
        service.unwrap_or_default()
    );
    let file = cluster.lab.dir().join(format!("{name}.nomad.hcl"));
    fs::write(&file, text)?;
    cluster.meshctl(&["job", "run", "-detach", &file.to_string_lossy()]).map(drop)
}

fn answer(cluster: &Cluster, job: &str, port: u16, wanted: &str) -> Result<String> {
    let url = format!("http://{}:{port}/", cluster.nodes[0].address);
    let answer = wait_for(&format!("port {port} to answer"), TIMEOUT, || {
        cluster.client.run(&["curl", "-sf", "--max-time", "2", &url]).map(Some)
    });
    let answer = answer.with_context(|| diagnosis(cluster, job).unwrap_or_else(|error| format!("{error:#}")))?;
    ensure!(answer.contains(wanted), "port {port} answered {answer:?}");
    Ok(answer.trim().to_owned())
}

/// The task's events and the routes, which the agents' logs do not show.
fn diagnosis(cluster: &Cluster, job: &str) -> Result<String> {
    let status = cluster.meshctl(&["alloc", "status", &allocation_id(cluster, job)?])?;
    Ok(format!("{status}\n{}", cluster.meshctl(&["route"])?))
}

fn allocation_id(cluster: &Cluster, job: &str) -> Result<String> {
    let path = format!("/v1/job/{job}/allocations");
    let allocs: Value = serde_json::from_str(&cluster.meshctl(&["operator", "api", &path])?)?;
    Ok(allocs[0]["ID"].as_str().context("no allocation")?.to_owned())
}

fn output_of(cluster: &Cluster, job: &str, wanted: &str) -> Result<String> {
    let log = wait_for("the script's output", TIMEOUT, || {
        let log = cluster.meshctl(&["alloc", "logs", &allocation_id(cluster, job)?])?;
        Ok(log.contains(wanted).then_some(log))
    })?;
    Ok(log.lines().collect::<Vec<_>>().join(", "))
}
