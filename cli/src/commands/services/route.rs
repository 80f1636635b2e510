//! `meshctl route`: shows what this node's data path does with services, as the agent reads it from the
//! kernel's maps.

use crate::client::{Endpoint, encode};
use crate::output::{columns, human_bytes, print_json, row, short_id};
use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use nomad_api::routes::{
    FlowReport, FrontendSource, HttpRoute, RouteBackend, RouteEvent, RouteFrontend, RouteReport, RouteService,
    TraceReport,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, IsTerminal, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};
use usertext::escape::single_line;

#[derive(Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Options {
    #[command(subcommand)]
    command: Option<Command>,
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Show one service only
    service: Option<String>,
}

#[derive(Subcommand)]
enum Command {
    /// List the services, one per line
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Show a service's frontends and instances, with each instance's actual and weighted share of new flows
    Show {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// The service's name
        service: String,
    },
    /// Show live traffic rates per service
    Watch(WatchOptions),
    /// Show live traffic rates per instance, busiest first
    Top(WatchOptions),
    /// Show how this node handles a packet, by running the loaded program on a synthetic one
    Trace(TraceOptions),
    /// List flows to this node's instances and its own TCP connections to services, latest first; or stream packet
    /// events
    Flows(FlowOptions),
    /// Show counters of dropped and specially handled packets by reason, since the maps were created
    Drops {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

#[derive(Args)]
struct WatchOptions {
    /// The time between samples
    #[arg(long, default_value = "1s", value_parser = usertext::scalar::duration)]
    interval: Duration,
    /// Exit after this many samples; 0 runs until interrupted
    #[arg(long, default_value_t = 0)]
    count: u32,
    /// Print one line of JSON per sample
    #[arg(long)]
    json: bool,
    /// Only this service
    service: Option<String>,
}

#[derive(Args)]
struct FlowOptions {
    /// Only from this client address
    #[arg(long)]
    client: Option<IpAddr>,
    /// Only to this destination address, before translation
    #[arg(long)]
    dialled: Option<IpAddr>,
    /// Only to this instance's address
    #[arg(long, conflicts_with = "follow")]
    backend: Option<IpAddr>,
    /// Only with this destination or instance port
    #[arg(long)]
    port: Option<u16>,
    /// Maximum number to show [default: 100, or no limit with --follow]
    #[arg(long)]
    limit: Option<usize>,
    /// Stream new flows, and dropped or specially handled packets
    #[arg(long)]
    follow: bool,
    /// Only this service
    #[arg(long, requires = "follow")]
    service: Option<String>,
    /// Only with this verdict: led, dropped, answered, passed, noted, or a reason that `route drops` shows [default:
    /// all but ordinary DNS queries]
    #[arg(long, requires = "follow")]
    verdict: Option<String>,
    /// Also show one in N packets of existing flows
    #[arg(long, requires = "follow", value_name = "N", default_value_t = 0)]
    every: u32,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Args)]
struct TraceOptions {
    /// The destination service, at the first address that `route show` lists
    #[arg(required_unless_present = "dst", conflicts_with = "dst")]
    service: Option<String>,
    /// The destination address
    #[arg(long, value_name = "IP:PORT")]
    dst: Option<SocketAddr>,
    /// The source address [default: an external client]
    #[arg(long, value_name = "IP:PORT")]
    src: Option<SocketAddr>,
    /// The protocol: tcp or udp
    #[arg(long, default_value = "tcp")]
    proto: String,
    /// A packet of an existing connection, instead of a SYN
    #[arg(long)]
    established: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub fn run(endpoint: &Endpoint, options: &Options) -> Result<()> {
    match &options.command {
        None => show(endpoint, options.service.as_deref(), options.json),
        Some(Command::List { json }) => list(endpoint, *json),
        Some(Command::Show { json, service }) => show(endpoint, Some(service), *json),
        Some(Command::Watch(repeat)) => watch_rates(endpoint, repeat, by_service),
        Some(Command::Top(repeat)) => watch_rates(endpoint, repeat, by_instance),
        Some(Command::Trace(options)) => trace(endpoint, options),
        Some(Command::Flows(options)) => flows(endpoint, options),
        Some(Command::Drops { json }) => drops(endpoint, *json),
    }
}

/// Prints one line per event, until the output is closed.
fn follow(endpoint: &Endpoint, options: &FlowOptions) -> Result<()> {
    let mut query = format!("every={}", options.every);
    for (name, address) in [("client", options.client), ("dialled", options.dialled)] {
        query.extend(address.map(|address| format!("&{name}={address}")));
    }
    query.extend(options.port.map(|port| format!("&port={port}")));
    for (name, text) in [("service", &options.service), ("verdict", &options.verdict)] {
        query.extend(text.as_ref().map(|text| format!("&{name}={}", encode(text))));
    }
    let lines = BufReader::new(endpoint.open(&format!("/v1/mesh/events?{query}"))?).lines();
    for line in lines.take(options.limit.unwrap_or(usize::MAX)) {
        let line = line.context("the agent closed the stream; try again")?;
        let rendered = if options.json { line } else { render_event(&serde_json::from_str(&line)?) };
        // The output may be closed.
        if writeln!(std::io::stdout(), "{}", single_line(&rendered)).is_err() {
            break;
        }
    }
    Ok(())
}

fn render_event(event: &RouteEvent) -> String {
    let RouteEvent { proto, client, dialled, service, verdict, reason, backend, opens, missed, .. } = event;
    let tuple = if proto.is_empty() { "a packet".to_owned() } else { format!("{proto} {client} -> {dialled}") };
    let service = if service.is_empty() { String::new() } else { format!(" ({service})") };
    let outcome = match backend {
        Some(backend) => format!("{} {backend}", if *opens { "new flow to" } else { "to" }),
        None => format!("{verdict}: {reason}"),
    };
    let missed = if *missed == 0 { String::new() } else { format!("  [{missed} events missed]") };
    format!("{tuple}{service}  {outcome}{missed}")
}

fn flows(endpoint: &Endpoint, options: &FlowOptions) -> Result<()> {
    if options.follow {
        return follow(endpoint, options);
    }
    let FlowOptions { client, dialled, backend, port, limit, .. } = options;
    let mut query = format!("limit={}", limit.unwrap_or(100));
    for (name, address) in [("client", client), ("dialled", dialled), ("backend", backend)] {
        query.extend(address.map(|address| format!("&{name}={address}")));
    }
    query.extend(port.map(|port| format!("&port={port}")));
    let report: FlowReport = get_from_agent(endpoint, &format!("/v1/mesh/flows?{query}"))?;
    if options.json {
        print_json(&serde_json::to_value(&report)?);
    } else {
        println!("{}", render_flows(&report));
    }
    Ok(())
}

fn render_flows(report: &FlowReport) -> String {
    let mut rows =
        vec![row(["Proto", "Client", "Destination", "Instance", "Ingress Node", "State", "Sent", "Received"])];
    for flow in &report.flows {
        let client = flow.client.map_or("<IPv6>".to_owned(), |client| client.to_string());
        let entry = flow.entry.map_or("this node".to_owned(), |entry| entry.to_string());
        let dialled = flow.dialled.map_or_else(|| format!("<IPv6 of {entry}>"), |dialled| dialled.to_string());
        let is_gone = flow.backend.is_unspecified();
        let backend = if is_gone { "<gone>".to_owned() } else { flow.backend.to_string() };
        let bytes = |bytes: Option<u64>| bytes.map(human_bytes).unwrap_or_default();
        let alias =
            if flow.seen_port == flow.client_port { String::new() } else { format!(" (as {})", flow.seen_port) };
        rows.push(vec![
            flow.proto.clone(),
            format!("{client}:{}{alias}", flow.client_port),
            format!("{dialled}:{}", flow.dialled_port),
            format!("{backend}:{}", flow.backend_port),
            entry,
            flow.state.clone(),
            bytes(flow.sent),
            bytes(flow.received),
        ]);
    }
    let (shown, matching) = (report.flows.len(), report.matching);
    format!("Node {}: {shown} of {matching} flows\n{}", report.node, columns(&rows))
}

/// Asks the node's agent.
fn get_from_agent<T: DeserializeOwned>(endpoint: &Endpoint, path: &str) -> Result<T> {
    endpoint
        .get_optional(path)?
        .context("this address is a server, which has no data path; run `meshctl route` on a node")
}

fn trace(endpoint: &Endpoint, options: &TraceOptions) -> Result<()> {
    let TraceOptions { src, proto, established, .. } = options;
    anyhow::ensure!(["tcp", "udp"].contains(&proto.as_str()), "invalid -proto `{proto}`: expected tcp or udp");
    let dst = options.dst.map_or_else(|| first_address(endpoint, options), Ok)?;
    let src = src.unwrap_or(if dst.is_ipv4() { EXTERNAL_CLIENT } else { EXTERNAL_CLIENT_V6 });
    let query = format!("src={src}&dst={dst}&proto={proto}&established={established}");
    let report: TraceReport = get_from_agent(endpoint, &format!("/v1/mesh/trace?{query}"))?;
    if options.json {
        print_json(&serde_json::to_value(&report)?);
    } else {
        println!("{}", render_trace(&report));
    }
    Ok(())
}

/// An address reserved for documentation, which no client has (RFC 5737, RFC 3849).
const EXTERNAL_CLIENT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 40_000);
const EXTERNAL_CLIENT_V6: SocketAddr =
    SocketAddr::new(IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)), 40_000);

