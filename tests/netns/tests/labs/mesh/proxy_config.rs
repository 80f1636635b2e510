//! The keys of `config` in a job's `proxy` and `upstreams` take effect, and those that have none are named.

use anyhow::{Context, Result, ensure};
use netns::app::{self, App};
use netns::mesh::{TIMEOUT, connect, get, requests, wait_for_status};
use netns::{Cluster, Machine, wait_for};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// Services with the `config` of their own proxy, and that of the caller's upstream to them.
const SERVICES: [(&str, &str, &str); 7] = [
    ("config-request", "protocol = \"http\"\nlocal_request_timeout_ms = 500", ""),
    ("config-idle", "protocol = \"http\"\nlocal_idle_timeout_ms = 500", ""),
    ("config-inbound", "max_inbound_connections = 1", ""),
    ("config-outbound", "", "limits {\nmax_connections = 1\n}"),
    ("config-local-connect", "local_connect_timeout_ms = 7000", ""),
    ("config-connect", "", "connect_timeout_ms = 7000"),
    (EJECTING, "", "protocol = \"http\"\npassive_health_check {\nmax_failures = 1\n}"),
];
/// It has a second instance, which answers with status 500.
const EJECTING: &str = "config-ejecting";
const CALLER: &str = "config-caller";
const FIRST_UPSTREAM_PORT: u16 = 9001;
/// More than twice the default, so that a busy machine cannot be mistaken for the setting.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(7);
/// How long a connection beyond a limit is seen to wait.
const OBSERVED_WAIT: Duration = Duration::from_secs(2);

const WITHOUT_EFFECT: &str = r#"
Kind = "service-defaults"
Name = "config-warned"
UpstreamConfig {
  Defaults {
    Limits { MaxConnections = 1 }
    PassiveHealthCheck {
      Interval           = "5s"
      MaxEjectionPercent = 10
      MaxFailures        = 2
    }
  }
}"#;

pub fn timeouts_and_limits_take_effect(cluster: &Cluster) -> Result<()> {
    let caller = start(cluster)?;
    for service in ["config-request", "config-idle"] {
        wait_for_status(&caller, upstream(service)?, "/work/10000", 504).context(service)?;
    }
    for service in ["config-inbound", "config-outbound"] {
        a_second_connection_waits(&caller, upstream(service)?).context(service)?;
    }
    one_failure_ejects(&caller, upstream(EJECTING)?).context(EJECTING)?;
    // The program's port as its proxy dials it, and the sidecar port.
    for (service, packets) in
        [("config-local-connect", "-d 127.0.0.1 -p tcp --dport 8080"), ("config-connect", "-p tcp --dport 21000")]
    {
        app::instance(cluster, service)?.network.sh(&format!("iptables -A INPUT {packets} -j DROP"))?;
        let began = Instant::now();
        let failure = get(&caller, upstream(service)?, "/").err().context("the instance has answered")?;
        let is_reset = format!("{failure:#}").contains("reset");
        ensure!(is_reset && began.elapsed() >= CONNECT_TIMEOUT, "{service}: after {:?}: {failure:#}", began.elapsed());
    }
    Ok(())
}

pub fn keys_without_effect_are_named(cluster: &Cluster) -> Result<()> {
    let entry = cluster.lab.dir().join("config-warned.hcl");
    std::fs::write(&entry, WITHOUT_EFFECT)?;
    let printed = with_warnings(cluster, &["config", "write", &entry.display().to_string()])?;
    for field in ["Limits", "PassiveHealthCheck.Interval", "PassiveHealthCheck.MaxEjectionPercent"] {
        ensure!(printed.contains(&format!("Defaults.{field} is stored but has no effect")), "{printed}");
    }
    ensure!(!printed.contains("MaxFailures"), "{printed}");

    let upstream =
        upstream_block("db", FIRST_UPSTREAM_PORT, "limits {\nmax_pending_requests = 1\nmax_connections = 1\n}");
    let connect = connect_block("handshake_timeout_ms = 1", &upstream);
    let job = App { count: 0, service_hcl: &connect, ..App::named("config-warned") }.write(cluster)?;
    let printed = with_warnings(cluster, &["job", "run", "-detach", &job])?;
    let named = ["`handshake_timeout_ms`", "`limits.max_pending_requests`", "`limits.max_connections`"]
        .map(|key| printed.contains(key));
    ensure!(named == [true, true, false], "{printed}");
    Ok(())
}

