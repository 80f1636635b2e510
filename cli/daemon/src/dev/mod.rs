//! `meshctl dev`: a real server and agent in one process. It cleans up at exit, and at the start after a run that was
//! killed. Where root or eBPF is missing, the node runs without its data path.

mod data_dir;
mod example;
mod example_client;
pub mod example_server;
mod hints;
mod https;
mod reduced;

use super::agent_config::interface_address;
use super::logging::log_to_stderr;
use agent::{Agent, AgentConfig, AgentMode, DnsServerConfig};
use anyhow::{Context, Result, ensure};
use clap::Args;
use cli_base::host::runtime;
use config::ContainerRuntime;
use config::DataPathConfig;
use data_dir::DataDir;
use http_util::Listener;
use https::Https;
use server::{Mode, NodeApi, Server, ServerConfig, TokenRequest};
use std::convert::Infallible;
use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

const TOKEN_TTL: Duration = Duration::from_secs(600);

/// How long work that cannot be interrupted may go on after a signal.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Args)]
pub struct Options {
    /// Also run a small example job, send it a request and print the response
    #[arg(long)]
    example: bool,
    /// Data directory, emptied at the start and at the end [default: /var/lib/meshctl/dev for root, else
    /// /tmp/meshctl-dev-UID]
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// The region name, for links with other clusters
    #[arg(long, default_value = model::REGION_DEFAULT)]
    region: String,
    /// Also forward traffic that arrives at this interface; without it no real interface is touched. Needs root and
    /// eBPF
    #[arg(long)]
    uplink: Option<String>,
    /// A directory on bpffs for maps and links
    #[arg(long, default_value = DataPathConfig::PIN_ROOT_DEFAULT)]
    pin_root: PathBuf,
    /// Address of the HTTP API; loopback only
    #[arg(long, default_value = hints::HTTP_DEFAULT, value_name = "IP:PORT")]
    http: SocketAddr,
    /// The server's RPC address
    #[arg(long, default_value = "127.0.0.1:4647", value_name = "IP:PORT")]
    rpc: SocketAddr,
    /// Address of Consul's API; loopback only
    #[arg(long, default_value = "127.0.0.1:8500", value_name = "IP:PORT")]
    consul: SocketAddr,
    /// Address of the DNS server
    #[arg(long, default_value = "127.0.0.1:8600", value_name = "IP:PORT")]
    dns: SocketAddr,
    /// The address of the HTTP ingress, which starts once a service has a `urlprefix-` tag
    #[arg(long, default_value = "127.0.0.1:9999", value_name = "IP:PORT")]
    ingress: SocketAddr,
    /// The address at which the ingress serves HTTPS [default: 127.0.0.1:9443, or the next free port]
    #[arg(long, value_name = "IP:PORT")]
    ingress_tls: Option<SocketAddr>,
    /// The address of the ingress's health and route pages
    #[arg(long, default_value = "127.0.0.1:9998", value_name = "IP:PORT")]
    ingress_admin: SocketAddr,
    /// The Docker engine's socket
    #[arg(long, value_name = "SOCKET", default_value = "/var/run/docker.sock")]
    docker_socket: PathBuf,
    /// What runs containers; `auto` uses the built-in runtime unless the driver's engine is installed
    #[arg(long, value_name = "RUNTIME", default_value = "auto", value_parser = ContainerRuntime::NAMES)]
    container_runtime: String,
}

/// A cluster that is ready to start.
struct Cluster<'a> {
    options: &'a Options,
    data_dir: &'a DataDir,
    config: AgentConfig,
    https: Https,
    /// Why the node has no data path.
    reduced: Option<reduced::Cause>,
}

pub fn run(options: &Options) -> Result<()> {
    // Keeps the example's output from being buried in log lines.
    drop(log_to_stderr(options.example.then_some("warn")));
    let reduced = reduced::detect(options)?;
    let mode = if reduced.is_some() { AgentMode::NoDataPath } else { AgentMode::Full };
    if options.example && mode.has_data_path() {
        example::check_binary()?;
    }
    let mut config = agent_config(options, mode)?;

    // Nothing is removed until the API's port shows that no other instance runs there.
    let main_runtime = runtime()?;
    let listener = main_runtime.block_on(listen(options.http))?;
    let data_dir = DataDir::claim(options.data_dir.as_deref())?;
    config.data_dir = data_dir.agent();
    main_runtime.block_on(clean_up(&data_dir, &config))?;

    // The ingress of a killed run has only now released its port.
    let result = Https::set_up(options, &data_dir.https()).and_then(|https| {
        let cluster = Cluster { options, data_dir: &data_dir, config: config.clone(), https, reduced };
        main_runtime.block_on(serve_until_signal(&cluster, listener))
    });

    print_status("shutting down and cleaning up");
    // The agent's remaining tasks would restart what is removed now, such as the DNS server.
    main_runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    runtime()?.block_on(clean_up(&data_dir, &config))?;
    data_dir.release()?;
    result
}

/// Prints a status line. A closed terminal or pipe must not prevent the cleanup.
fn print_status(text: &str) {
    let _ = writeln!(std::io::stdout(), "meshctl dev: {text}");
}

