//! `meshctl route`: where traffic goes and how it fares, in the whole cluster or on one node. [`scope`] decides which.

mod attempt;
mod certificates;
mod cluster;
mod drops;
mod flows;
mod haproxy;
mod metrics;
mod node;
mod plain;
mod ports;
mod rates;
mod regions;
mod scope;
mod tap;
mod trace;
mod trace_url;
mod unmatched;

pub(super) use cluster::caller_name;
pub(super) use scope::widest;

use crate::service_name::ServiceName;
use anyhow::Result;
use clap::{Args, Subcommand};
use cli_base::client::Endpoint;
use cli_base::output::{Reply, print_json};
use nomad_api::routes::RouteReport;
use nomad_api::routes::addresses::AddressStatus;
use nomad_api::routes::cluster::ClusterRoutes;
use rates::Rows;
use scope::{NodeOption, Scope};

#[derive(Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Options {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    view: ViewOptions,
    /// Show one service only: its name, or one of its DNS names such as web.cluster
    service: Option<String>,
}

#[derive(Subcommand)]
enum Command {
    /// List the services, one per line
    List(ViewOptions),
    /// Show a service's routes, instances and callers
    Show {
        #[command(flatten)]
        view: ViewOptions,
        /// The service's name, or one of its DNS names
        service: String,
    },
    /// List the calls between services that crossed the network unencrypted, and why
    Plain(plain::Options),
    /// List the recent calls that matched no name, port or route, each with the nearest that exists
    Unmatched(ViewOptions),
    /// Show live rates, errors and latency per service
    Watch(rates::Options),
    /// Show live rates, errors and latency per instance, busiest first
    Top(rates::Options),
    /// Follow requests and new flows as they happen
    Tap(tap::Options),
    /// Explain what happens to a request for a URL, or to a packet; with -try, make the call step by step
    Trace(trace::Options),
    /// List flows to a node's instances and its own TCP connections to services, latest first; or stream packet
    /// events
    Flows(flows::Options),
    /// Print a configuration with which HAProxy sends requests past the ingress, to the nodes' slots
    Haproxy(haproxy::Options),
    /// List a node's ports, each with its owner and the clients that it admits
    Ports {
        #[command(flatten)]
        node: NodeOption,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Show the packets that a node has dropped, by reason, since its maps were created
    Drops {
        #[command(flatten)]
        node: NodeOption,
        /// Also show the counters of packets that were not dropped
        #[arg(long)]
        all: bool,
        /// Print JSON, with all counters
        #[arg(long)]
        json: bool,
    },
}

#[derive(Args)]
struct ViewOptions {
    #[command(flatten)]
    scope: Scope,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

enum View {
    Cluster(Reply<ClusterRoutes>),
    Node(RouteReport),
    /// The node shares its address with a server.
    Both(RouteReport, ClusterRoutes),
}

pub fn run(endpoint: &Endpoint, options: &Options) -> Result<()> {
    match &options.command {
        None => {
            let service = options.service.as_deref();
            // After a flag, a subcommand's name is read as a service's.
            show(endpoint, &options.view, service).map_err(|error| match service {
                Some(word) if Command::has_subcommand(word) => {
                    error.context(format!("`{word}` was taken for a service; put the flags after the subcommand"))
                }
                _ => error,
            })
        }
        Some(Command::List(view)) => list(endpoint, view),
        Some(Command::Show { view, service }) => show(endpoint, view, Some(service)),
        Some(Command::Plain(options)) => plain::run(endpoint, options),
        Some(Command::Unmatched(view)) => unmatched::run(endpoint, view.scope.resolve(endpoint)?, view.json),
        Some(Command::Watch(options)) => rates::run(endpoint, options, Rows::Services),
        Some(Command::Top(options)) => rates::run(endpoint, options, Rows::Instances),
        Some(Command::Tap(options)) => tap::run(endpoint, options),
        Some(Command::Trace(options)) => trace::run(endpoint, options),
        Some(Command::Flows(options)) => flows::run(endpoint, options),
        Some(Command::Haproxy(options)) => haproxy::run(endpoint, options),
        Some(Command::Ports { node, json }) => ports::run(&node.resolve(endpoint)?, *json),
        Some(Command::Drops { node, all, json }) => drops::run(&node.resolve(endpoint)?, *all, *json),
    }
}

/// The routes of the endpoint's own node, if it is one; also without a server.
pub(super) fn own_report(endpoint: &Endpoint) -> Result<Option<RouteReport>> {
    scope::Node::own(endpoint).report("reasons=true")
}

fn show(endpoint: &Endpoint, view: &ViewOptions, service: Option<&str>) -> Result<()> {
    let render = |routes: &ClusterRoutes| cluster::render(routes, service.is_some());
    let fetched = view.fetch(endpoint, &cluster::Query { service, ..cluster::Query::default() })?;
    let shows_regions = service.is_none() && !view.json && !matches!(fetched, View::Node(_));
    let is_of_node = matches!(fetched, View::Node(_));
    let addresses = if view.json { Vec::new() } else { addresses(endpoint, &fetched, service) };
    match fetched {
        View::Cluster(routes) => routes.print(view.json, |routes| render(&routes))?,
        View::Node(report) if view.json => print_json(&serde_json::to_value(&report)?),
        View::Node(report) => println!("{}", node::render(&report)),
        View::Both(report, routes) => println!("{}\n\n{}", node::render_additions(&report, &routes), render(&routes)),
    }
    if service.is_none() && !view.json {
        unmatched::print_section(endpoint, if is_of_node { view.scope.resolve(endpoint)? } else { None });
    }
    if let Some(addresses) = crate::address::render(&addresses) {
        println!("\n{addresses}");
    }
    if let Some(regions) = shows_regions.then(|| regions::overview(endpoint)).flatten() {
        println!("\n{regions}");
    }
    Ok(())
}

/// The addresses from pools, or those of one service. Not every token may read them.
fn addresses(endpoint: &Endpoint, view: &View, service: Option<&str>) -> Vec<AddressStatus> {
    let (mut addresses, shown): (Vec<AddressStatus>, Vec<String>) = match view {
        View::Node(report) | View::Both(report, _) => {
            (report.addresses.clone(), report.services.iter().map(|service| service.name.clone()).collect())
        }
        View::Cluster(_) => {
            let namespace = endpoint.namespace();
            let readings = service.into_iter().flat_map(ServiceName::readings);
            let names = readings.map(|reading| reading.key(namespace.as_deref())).collect();
            (endpoint.get(crate::address::ADDRESSES_PATH).unwrap_or_default(), names)
        }
    };
    addresses.retain(|status| service.is_none() || status.services.iter().any(|name| shown.contains(name)));
    addresses
}

fn list(endpoint: &Endpoint, view: &ViewOptions) -> Result<()> {
    match view.fetch(endpoint, &cluster::Query { omits_targets: true, ..cluster::Query::default() })? {
        View::Cluster(routes) if view.json => print_json(&routes.json()["Services"]),
        View::Cluster(routes) => println!("{}", cluster::render_list(&routes.decode()?)),
        View::Node(report) if view.json => print_json(&serde_json::to_value(&report.services)?),
        View::Node(report) => println!("{}", node::render_list(&report)),
        View::Both(_, routes) => println!("{}", cluster::render_list(&routes)),
    }
    Ok(())
}

impl ViewOptions {
    /// Where an agent answers, JSON is always its node's, for the sake of scripts.
    fn fetch(&self, endpoint: &Endpoint, query: &cluster::Query<'_>) -> Result<View> {
        let of_cluster = || cluster::fetch(endpoint, query);
        let Some(node) = self.scope.resolve(endpoint)? else { return of_cluster().map(View::Cluster) };
        let is_node_only = self.json || self.scope.names_a_node();
        let mut report = match node.report("reasons=true") {
            Ok(Some(report)) => report,
            Ok(None) => return of_cluster().map(View::Cluster),
            Err(error) if is_node_only => return Err(error),
            // The node may have no data path, or the token no access to it.
            Err(error) => {
                let Ok(routes) = of_cluster() else { return Err(error) };
                eprintln!("Showing the cluster only: {error:#}");
                return Ok(View::Cluster(routes));
            }
        };
        query.service.map_or(Ok(()), |name| node::retain_service(&mut report, name, endpoint))?;
        if report.has_server && !is_node_only {
            match of_cluster().and_then(|reply| reply.decode()) {
                Ok(routes) => return Ok(View::Both(report, routes)),
                Err(error) => eprintln!("Showing this node only: {error:#}"),
            }
        }
        Ok(View::Node(report))
    }
}