/// A frontend of the service with this protocol, in the source's address family.
fn first_address(endpoint: &Endpoint, options: &TraceOptions) -> Result<SocketAddr> {
    let report = fetch(endpoint, options.service.as_deref())?;
    let is_match = |frontend: &&RouteFrontend| {
        frontend.proto == options.proto && options.src.is_none_or(|src| src.is_ipv4() == frontend.address.is_ipv4())
    };
    let frontends = report.services.iter().flat_map(|service| &service.frontends);
    let first = frontends.clone().filter(is_match).find(|frontend| frontend.port != 0);
    let first = first.with_context(|| format!("the service has no {} port; specify -dst", options.proto))?;
    Ok(SocketAddr::new(first.address, first.port))
}

fn render_trace(report: &TraceReport) -> String {
    let steps: Vec<Vec<String>> = report.steps.iter().map(|step| vec![step.what.clone(), step.found.clone()]).collect();
    format!(
        "Node {}: {}\n{}\nverdict: {}\nside effects: {}",
        report.node,
        report.packet,
        columns(&steps),
        report.verdict,
        report.side_effects
    )
}

fn drops(endpoint: &Endpoint, json: bool) -> Result<()> {
    let report: RouteReport = get_from_agent(endpoint, "/v1/mesh/routes")?;
    if json {
        print_json(&serde_json::to_value(&report.drops)?);
    } else {
        println!("Node {}\n{}", report.node, render_drops(&report));
    }
    Ok(())
}