async fn listen(http: SocketAddr) -> Result<Listener> {
    ensure!(
        http.ip().is_loopback(),
        "http: {http} is not a loopback address; dev mode has no ACLs, so it listens only on loopback"
    );
    let listener = Listener::bind(http, None).await;
    listener.with_context(|| format!("http: failed to bind {http}; is another instance running?"))
}

async fn serve_until_signal(cluster: &Cluster<'_>, listener: Listener) -> Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    tokio::select! {
        result = serve(cluster, listener) => result,
        _ = interrupt.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
        _ = hangup.recv() => Ok(()),
    }
}

/// The node's configuration, except for what is in the data directory.
fn agent_config(options: &Options, mode: AgentMode) -> Result<AgentConfig> {
    let address = options.uplink.as_deref().map_or(Ok(IpAddr::V4(Ipv4Addr::LOCALHOST)), interface_address)?;
    let mut defaults = AgentConfig::for_address(address);
    defaults.tasks.containers.allows_new_privileges = true;
    defaults.tasks.containers.runtime =
        ContainerRuntime::parse(&options.container_runtime).context("unknown runtime")?;
    Ok(AgentConfig {
        mode,
        is_dev: true,
        name: node_name(&defaults.name),
        servers: vec![options.rpc.to_string()],
        uplink: options.uplink.clone(),
        data_path: DataPathConfig { pin_root: options.pin_root.clone(), ..defaults.data_path },
        http_bind: None,
        consul_bind: Some(options.consul),
        dns: DnsServerConfig { bind: Some(options.dns), ..defaults.dns },
        ingress: Some(agent::IngressOptions {
            listen: options.ingress,
            admin: options.ingress_admin,
            ..agent::IngressOptions::default()
        }),
        raw_exec: true,
        docker: agent::DockerOptions { socket: options.docker_socket.clone(), ..defaults.docker },
        ..defaults
    })
}

/// Names the only node after its machine: by the first label of its host name, or `dev` if that cannot be a node's
/// name.
fn node_name(hostname: &str) -> String {
    let label = hostname.split('.').next().unwrap_or_default();
    (if agent::preflight::is_label(label) { label } else { "dev" }).to_owned()
}

async fn serve(cluster: &Cluster<'_>, listener: Listener) -> Result<()> {
    let options = cluster.options;
    let mut config = cluster.config.clone();
    if let Some(ingress) = &mut config.ingress {
        cluster.https.add_to(ingress);
    }
    let server_config = ServerConfig::new(cluster.data_dir.server(), &config.name, Mode::init());
    let server_config = ServerConfig {
        region: options.region.clone(),
        rpc_bind: options.rpc,
        http_bind: None,
        node_api: NodeApi::Everything,
        acl: false.into(),
        ..server_config
    };
    let server = Server::start(server_config, http_api::new).await?;
    let token = TokenRequest { role: model::Role::Agent, uses: 1, ttl: Some(TOKEN_TTL) };
    config.token = Some(server.create_token(token).await?);
    let mut agent = Agent::start(config, None).await?;
    agent.serve_apis();
    let router = server.router().merge(agent::router(agent.handle()));
    let router = agent::with_metrics(router, agent.handle());
    let answering = agent.answering();
    let announcing = async {
        answering.await;
        announce(cluster).await;
        std::future::pending::<Infallible>().await
    };
    tokio::select! {
        never = announcing => match never {},
        () = listener.serve(router, Arc::default()) => Ok(()),
        reason = agent.failed() => Err(reason.into()),
    }
}

/// Prints the addresses. Then runs the example, or suggests a first job. A failed example leaves the cluster running, so
/// that it can be inspected.
async fn announce(cluster: &Cluster<'_>) {
    let options = cluster.options;
    if let Some(cause) = &cluster.reduced {
        reduced::print_notice(cause);
    }
    print_status(&format!("HTTP on {}, DNS on {}, Consul's API on {}", options.http, options.dns, options.consul));
    print_status(&format!("web interface at http://{}/ui/", options.http));

    let client = hints::client(options.http);
    if !options.example {
        let flag = if cluster.reduced.is_some() { " -raw-exec" } else { "" };
        print_status(&format!(
            "to run a first job: `{} job init{flag}`, then `{client} job run example.nomad.hcl`",
            hints::program()
        ));
        print_status(&format!(
            "once a service has a `urlprefix-` tag: `curl http://{}/`, or `{}`",
            options.ingress,
            cluster.https.curl_command()
        ));
    } else if let Err(error) = example::run(cluster).await {
        print_status(&format!("the example failed: {error:#}; see `{client} job status hello` and `{client} route`"));
    }
}

/// Removes tasks, namespaces, links and pins, then the files.
async fn clean_up(data_dir: &DataDir, config: &AgentConfig) -> Result<()> {
    agent::purge(config).await?;
    if let Some(volumes) = crate::agent_command::list_volumes_in(&config.data_dir) {
        print_status(&format!("removing these volumes, because `meshctl dev` keeps no data:\n{volumes}"));
    }
    data_dir.empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_hostname_falls_back_to_dev() {
        let names = ["vm1", "ip-10-0-0-1.eu.internal", "", "(none)", "localhost"].map(node_name);
        assert_eq!(names, ["vm1", "ip-10-0-0-1", "dev", "dev", "localhost"]);
    }
}
