//! The web server and the HTTP load of the benchmarks that run in a lab.

use anyhow::{Context, Result, ensure};
use bench_report::Sample;
use netns::Machine;
use std::process::Stdio;
use std::time::{Duration, Instant};

/// The configuration of the web server at the end of every way. nginx deletes its pid file when it ends, so that file
/// must be one of its own.
pub const WEB_CONFIG: &str = r#"
daemon off;
master_process off;
pid /tmp/meshctl-lab-nginx.pid;
error_log stderr;
events { worker_connections 4096; }
http {
  client_body_temp_path /tmp;
  proxy_temp_path /tmp;
  fastcgi_temp_path /tmp;
  uwsgi_temp_path /tmp;
  scgi_temp_path /tmp;
  access_log off;
  keepalive_requests 1000000;
  server {
    listen 8080 backlog=4096;
    location / { return 200 "ok"; }
    location = /kilobyte { return 200 "KILOBYTE"; }
    location = /large { sendfile on; alias LARGE_FILE; }
    # `return` would answer before the body has arrived.
    location = /upload {
      client_body_buffer_size 2m;
      proxy_pass_request_body off;
      proxy_set_header Content-Length "";
      proxy_pass http://127.0.0.1:8080/;
    }
  }
}
"#;
pub const LARGE_BYTES: usize = 1_000_000;
pub const WEB_PORT: u16 = 8080;

/// A job with the web server on the second node. Its port is `http`; `ports` and `services` are HCL.
pub fn job(name: &str, ports: &str, services: &str) -> String {
    let config = WEB_CONFIG.replace("LARGE_FILE", "/local/large").replace("KILOBYTE", &"x".repeat(1000));
    format!(
        r#"
job "{name}" {{
  group "web" {{
    constraint {{
      attribute = "${{node.unique.name}}"
      value     = "n2"
    }}
    network {{
      mode = "bridge"
      port "http" {{ to = {WEB_PORT} }}
      {ports}
    }}
{services}
    task "nginx" {{
      driver = "exec"
      config {{
        command = "/bin/sh"
        args    = ["-c", "head -c {LARGE_BYTES} /dev/zero > /local/large && exec /usr/sbin/nginx -e stderr -c /local/nginx.conf"]
      }}
      template {{
        destination = "local/nginx.conf"
        data        = <<CONF{config}CONF
      }}
      # As much weight as the other ways' servers, which run outside any cgroup.
      resources {{
        cpu    = 1024
        memory = 64
      }}
    }}
  }}
}}
"#
    )
}

/// Requests per second, and the CPU time of each. That is the whole machine's: the kernel forwards packets in whichever
/// process sends them.
pub fn wrk(client: &Machine, url: &str, arguments: &[&str], seconds: &str) -> Result<Sample> {
    // wrk itself counts in whole seconds. It reports when interrupted.
    let wrk = ["timeout", "--preserve-status", "--signal=INT", seconds, "wrk", "-t1", "-d9s"];
    let before = busy_time()?;
    let output = client.run(&[&wrk[..], arguments, &[url]].concat())?;
    let busy = busy_time()?.saturating_sub(before);
    let rate = output.lines().find_map(|line| line.strip_prefix("Requests/sec:")?.trim().parse().ok());
    let requests = output.lines().find_map(|line| line.split_once(" requests in ")?.0.trim().parse().ok());
    let counted = rate.zip(requests).filter(|(_, requests)| *requests > 0 && !output.contains("Non-2xx"));
    let (rate, requests) = counted.with_context(|| format!("unexpected output of wrk for {url}: {output}"))?;
    Ok(Sample::new(rate).with_cpu(busy, requests))
}

/// Like [`wrk`] with keep-alive connections, but without the time that opening them takes: a baseline's TLS handshakes can fill
/// most of a short sample.
pub fn wrk_when_connected(client: &Machine, url: &str, connections: u32, length: Duration) -> Result<Sample> {
    /// Enough for a handshake with client certificates in OpenSSL 3.0.
    const WARM_UP_EACH: Duration = Duration::from_millis(25);
    let mut command = client.command(&["wrk", "-t1", "-d9s", &format!("-c{connections}"), url]);
    let wrk = command.stdout(Stdio::piped()).spawn().context("failed to start wrk")?;
    let progress = |after| {
        std::thread::sleep(after);
        anyhow::Ok((Instant::now(), write_calls(wrk.id())?, busy_time()?))
    };
    let before = progress(WARM_UP_EACH * connections);
    let after = progress(length);
    netns::sh(&format!("kill -INT {}", wrk.id()))?;
    let output = String::from_utf8(wrk.wait_with_output()?.stdout)?;
    let before = before?;
    let after = after?;
    let time = after.0 - before.0;
    let requests = after.1 - before.1;
    let busy = after.2.saturating_sub(before.2);
    let has_failures = output.contains("Non-2xx") || output.contains("Socket errors");
    ensure!(requests > 0 && !has_failures, "unexpected output of wrk for {url}: {output}");
    Ok(Sample::new(requests as f64 / time.as_secs_f64()).with_cpu(busy, requests))
}

/// wrk makes one for each request.
fn write_calls(pid: u32) -> Result<u64> {
    let io = std::fs::read_to_string(format!("/proc/{pid}/io")).context("failed to read wrk's counters")?;
    let calls = io.lines().find_map(|line| line.strip_prefix("syscw: ")?.parse().ok());
    calls.with_context(|| format!("unexpected format of /proc/{pid}/io"))
}

/// The time that all CPUs have worked for this machine.
fn busy_time() -> Result<Duration> {
    /// The columns user, nice, system, irq and softirq.
    const BUSY: [usize; 5] = [1, 2, 3, 6, 7];
    const TICK: Duration = Duration::from_millis(10);
    let stat = std::fs::read_to_string("/proc/stat").context("failed to read /proc/stat")?;
    let columns: Vec<&str> = stat.split_whitespace().collect();
    let ticks: Option<u64> = BUSY.iter().map(|column| columns.get(*column)?.parse::<u64>().ok()).sum();
    Ok(TICK.mul_f64(ticks.context("unexpected format of /proc/stat")? as f64))
}