const TX_ERRORS_ADVICE: &str = "\
xdp_tx_errors: the driver of the uplink failed to send these frames; `ethtool -S UPLINK` shows its counters.
  On a network card, enlarge the transmit ring: `ethtool -G UPLINK tx SIZE`.
  On a veth, let the other end receive them: `ethtool -K PEER gro on`.";

fn render_drops(report: &RouteReport) -> String {
    let counted: Vec<_> = report.drops.iter().filter(|(_, count)| **count > 0).collect();
    if counted.is_empty() {
        return "No drops or exceptions recorded".to_owned();
    }
    let kind = |reason: &str| report.drop_kinds.get(reason).cloned().unwrap_or_default();
    let mut rows = vec![row(["Reason", "Verdict", "Packets"])];
    rows.extend(counted.iter().map(|(reason, count)| vec![(*reason).clone(), kind(reason), count.to_string()]));
    if counted.iter().any(|(reason, _)| *reason == "xdp_tx_errors") {
        return format!("{}\n\n{TX_ERRORS_ADVICE}", columns(&rows));
    }
    columns(&rows)
}

/// The routes of one service, or of all.
fn fetch(endpoint: &Endpoint, service: Option<&str>) -> Result<RouteReport> {
    let mut report: RouteReport = get_from_agent(endpoint, "/v1/mesh/routes")?;
    if let Some(name) = service {
        report.services.retain(|service| service.name == *name);
        super::certificates::retain_for_services(&mut report);
        anyhow::ensure!(!report.services.is_empty(), "service {name} not found; see `meshctl route list`");
    }
    Ok(report)
}

