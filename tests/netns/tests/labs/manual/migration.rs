//! The migration guide's side-by-side way under load, with real Nomad and Consul, Traefik for fabio and HAProxy for an ALB.

use super::{COMMAND_TIMEOUT, MACHINES, connect, installed, run};
use anyhow::{Context, Result, ensure};
use netns::host::Host;
use netns::{Lab, Machine, Process, artifacts, wait_for};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const GUIDE: &str = include_str!("../../../../../docs/install/migration.md");

const CONSUL: &str = r#"
data_dir             = "/run/old/consul"
bind_addr            = "ADDRESS"
retry_join           = ["10.0.0.1"]
disable_update_check = true
"#;

const NOMAD: &str = r#"
data_dir             = "/run/old/nomad"
disable_update_check = true
advertise {
  http = "ADDRESS"
  rpc  = "ADDRESS"
  serf = "ADDRESS"
}
"#;

/// Without the list, Nomad would ask the clouds' metadata addresses.
const NOMAD_CLIENT: &str = r#"
client {
  enabled           = true
  servers           = ["10.0.0.1"]
  network_interface = "eth0"
  cpu_total_compute = 4000
  options = {
    "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean"
    "driver.allowlist"     = "raw_exec"
  }
}
"#;

const RAW_EXEC: &str = "plugin \"raw_exec\" {\nconfig {\nenabled = true\n}\n}\n";

const JOB: &str = r#"
job "NAME" {
  group "NAME" {
    count          = 2
    shutdown_delay = "5s"
    update { min_healthy_time = "3s" }
    network {
      port "http" {}
    }
    service {
      name = "NAME"
      port = "http"
      tags = ["urlprefix-NAME.test/", "traefik.enable=true", "traefik.http.routers.NAME.rule=Host(`NAME.test`)"]
      check {
        type     = "tcp"
        interval = "1s"
        timeout  = "1s"
      }
    }
    task "httpd" {
      driver = "raw_exec"
      config {
        command = "/bin/busybox"
        args    = ["httpd", "-f", "-p", "${NOMAD_PORT_http}", "-h", "/usr/local/www"]
      }
    }
  }
}
"#;

/// Says which side it runs on, and calls the service that the query names.
const PAGE: &str = r#"#!/bin/sh
side=nomad
[ "$NOMAD_PORT_http" -lt 26000 ] || side=meshctl
printf 'Content-Type: text/plain\r\n\r\n%s@%s ' "$NOMAD_JOB_NAME" $side
[ -n "$QUERY_STRING" ] || exit 0
set -- $(dig +short SRV "$QUERY_STRING.service.consul")
curl -sSf -m 10 "http://$4:$3/cgi-bin/page" 2>&1
"#;

/// Like an ALB, it tries no request twice.
const HAPROXY: &str = "
global
  stats socket /run/haproxy.sock level admin
listen alb
  bind :80
  mode http
  retries 0
  timeout connect 10s
  timeout client 30s
  timeout server 30s
  server old1 10.0.0.11:9999
  server old2 10.0.0.12:9999
  server new1 10.0.0.11:10999 disabled
  server new2 10.0.0.12:10999 disabled
";

/// The guide's block of code that has this text. This machine has too little to reserve.
fn block(text: &str) -> Result<String> {
    let found = GUIDE.split("```").skip(1).step_by(2).find(|block| block.contains(text));
    let (_, code) =
        found.and_then(|block| block.split_once('\n')).with_context(|| format!("the guide lacks `{text}`"))?;
    Ok(match code.split_once("  reserved {") {
        Some((before, rest)) => format!("{before}{}", rest.split_once("}\n").context("an open block")?.1),
        None => code.to_owned(),
    })
}

fn write(host: &Host<'_>, path: &str, text: &str) -> Result<()> {
    host.run(&format!("mkdir -p $(dirname {path}); rm -f {path}; cat > {path} <<'END'\n{text}\nEND")).map(drop)
}