/// Returns the caller's network, once every upstream answers.
fn start(cluster: &Cluster) -> Result<Machine> {
    let blocks = SERVICES.map(|(_, config, _)| connect_block(config, ""));
    let on_n2 = |name, connect| App { node: Some("n2"), service_hcl: connect, ..App::named(name) };
    let mut apps: Vec<_> =
        SERVICES.iter().zip(&blocks).map(|((name, ..), connect)| on_n2(*name, connect.as_str())).collect();
    let without_config = connect_block("", "");
    apps.push(App {
        service: Some(EJECTING),
        env: &[("LAB_STATUS", "500")],
        ..on_n2("config-failing", &without_config)
    });
    let upstreams =
        SERVICES.iter().zip(FIRST_UPSTREAM_PORT..).map(|((name, _, config), port)| upstream_block(name, port, config));
    let connect = connect_block("", &upstreams.collect::<String>());
    apps.push(App { node: Some("n1"), ..on_n2(CALLER, &connect) });
    cluster.meshctl(&["intention", "create", CALLER, "*"])?;
    app::submit_together(cluster, "config", &apps)?;
    let caller = app::instance(cluster, CALLER)?.network;
    // A call would leave a tunnel in the pool, and the next one would not connect.
    App::named("config-connect").wait_until_routed(cluster)?;
    for (service, ..) in SERVICES.iter().filter(|(service, ..)| *service != "config-connect") {
        wait_for_status(&caller, upstream(service)?, "/health", 200).context(*service)?;
    }
    Ok(caller)
}

fn connect_block(config: &str, upstreams: &str) -> String {
    format!("connect {{\nsidecar_service {{\nproxy {{\nconfig {{\n{config}\n}}\n{upstreams}}}\n}}\n}}")
}

fn upstream_block(service: &str, port: u16, config: &str) -> String {
    format!("upstreams {{\ndestination_name = {service:?}\nlocal_bind_port = {port}\nconfig {{\n{config}\n}}\n}}\n")
}

fn upstream(service: &str) -> Result<SocketAddr> {
    let found = SERVICES.iter().zip(FIRST_UPSTREAM_PORT..).find(|((name, ..), _)| *name == service);
    Ok(([127, 0, 0, 1], found.context("no such upstream")?.1).into())
}

fn a_second_connection_waits(caller: &Machine, to: SocketAddr) -> Result<()> {
    let mut first = connect(caller, to)?;
    first.get("/")?;
    std::thread::scope(|scope| {
        let second = scope.spawn(|| get(caller, to, "/"));
        std::thread::sleep(OBSERVED_WAIT);
        ensure!(!second.is_finished(), "it has not waited");
        drop(first);
        let status = second.join().ok().context("the client panicked")??.status;
        ensure!(status == 200, "status {status}");
        Ok(())
    })
}

/// By default, it would take five.
fn one_failure_ejects(caller: &Machine, to: SocketAddr) -> Result<()> {
    wait_for("requests on one connection to reach both instances", TIMEOUT, || {
        let responses = requests(caller, to, "GET", "/health", 10)?;
        let instances: BTreeSet<_> = responses.iter().filter_map(|response| response.body.split(' ').next()).collect();
        Ok((instances.len() == 2).then_some(()))
    })?;
    let statuses: Vec<u16> = requests(caller, to, "GET", "/", 20)?.iter().map(|response| response.status).collect();
    ensure!(statuses.iter().filter(|status| **status != 200).eq(&[500]), "{statuses:?}");
    Ok(())
}

/// Runs `meshctl`, and returns both of its streams.
fn with_warnings(cluster: &Cluster, words: &[&str]) -> Result<String> {
    let output = cluster.servers[0].machine.command(&[&[&*cluster.binary()], words].concat()).output()?;
    let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(output.status.success(), "{printed}");
    Ok(printed)
}