fn show(endpoint: &Endpoint, service: Option<&str>, json: bool) -> Result<()> {
    let report = fetch(endpoint, service)?;
    if json {
        print_json(&serde_json::to_value(&report)?);
    } else {
        println!("{}", render(&report));
    }
    Ok(())
}

fn list(endpoint: &Endpoint, json: bool) -> Result<()> {
    let report = fetch(endpoint, None)?;
    if json {
        print_json(&serde_json::to_value(&report.services)?);
    } else {
        println!("{}", render_list(&report));
    }
    Ok(())
}

fn render_list(report: &RouteReport) -> String {
    let heading = ["Service", "VIP", "Frontends", "Active", "Instances", "New Flows", "Resets", "Packets", "Problems"];
    let mut rows = vec![row(heading)];
    for service in &report.services {
        let active = service.backends.iter().filter(|backend| backend.ring_share > 0.0).count();
        let sum = |value: fn(&RouteBackend) -> u64| service.backends.iter().map(value).sum::<u64>();
        rows.push(vec![
            service.name.clone(),
            service.vip.map_or("<none>".to_owned(), |vip| vip.to_string()),
            (service.frontends.len() + service.http.len()).to_string(),
            active.to_string(),
            service.backends.len().to_string(),
            sum(|backend| backend.flows).to_string(),
            (service.resets + sum(|backend| backend.resets)).to_string(),
            sum(|backend| backend.packets).to_string(),
            service.problems.len().to_string(),
        ]);
    }
    columns(&rows)
}

/// One line of `watch` and `top`: rates per second.
#[derive(Clone, Debug, PartialEq, Serialize)]
struct Rate {
    service: String,
    /// Empty for the total of a service.
    backend: String,
    packets: f64,
    bytes: f64,
    new_flows: f64,
}

/// The number of lines that fit on a screen; the busiest come first.
const LINES_MAX: usize = 20;

type Counts = BTreeMap<(String, String), [u64; 3]>;

/// Reads the counters repeatedly, and prints the differences between two readings.
fn watch_rates(endpoint: &Endpoint, options: &WatchOptions, count: fn(&RouteReport) -> Counts) -> Result<()> {
    let sample = || Ok::<_, anyhow::Error>((Instant::now(), count(&fetch(endpoint, options.service.as_deref())?)));
    let mut before = sample()?;
    for number in 1_u32.. {
        std::thread::sleep(options.interval);
        let now = sample()?;
        let rates = rates(&before.1, &now.1, now.0 - before.0);
        if options.json {
            println!("{}", serde_json::to_string(&rates)?);
        } else if std::io::stdout().is_terminal() {
            // Clears the screen first.
            std::println!("\x1b[H\x1b[J{}", render_rates(&rates[..rates.len().min(LINES_MAX)]));
        } else {
            println!("{}\n", render_rates(&rates));
        }
        before = now;
        if number == options.count {
            break;
        }
    }
    Ok(())
}

fn by_service(report: &RouteReport) -> Counts {
    let mut counts = Counts::new();
    for ((service, _), [packets, bytes, flows]) in by_instance(report) {
        let sum = counts.entry((service, String::new())).or_default();
        *sum = [sum[0] + packets, sum[1] + bytes, sum[2] + flows];
    }
    counts
}

fn by_instance(report: &RouteReport) -> Counts {
    let counted = |service: &RouteService, backend: &RouteBackend| {
        let name = format!("{}:{}/{} on {}", backend.address, backend.port, backend.proto, backend.node);
        ((service.name.clone(), name), [backend.packets, backend.bytes, backend.flows])
    };
    let services = report.services.iter();
    services.flat_map(|service| service.backends.iter().map(move |backend| counted(service, backend))).collect()
}

