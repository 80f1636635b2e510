//! What operators see of traffic while it happens: `meshctl route` with its subcommands, and the agent's metrics.

use super::{APPLIANCE, CLIENT, CLIENT_IPV6, NODES, Services, TIMEOUT, edge_ipv6};
use anyhow::{Context, Result, ensure};
use netns::traffic::echo::{EchoReply, Line, by_tcp};
use netns::wait_for;
use serde_json::Value;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

const SERVICE: &str = "boxed";

pub fn all(lab: &Services) -> Result<()> {
    services(lab).context("route list and route show")?;
    for (client, node) in [(IpAddr::from(CLIENT), IpAddr::from(NODES[0])), (CLIENT_IPV6.into(), edge_ipv6(0))] {
        flows(lab, client, SocketAddr::new(node, 7000)).context("route flows")?;
    }
    rates(lab).context("route top and route watch")?;
    from_inside(lab).context("a connection between tasks")?;
    refused(lab).context("a connection that is refused")?;
    events(lab).context("route flows -follow")?;
    metrics(lab).context("metrics")
}

fn services(lab: &Services) -> Result<()> {
    let list = lab.route(0, &["list"])?;
    let listed = list.as_array().into_iter().flatten().find(|service| service["name"] == SERVICE);
    let shown = &lab.route(0, &["show", SERVICE])?["services"][0];
    ensure!(listed.is_some_and(|listed| listed["vip"] == shown["vip"]), "{list}, {shown}");
    let text = lab.cluster.meshctl_on(lab.node(0), &["route", "show", SERVICE])?;
    let instances = lab.plain.iter().filter(|one| text.lines().any(|line| line.contains(&one.name)));
    ensure!(instances.count() == lab.plain.len() && text.contains(" active "), "{text}");
    Ok(())
}

/// An open connection is listed at its instance's node, with its client's address in either family.
fn flows(lab: &Services, client: IpAddr, edge: SocketAddr) -> Result<()> {
    let mut line = Line::open(&lab.client(), 26_000, edge)?;
    // The third packet confirms the flow.
    let reply = [line.request()?, line.request()?];
    let EchoReply { by, .. } = &reply[0];
    let instance = lab.plain.iter().find(|one| one.name == *by).context("an unknown instance")?;
    for filter in [&["--client", &client.to_string()][..], &["--backend", &instance.address.ip().to_string()]] {
        let report = lab.route(instance.node, &[&["flows", "--limit", "100000"], filter].concat())?;
        let mut flows = report["flows"].as_array().into_iter().flatten();
        let is_it = |flow: &&Value| {
            flow["client"] == client.to_string() && flow["client_port"] == 26_000 && flow["state"] == "open"
        };
        let flow = flows.find(is_it).with_context(|| format!("{client} is not in {report}"))?;
        ensure!(flow["backend_port"] == 7000 && flow["dialled_port"] == 7000, "{flow}");
    }
    Ok(())
}

fn rates(lab: &Services) -> Result<()> {
    for (what, name) in [("top", "busiest instance"), ("watch", "service")] {
        let words = ["route", what, "--interval", "300ms", "--count", "1", "--json", SERVICE];
        let output = under_traffic(|| dial_edge(lab), || lab.cluster.meshctl_on(lab.node(0), &words))?;
        let rates: Value = serde_json::from_str(output.trim())?;
        ensure!(rates[0]["service"] == SERVICE && rates[0]["new_flows"].as_f64() > Some(0.0), "no {name}: {output}");
    }
    Ok(())
}

/// A connection that a task keeps open is listed at its node, and what it sends counts at once.
fn from_inside(lab: &Services) -> Result<()> {
    let task = &lab.plain[0];
    let mut line = Line::open(&task.namespace, 0, lab.vip)?;
    let reply = line.request()?;
    let report = lab.route(task.node, &["flows", "--limit", "100000", "--client", &task.address.ip().to_string()])?;
    let mut flows = report["flows"].as_array().into_iter().flatten();
    let flow = flows.find(|flow| flow["client_port"] == reply.client.port() && flow["sent"].is_u64());
    let flow = flow.with_context(|| format!("{reply:?} is not in {report}"))?;
    ensure!(flow["sent"] == "who?\n".len() && flow["dialled"] == lab.vip.ip().to_string(), "{flow}");
    // A busy node lists open connections less often than it is asked.
    let words = ["route", "top", "--interval", "1s", "--count", "5", "--json", SERVICE];
    let has_traffic =
        |rates: &str| serde_json::from_str::<Value>(rates).is_ok_and(|rates| rates[0]["bytes"].as_f64() > Some(0.0));
    let look = || -> Result<Option<()>> {
        let reply = lab.cluster.meshctl_on(lab.node(task.node), &words)?;
        Ok(reply.lines().any(has_traffic).then_some(()))
    };
    under_traffic(|| line.request().map(drop), || wait_for("its traffic to be counted", TIMEOUT, look))
}

/// A task dials a service whose instance does not listen.
fn refused(lab: &Services) -> Result<()> {
    let task = &lab.plain[0];
    let instance = format!("{}:9", APPLIANCE.ip());
    lab.cluster.meshctl(&["service", "register", "deaf", "--instance", &instance])?;
    let look = || Ok(lab.route(task.node, &["show", "deaf"]).ok().map(|mut report| report["services"][0].take()));
    let service = wait_for("the node to know of it", TIMEOUT, look)?;
    let vip: IpAddr = service["vip"].as_str().context("no VIP")?.parse()?;
    ensure!(by_tcp(&task.namespace, 0, SocketAddr::new(vip, 9)).is_err(), "who listens there?");
    let reply = lab.route(task.node, &["show", "deaf"])?;
    ensure!(reply["services"][0]["backends"][0]["resets"] == 1, "{reply}");
    lab.cluster.meshctl(&["service", "deregister", "deaf", "--instance", &instance]).map(drop)
}

fn events(lab: &Services) -> Result<()> {
    let client = CLIENT.to_string();
    let words = ["flows", "--follow", "--limit", "1", "--client", &client, "--service", SERVICE, "--verdict", "led"];
    let event = under_traffic(|| dial_edge(lab), || lab.route(0, &words))?;
    ensure!(event["opens"] == true && event["service"] == SERVICE && event["backend"].is_string(), "{event}");
    Ok(())
}

fn metrics(lab: &Services) -> Result<()> {
    let page = lab.cluster.meshctl_on(lab.node(0), &["operator", "api", "/v1/metrics?format=prometheus"])?;
    for wanted in [
        "meshctl_route_new_flows_total{service=\"boxed\"",
        "meshctl_route_table_capacity{table=\"outside_ports\"} 4536",
    ] {
        ensure!(page.contains(wanted), "{wanted} is not in {page}");
    }
    Ok(())
}

/// A client outside connects to the service.
fn dial_edge(lab: &Services) -> Result<()> {
    by_tcp(&lab.client(), 0, SocketAddr::new(NODES[0].into(), 7000)).map(drop)
}

/// Runs `look` while `traffic` happens, again and again.
fn under_traffic<T>(mut traffic: impl FnMut() -> Result<()> + Send, look: impl FnOnce() -> Result<T>) -> Result<T> {
    let seen = AtomicBool::new(false);
    thread::scope(|scope| {
        let traffic = scope.spawn(|| -> Result<()> {
            while !seen.load(Ordering::Relaxed) {
                traffic()?;
            }
            Ok(())
        });
        let found = look();
        seen.store(true, Ordering::Relaxed);
        traffic.join().ok().context("the clients' thread panicked")??;
        found
    })
}