fn start_old_stack(host: &Host<'_>, address: &str, is_server: bool) -> Result<Vec<Process>> {
    for (name, version) in artifacts::OLD_STACK {
        host.run(&format!("ln -s {:?} /usr/local/bin/", artifacts::tool(&format!("{name}-{version}/bin/{name}"))))?;
    }
    write(host, "/etc/consul.d/consul.hcl", &CONSUL.replace("ADDRESS", address))?;
    write(host, "/etc/nomad.d/nomad.hcl", &NOMAD.replace("ADDRESS", address))?;
    host.run("install -d -o nobody /run/old")?;
    let role = if is_server { "-server -bootstrap-expect 1" } else { "" };
    // As an ordinary user, Nomad leaves the machine's cgroups alone.
    let mut commands = vec![
        ("consul", format!("consul agent -config-dir /etc/consul.d {role}")),
        (
            "nomad",
            format!("setpriv --reuid nobody --regid nogroup --clear-groups nomad agent -config /etc/nomad.d {role}"),
        ),
    ];
    if !is_server {
        write(host, "/etc/nomad.d/client.hcl", &format!("{NOMAD_CLIENT}{RAW_EXEC}"))?;
        write(host, "/etc/nomad.d/guide.hcl", &block("# Nomad's client")?)?;
        write(host, "/etc/fabio/fabio.properties", "proxy.addr = :9999")?;
        write(host, "/etc/resolv.conf", "nameserver 127.0.0.1")?;
        write(host, "/run/servers", "server=/consul/127.0.0.1#8600")?;
        write(host, "/usr/local/www/cgi-bin/page", PAGE)?;
        host.run("chmod +x /usr/local/www/cgi-bin/page")?;
        let dnsmasq =
            "dnsmasq -k -C /dev/null -x /run/dnsmasq.pid --no-resolv -z -a 127.0.0.1 --servers-file=/run/servers";
        let traefik = "traefik --global.checknewversion=false --entrypoints.web.address=:9999 \
                       --providers.providersthrottleduration=100ms --providers.consulcatalog.exposedbydefault=false \
                       --providers.consulcatalog.refreshinterval=500ms";
        commands.extend([("dnsmasq", dnsmasq.to_owned()), ("traefik", traefik.to_owned())]);
    }
    let spawn = |(name, command)| {
        host.spawn(&format!("{}-{name}", host.machine.name()), &format!("cd /run; TMPDIR=/run/old exec {command}"))
    };
    commands.into_iter().map(spawn).collect()
}