/// The rates between two readings, busiest first. Counters that are new or were reset count from zero.
fn rates(before: &Counts, now: &Counts, elapsed: Duration) -> Vec<Rate> {
    let seconds = elapsed.as_secs_f64().max(0.001);
    let rate = |(key, counts): (&(String, String), &[u64; 3])| {
        let previous = before.get(key).copied().unwrap_or_default();
        let per_second = |index: usize| counts[index].saturating_sub(previous[index]) as f64 / seconds;
        Rate {
            service: key.0.clone(),
            backend: key.1.clone(),
            packets: per_second(0),
            bytes: per_second(1),
            new_flows: per_second(2),
        }
    };
    let mut rates: Vec<Rate> = now.iter().map(rate).collect();
    rates.sort_by(|a, b| {
        b.packets.total_cmp(&a.packets).then_with(|| (&a.service, &a.backend).cmp(&(&b.service, &b.backend)))
    });
    rates
}

fn render_rates(rates: &[Rate]) -> String {
    let mut rows = vec![row(["Service", "Instance", "Packets/s", "Traffic/s", "New Flows/s"])];
    rows.extend(rates.iter().map(|rate| {
        let number = |value: f64| format!("{value:.0}");
        let backend = if rate.backend.is_empty() { "<all>".to_owned() } else { rate.backend.clone() };
        let bytes = human_bytes(rate.bytes as u64);
        vec![rate.service.clone(), backend, number(rate.packets), bytes, format!("{:.1}", rate.new_flows)]
    }));
    columns(&rows)
}

fn render(report: &RouteReport) -> String {
    let mut parts = vec![format!("Node {}, generation {}", report.node, report.generation)];
    parts.extend(report.notices.iter().map(|notice| format!("notice: {}", single_line(notice))));
    parts.extend(render_ingress_settings(&report.ingress));
    parts.extend(report.services.iter().map(render_service));
    parts.extend(super::certificates::render(&report.certificates));
    if report.drops.values().any(|count| *count > 0) {
        parts.push(render_drops(report));
    }
    parts.join("\n\n")
}

/// The share that the backend's weight alone would give it. Zones and slow starts cause differences.
fn share_by_weight(service: &RouteService, backend: &RouteBackend) -> f64 {
    let active = |other: &&RouteBackend| other.proto == backend.proto && other.ring_share > 0.0;
    let total: f64 = service.backends.iter().filter(active).map(|other| f64::from(other.weight)).sum();
    if backend.ring_share > 0.0 && total > 0.0 { f64::from(backend.weight) / total } else { 0.0 }
}

fn render_service(service: &RouteService) -> String {
    let frontend = |frontend: &RouteFrontend| {
        let source = match frontend.source {
            FrontendSource::Vip => "vip",
            FrontendSource::Edge => "edge",
            FrontendSource::Port => "port",
        };
        let port = if frontend.port == 0 { "any".to_owned() } else { frontend.port.to_string() };
        format!("{}:{port}/{} ({source})", frontend.address, frontend.proto)
    };
    let frontends: Vec<String> = service.frontends.iter().map(frontend).collect();
    let heading = [
        "Alloc",
        "Node",
        "Address",
        "Weight",
        "State",
        "Share",
        "Weight Share",
        "New Flows",
        "Resets",
        "Packets",
        "Traffic",
    ];
    let mut rows = vec![row(heading)];
    let is_counted = service.backends.iter().any(|backend| backend.moved.is_some());
    if is_counted {
        rows[0].extend(row(["Connections", "Moved"]));
    }
    for backend in &service.backends {
        let mut cells = vec![
            short_id(&backend.alloc_id),
            backend.node.clone(),
            format!("{}:{}/{}", backend.address, backend.port, backend.proto),
            backend.weight.to_string(),
            backend.state.clone(),
            format!("{:.1}%", backend.ring_share * 100.0),
            format!("{:.1}%", share_by_weight(service, backend) * 100.0),
            backend.flows.to_string(),
            backend.resets.to_string(),
            backend.packets.to_string(),
            human_bytes(backend.bytes),
        ];
        if is_counted {
            cells.extend(
                [backend.connections, backend.moved].map(|count| count.map_or("-".to_owned(), |n| n.to_string())),
            );
        }
        rows.push(cells);
    }
    let http = service.http.iter().map(render_http_route);
    let problems = service.problems.iter().map(|problem| format!("\nproblem: {}", single_line(problem)));
    format!(
        "{}  VIP {}  {}\n{}{}{}",
        single_line(&service.name),
        service.vip.map_or("<none>".to_owned(), |vip| vip.to_string()),
        frontends.join("  "),
        columns(&rows),
        http.collect::<String>(),
        problems.collect::<String>()
    )
}

