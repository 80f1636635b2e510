//! `meshctl route trace`: what a node's kernel program does with a packet. URLs go to [`super::trace_url`].

use super::node::retain_service;
use super::scope::{Node, Scope};
use super::{attempt, trace_url};
use crate::service_name::ServiceName;
use anyhow::{Context, Result, ensure};
use clap::Args;
use cli_base::client::{Endpoint, encode};
use cli_base::output::{columns, or_empty, print_json};
use nomad_api::routes::attempt::AttemptRequest;
use nomad_api::routes::{RouteFrontend, TraceReport};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// An address reserved for documentation, which no client has (RFC 5737, RFC 3849).
const EXTERNAL_CLIENT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 40_000);
const EXTERNAL_CLIENT_V6: SocketAddr =
    SocketAddr::new(IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)), 40_000);

#[derive(Args)]
pub struct Options {
    #[command(flatten)]
    scope: Scope,
    /// A URL such as http://shop.test/cart; or a service, for a packet to the first address that it has on the node
    #[expect(rustdoc::bare_urls, reason = "this is the help text")]
    #[arg(value_name = "URL|SERVICE", required_unless_present = "dst", conflicts_with = "dst")]
    target: Option<String>,
    /// The destination address of a packet
    #[arg(long, value_name = "IP:PORT")]
    dst: Option<SocketAddr>,
    /// The source address [default: a client in the cluster for a virtual address, else an external one]
    #[arg(long, value_name = "IP[:PORT]", value_parser = source)]
    src: Option<SocketAddr>,
    /// The calling service; the source is then one of its allocations, on the node if it has one
    #[arg(long, value_name = "SERVICE", conflicts_with = "src")]
    from: Option<String>,
    /// The path of a request on the connection, for intentions that name paths
    #[arg(long, value_name = "PATH")]
    path: Option<String>,
    /// The method of that request [default: GET]
    #[arg(long, requires = "path")]
    method: Option<String>,
    /// The protocol of a packet: tcp or udp
    #[arg(long, default_value = "tcp")]
    proto: String,
    /// A packet of an existing connection, instead of a SYN
    #[arg(long)]
    established: bool,
    /// A header of the request for a URL or for -path; may be repeated
    #[arg(long = "header", value_name = "NAME: VALUE")]
    headers: Vec<String>,
    /// Try each step for real, with GET requests for a URL, and stop at the first that fails. Also takes NAME:PORT, and a
    /// job for -from
    #[arg(long = "try", conflicts_with_all = ["dst", "path", "method", "proto", "established"])]
    tries: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub fn run(endpoint: &Endpoint, options: &Options) -> Result<()> {
    let Options { src, from, path, method, proto, established, headers, json, .. } = options;
    ensure!(["tcp", "udp"].contains(&proto.as_str()), "invalid -proto `{proto}`: expected tcp or udp");
    let node = options.scope.resolve(endpoint)?;
    if options.tries {
        let request = AttemptRequest {
            target: options.target.clone().unwrap_or_default(),
            headers: headers.clone(),
            from: from.clone(),
            node: node.and_then(|node| node.id),
            client: src.map(|src| src.ip()),
        };
        return attempt::run(endpoint, &request, *json);
    }
    if let Some(url) = options.target.as_deref().filter(|target| target.contains('/')) {
        ensure!(proto == "tcp" && !established, "-proto and -established describe a packet; remove them for a URL");
        ensure!(
            from.is_none() && path.is_none(),
            "-from and -path describe a call to a service; give its name, not a URL"
        );
        let request = trace_url::Request { url, headers, client: src.map(|src| src.ip()) };
        return trace_url::run(endpoint, node, &request, *json);
    }
    ensure!(
        headers.is_empty() || path.is_some(),
        "-header describes a request; give a URL, such as http://shop.test/, or -path"
    );
    ensure!(path.is_none() || proto == "tcp", "-path describes a request; remove -proto");
    ensure!(path.as_ref().is_none_or(|path| path.starts_with('/')), "invalid -path: expected one that begins with `/`");
    ensure!(
        headers.iter().all(|line| line.contains(':') && !line.contains('\n')),
        "invalid -header: expected `Name: value`"
    );
    let node = node.context("a packet is traced in one node's kernel; use -node NAME instead of -cluster")?;
    let dst = options.dst.map_or_else(|| first_address(&node, options), Ok)?;
    let any_client = src.is_none();
    let src = src.unwrap_or(if dst.is_ipv4() { EXTERNAL_CLIENT } else { EXTERNAL_CLIENT_V6 });
    let [src, dst] = [src, dst].map(|address| encode(&address.to_string()).to_string());
    let query = format!("src={src}&dst={dst}&proto={proto}&established={established}&any_client={any_client}");
    let namespace = endpoint.namespace();
    let from = from.as_deref().map(|name| ServiceName::likeliest(name).key(namespace.as_deref()));
    let call =
        [("from", from), ("path", path.clone()), ("method", method.clone()), ("headers", Some(headers.join("\n")))];
    let call = call.into_iter().filter_map(|(name, value)| Some(format!("&{name}={}", encode(&value?))));
    let report: TraceReport = node.get("trace", &(query + &call.collect::<String>()))?;
    ensure!(
        report.mesh.is_some() || (options.from.is_none() && path.is_none()),
        "failed to apply -from or -path: {dst} leads to no instance",
        dst = options.target.clone().unwrap_or_else(|| or_empty(options.dst)),
    );
    if *json {
        print_json(&serde_json::to_value(&report)?);
    } else {
        println!("{}", render(&report));
    }
    Ok(())
}

fn source(text: &str) -> Result<SocketAddr, std::net::AddrParseError> {
    text.parse().or_else(|_| text.parse().map(|address| SocketAddr::new(address, EXTERNAL_CLIENT.port())))
}

/// A frontend of the service with this protocol, in the source's address family.
fn first_address(node: &Node<'_>, options: &Options) -> Result<SocketAddr> {
    let mut report = node.require_report("")?;
    retain_service(&mut report, options.target.as_deref().unwrap_or_default(), node.endpoint)?;
    let is_match = |frontend: &&RouteFrontend| {
        frontend.proto == options.proto && options.src.is_none_or(|src| src.is_ipv4() == frontend.address.is_ipv4())
    };
    let frontends = report.services.iter().flat_map(|service| &service.frontends);
    let first = frontends.filter(is_match).find(|frontend| frontend.port != 0);
    let first = first.with_context(|| format!("the service has no {} port; specify -dst", options.proto))?;
    Ok(SocketAddr::new(first.address, first.port))
}

fn render(report: &TraceReport) -> String {
    let TraceReport { node, packet, steps, verdict, side_effects, .. } = report;
    let steps: Vec<Vec<String>> = steps.iter().map(|step| vec![step.what.clone(), step.found.clone()]).collect();
    format!("Node {node}: {packet}\n{}\nverdict: {verdict}\nside effects: {side_effects}", columns(&steps))
}