/// Steps 1 to 3. Returns what a shell on the first server needs from then on.
fn start_meshctl(hosts: &[Host<'_>]) -> Result<String> {
    let secret = hosts[0].run("meshctl server secret")?;
    for (host, (name, address, _)) in hosts.iter().zip(MACHINES).take(3) {
        let settings = block("# meshctl: /etc/meshctl/server.hcl")?;
        write(host, "/etc/meshctl/server.hcl", &settings.replace("\"10.0.0.1\"", &format!("{address:?}")))?;
        run(
            host,
            name,
            &format!(
                "(umask 077; echo {} > /etc/meshctl/secret); systemctl enable --now meshctl-server",
                secret.trim()
            ),
        )?;
    }
    let tokens = block("-name migration")?;
    let (first, second) = tokens.split_at(tokens.find("export MESHCTL_TOKEN").context("no token")?);
    let created = wait_for("a leader", COMMAND_TIMEOUT, || hosts[0].run(first).map(Some))?;
    let secret_id =
        created.lines().find(|line| line.starts_with("Secret ID")).and_then(|line| line.split(' ').next_back());
    let secret_id = secret_id.context("no secret ID")?;
    let exports = tokens.lines().filter(|line| line.starts_with("export"));
    let shell = exports.collect::<Vec<_>>().join("\n").replace("SECRET_ID", secret_id);
    let join_token = hosts[0].run(&format!("{shell}\n{}", second.replace("SECRET_ID", secret_id)))?;

    for host in &hosts[3..] {
        // The guide has the reader edit the translation, and shows the result.
        host.run(&block("meshctl migrate config")?)?;
        write(host, "/etc/meshctl/agent.hcl", &(block("# meshctl: /etc/meshctl/agent.hcl")? + RAW_EXEC))?;
        run(host, host.machine.name(), &block("JOIN_TOKEN")?.replace("JOIN_TOKEN", join_token.trim()))?;
        wait_for("Consul's names", COMMAND_TIMEOUT, || {
            Ok(host.run("dig +short @127.0.0.1 -p 9600 web.service.consul")?.find("10.0.0.1"))
        })?;
        write(host, "/run/servers", &block("server=/consul/")?)?;
        host.run("kill -HUP $(cat /run/dnsmasq.pid)")?;
    }
    // The old clusters have no ACLs here.
    run(&hosts[0], "import", &format!("{shell}\n{}", block("-dry-run")?.replace('…', "")))?;
    Ok(shell)
}

fn call(client: &Machine, at: &str, service: &str, other: &str) -> Result<String> {
    let url = format!("http://{at}/cgi-bin/page?{other}");
    let answer =
        client.run(&["curl", "-sSf", "--noproxy", "*", "-m", "20", "-H", &format!("Host: {service}.test"), &url])?;
    ensure!(answer.starts_with(service) && answer.contains(&format!(" {other}@")), "{service}: {answer}");
    Ok(answer.trim().to_owned())
}

fn migrate(hosts: &[Host<'_>], balancer: &Host<'_>) -> Result<()> {
    let client = &balancer.machine;
    let shell = start_meshctl(hosts)?;
    let follow =
        |text: &str, job: &str| run(&hosts[0], "moves", &format!("{shell}\n{}", block(text)?.replace("web", job)));
    follow("route add fabio", "web")?;
    for node in ["10.0.0.11:10999", "10.0.0.12:10999"] {
        wait_for(node, COMMAND_TIMEOUT, || call(client, node, "web", "api").map(Some))?;
    }
    let switch = "enable server alb/new1; enable server alb/new2; disable server alb/old1; disable server alb/old2";
    balancer.run(&format!("echo '{switch}' | socat - /run/haproxy.sock"))?;

    for (text, job, expected) in [
        ("meshctl job start", "web", "web@meshctl api@nomad"),
        ("meshctl job start", "api", "web@meshctl api@meshctl"),
        ("route del", "web", "web@nomad api@meshctl"),
    ] {
        follow(text, job)?;
        wait_for("the old instances to end", COMMAND_TIMEOUT, || {
            let listeners = hosts[3].run("ss -Hltnp")? + &hosts[4].run("ss -Hltnp")?;
            Ok((listeners.lines().filter(|line| line.contains("busybox")).count() == 4).then_some(()))
        })?;
        let answer = call(client, "127.0.0.1", "web", "api")?;
        ensure!(answer == expected, "{answer}");
    }

    // The old instances of a job with data have ended before the new ones start.
    write(&hosts[0], "/run/db.nomad.hcl", &JOB.replace("NAME", "db"))?;
    let import = "meshctl migrate import -nomad-address http://127.0.0.1:4646 -only jobs";
    run(&hosts[0], "moves", &format!("{shell}\nnomad job run db.nomad.hcl; {import} || true"))?;
    let checked = "! nomad job status db | grep -E '(run|stop) +running' && meshctl job start";
    run(&hosts[0], "moves", &format!("{shell}\n{}", block("job allocs")?.replace("meshctl job start", checked)))?;

    // This is why the old ingress has to leave the load balancer.
    ensure!(call(client, "10.0.0.11:9999", "api", "web").is_err_and(|error| format!("{error:#}").contains("404")));
    Ok(())
}

#[test]
#[ignore = "slow: it runs Nomad, Consul and a cluster of five machines; needs lab, old-stack, haproxy, dnsmasq, socat"]
fn services_move_and_one_moves_back_without_a_failed_request() -> Result<()> {
    let mut lab = Lab::new("migration")?;
    move_under_load(&lab)?;
    lab.passed();
    Ok(())
}

fn move_under_load(lab: &Lab) -> Result<()> {
    let switch = lab.machine("switch")?;
    switch.sh("ip link add br0 up type bridge")?;
    let mut hosts = Vec::new();
    let mut processes = Vec::new();
    for (name, address, role) in MACHINES {
        let host = installed(lab, name, role)?;
        connect(&host.machine, address, &switch)?;
        if name == "s1" || role == "agent" {
            processes.extend(start_old_stack(&host, address, role == "server")?);
        }
        hosts.push(host);
    }
    let balancer = Host::new(lab, "alb", None, &lab.dir().join("alb-files"))?;
    connect(&balancer.machine, "10.0.0.100", &switch)?;
    write(&balancer, "/run/haproxy.cfg", HAPROXY)?;
    processes.push(balancer.spawn("haproxy", "exec haproxy -f /run/haproxy.cfg")?);
    wait_for("Nomad", COMMAND_TIMEOUT, || {
        Ok((hosts[0].run("nomad node status")?.matches("ready").count() == 2).then_some(()))
    })?;
    for node in &hosts[3..] {
        wait_for("Nomad to find Consul", COMMAND_TIMEOUT, || {
            Ok(node.run("nomad node status -self -verbose")?.find("consul.version"))
        })?;
    }
    for job in ["web", "api"] {
        write(&hosts[0], &format!("/run/{job}.nomad.hcl"), &JOB.replace("NAME", job))?;
        run(&hosts[0], "jobs", &format!("nomad job run {job}.nomad.hcl"))?;
    }

    let is_over = &AtomicBool::new(false);
    let client = &balancer.machine;
    let load = |service, other| {
        let mut requests = 0;
        while !is_over.load(Ordering::Relaxed) {
            call(client, "127.0.0.1", service, other).with_context(|| format!("request {requests} has failed"))?;
            requests += 1;
            std::thread::sleep(Duration::from_millis(30));
        }
        println!("{service}: {requests} requests, and none has failed");
        Ok(())
    };
    std::thread::scope(|threads| {
        let loads =
            [("web", "api"), ("api", "web")].map(|(service, other)| threads.spawn(move || load(service, other)));
        let migrated = migrate(&hosts, &balancer);
        is_over.store(true, Ordering::Relaxed);
        migrated.and(loads.into_iter().try_for_each(|load| load.join().expect("the load has panicked")))
    })
}