/// A route of the ingress, with the service's instances behind it.
fn render_http_route(http: &HttpRoute) -> String {
    let HttpRoute { route, instances, options, requests, failures, seconds } = http;
    let to: Vec<String> = instances.iter().map(|(url, share)| format!("{url} {:.0}%", share * 100.0)).collect();
    let to = if to.is_empty() { "<none>".to_owned() } else { to.join(", ") };
    let route = single_line(route);
    let mean_ms = seconds * 1000.0 / (*requests).max(1) as f64;
    let counts = format!("{requests} requests, {failures} failed, {mean_ms:.1} ms on average");
    let options = options.iter().map(|(options, urls)| {
        let scope = if urls.len() < instances.len() { format!(" of {}", urls.join(", ")) } else { String::new() };
        format!("\n  options{scope}: {}", single_line(options))
    });
    format!("\nhttp: {route} -> {to}  ({counts}){}", options.collect::<String>())
}

fn render_ingress_settings(settings: &BTreeMap<String, String>) -> Option<String> {
    let line = |(key, value)| format!("ingress.{key}: {value}");
    let lines: Vec<_> = settings.iter().map(|setting| single_line(&line(setting)).to_string()).collect();
    (!lines.is_empty()).then(|| lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use nomad_api::routes::RouteFlow;

    fn report(packets: &[(&str, u8, u64)]) -> RouteReport {
        let mut report = RouteReport::default();
        for (name, host, packets) in packets {
            let backend = RouteBackend {
                alloc_id: String::new(),
                node: "n1".to_owned(),
                address: std::net::IpAddr::from([10, 64, 0, *host]),
                port: 80,
                proto: "tcp".to_owned(),
                weight: 1,
                state: "active".to_owned(),
                ring_share: 0.5,
                packets: *packets,
                bytes: packets * 100,
                flows: packets / 10,
                resets: 0,
                connections: None,
                moved: None,
            };
            let empty = || RouteService { name: (*name).to_owned(), ..RouteService::default() };
            match report.services.iter_mut().find(|service| service.name == *name) {
                Some(service) => service.backends.push(backend),
                None => report.services.push(RouteService { backends: vec![backend], ..empty() }),
            }
        }
        report
    }

    #[test]
    fn rates_cover_the_interval_and_are_sorted_by_packets() {
        let before = report(&[("a", 1, 100), ("b", 2, 100), ("b", 3, 900)]);
        let now = report(&[("a", 1, 120), ("b", 2, 300), ("b", 3, 10)]);
        let instances = rates(&by_instance(&before), &by_instance(&now), Duration::from_secs(2));
        let instances: Vec<(&str, f64)> = instances.iter().map(|rate| (rate.backend.as_str(), rate.packets)).collect();
        assert_eq!(instances[0], ("10.64.0.2:80/tcp on n1", 100.0));
        assert_eq!(instances[1], ("10.64.0.1:80/tcp on n1", 10.0));
        assert_eq!(instances[2].1, 0.0, "a counter that was reset has no negative rate");
        let services = rates(&by_service(&before), &by_service(&report(&[("b", 2, 300)])), Duration::from_secs(1));
        assert_eq!((services.len(), services[0].service.as_str()), (1, "b"));
    }

    #[test]
    fn a_server_address_gets_a_hint_to_use_an_agent() {
        let endpoint = crate::client::mock::mock_api("404 Not Found", "Invalid path /v1/mesh/routes: no such route");
        let error = fetch(&endpoint, None).expect_err("a server has no routes");
        assert_eq!(
            error.to_string(),
            "this address is a server, which has no data path; run `meshctl route` on a node"
        );
    }

    #[test]
    fn an_event_is_a_line() {
        let event = RouteEvent {
            at_ms: 0,
            proto: "tcp".to_owned(),
            client: SocketAddr::from(([192, 0, 2, 1], 5)),
            dialled: SocketAddr::from(([10, 43, 0, 1], 80)),
            service: "web".to_owned(),
            verdict: "led".to_owned(),
            reason: String::new(),
            backend: Some(SocketAddr::from(([10, 64, 0, 2], 8080))),
            opens: true,
            missed: 0,
        };
        assert_eq!(render_event(&event), "tcp 192.0.2.1:5 -> 10.43.0.1:80 (web)  new flow to 10.64.0.2:8080");
        let (verdict, reason) = ("dropped".to_owned(), "no_backend".to_owned());
        let dropped = RouteEvent { verdict, reason, backend: None, missed: 3, ..event };
        assert!(render_event(&dropped).ends_with("(web)  dropped: no_backend  [3 events missed]"));
    }

    #[test]
    fn addresses_that_this_node_does_not_know_are_described() {
        let flow = RouteFlow {
            proto: "tcp".to_owned(),
            client: Some([192, 0, 2, 1].into()),
            client_port: 5,
            seen_port: 5,
            dialled: None,
            dialled_port: 80,
            backend: std::net::Ipv6Addr::UNSPECIFIED.into(),
            backend_port: 8080,
            entry: Some([10, 77, 0, 12].into()),
            state: "open".to_owned(),
            sent: None,
            received: None,
        };
        let rendered = render_flows(&FlowReport { node: "n1".to_owned(), matching: 1, flows: vec![flow] });
        assert!(rendered.contains("  <IPv6 of 10.77.0.12>:80  <gone>:8080  "), "{rendered}");
    }

    #[test]
    fn connections_are_shown_for_services_that_count_them() {
        let mut report = report(&[("a", 1, 100), ("b", 2, 100), ("b", 3, 900)]);
        (report.services[1].backends[0].connections, report.services[1].backends[0].moved) = (Some(12), Some(3));
        assert!(!render_service(&report.services[0]).contains("Moved"));
        let text = render_service(&report.services[1]);
        let last_cells: Vec<Vec<&str>> =
            text.lines().skip(1).map(|line| line.split_whitespace().rev().take(2).collect()).collect();
        assert_eq!(last_cells, [["Moved", "Connections"], ["3", "12"], ["-", "-"]]);
    }

    #[test]
    fn options_of_routes_and_settings_of_the_ingress_are_shown() {
        let urls = ["http://10.64.0.1:80/", "http://10.64.0.2:80/"].map(str::to_owned);
        let route = |options: &str, count: usize| HttpRoute {
            route: "shop.test/".to_owned(),
            instances: urls.iter().map(|url| (url.clone(), 0.5)).collect(),
            options: [(options.to_owned(), urls[..count].to_vec())].into(),
            ..HttpRoute::default()
        };
        let mut report = report(&[("shop", 1, 0)]);
        report.services[0].http = vec![route("gzip=true sticky=true", 2), route("weight=0.5", 1)];
        report.ingress = [("sts".to_owned(), "max-age=60".to_owned())].into();
        let text = render(&report);
        for line in [
            "ingress.sts: max-age=60",
            "  options: gzip=true sticky=true",
            "  options of http://10.64.0.1:80/: weight=0.5",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}: {text}");
        }
    }

    #[test]
    fn a_list_has_a_line_for_each_service() {
        let mut report = report(&[("a", 1, 100), ("b", 2, 100), ("b", 3, 900)]);
        (report.services[1].resets, report.services[1].backends[1].resets) = (3, 4);
        let list = render_list(&report);
        let lines: Vec<&str> = list.lines().collect();
        assert_eq!(lines.len(), 3);
        assert_eq!(
            lines[2].split_whitespace().collect::<Vec<_>>(),
            ["b", "<none>", "0", "2", "2", "100", "7", "1000", "0"]
        );
    }
}
