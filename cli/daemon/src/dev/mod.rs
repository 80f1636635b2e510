//! `meshctl dev`: a real server and agent in one process. It cleans up at exit, and at the start after a run that was
//! killed.

mod example;
pub mod example_server;

use super::agent_config::interface_address;
use super::bpffs;
use super::logging::log_to_stderr;
use agent::{Agent, AgentConfig, DnsServerConfig};
use anyhow::{Context, Result, ensure};
use clap::Args;
use cli_base::host::runtime;
use config::ContainerRuntime;
use config::DataPathConfig;
use http_util::Listener;
use server::{Mode, NodeApi, Server, ServerConfig, TokenRequest};
use std::convert::Infallible;
use std::fs;
use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

/// The file that marks a directory which `dev` may empty.
const MARKER_FILE: &str = "emptied-by-meshctl-dev";

const TOKEN_TTL: Duration = Duration::from_secs(600);

/// How long work that cannot be interrupted may go on after a signal.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Args)]
pub struct Options {
    /// Also run a small example job, send it a request and print the response
    #[arg(long)]
    example: bool,
    /// Data directory, emptied at the start and at the end
    #[arg(long, default_value = "/var/lib/meshctl/dev")]
    data_dir: PathBuf,
    /// The region name, for links with other clusters
    #[arg(long, default_value = model::REGION_DEFAULT)]
    region: String,
    /// Also forward traffic that arrives at this interface; without it no real interface is touched
    #[arg(long)]
    uplink: Option<String>,
    /// A directory on bpffs for maps and links
    #[arg(long, default_value = DataPathConfig::PIN_ROOT_DEFAULT)]
    pin_root: PathBuf,
    /// Address of the HTTP API; loopback only
    #[arg(long, default_value = "127.0.0.1:4646", value_name = "IP:PORT")]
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

pub fn run(options: &Options) -> Result<()> {
    ensure!(
        nix::unistd::geteuid().is_root(),
        "`meshctl dev` requires root for eBPF, cgroups and network namespaces; run `sudo {} {}`",
        executable_path(),
        std::env::args().skip(1).collect::<Vec<_>>().join(" ")
    );
    if options.example {
        example::check_binary()?;
    }
    // Keeps the example's output from being buried in log lines.
    drop(log_to_stderr(options.example.then_some("warn")));
    if bpffs::mount_for(&options.pin_root)? {
        print_status(&format!("mounted the BPF file system at {}", bpffs::MOUNT_POINT));
    }
    let config = agent_config(options)?;
    let main_runtime = runtime()?;
    let listener = main_runtime.block_on(prepare(options, &config))?;
    let result = main_runtime.block_on(serve_until_signal(options, &config, listener));
    print_status("shutting down and cleaning up");
    // The agent's remaining tasks would restart what is removed now, such as the DNS server.
    main_runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    runtime()?.block_on(clean_up(&options.data_dir, &config))?;
    result
}

/// The binary's full path, for commands to paste: `sudo` does not search `~/.cargo/bin`.
fn executable_path() -> String {
    std::env::current_exe().map_or_else(|_| "meshctl".to_owned(), |path| path.display().to_string())
}

/// Prints a status line. A closed terminal or pipe must not prevent the cleanup.
fn print_status(text: &str) {
    let _ = writeln!(std::io::stdout(), "meshctl dev: {text}");
}

async fn prepare(options: &Options, config: &AgentConfig) -> Result<Listener> {
    ensure!(
        options.http.ip().is_loopback(),
        "http: {} is not a loopback address; dev mode has no ACLs, so it listens only on loopback",
        options.http
    );
    let listener = Listener::bind(options.http, None).await;
    let listener =
        listener.with_context(|| format!("http: failed to bind {}; is another instance running?", options.http))?;
    claim_data_dir(&options.data_dir)?;
    clean_up(&options.data_dir, config).await?;
    Ok(listener)
}

async fn serve_until_signal(options: &Options, config: &AgentConfig, listener: Listener) -> Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    tokio::select! {
        result = serve(options, config.clone(), listener) => result,
        _ = interrupt.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
        _ = hangup.recv() => Ok(()),
    }
}

fn agent_config(options: &Options) -> Result<AgentConfig> {
    let address = options.uplink.as_deref().map_or(Ok(IpAddr::V4(Ipv4Addr::LOCALHOST)), interface_address)?;
    let mut defaults = AgentConfig::for_address(address);
    defaults.tasks.containers.runtime =
        ContainerRuntime::parse(&options.container_runtime).context("unknown runtime")?;
    Ok(AgentConfig {
        data_dir: options.data_dir.join("agent"),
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

async fn serve(options: &Options, mut config: AgentConfig, listener: Listener) -> Result<()> {
    let server_config = ServerConfig::new(options.data_dir.join("server"), &config.name, Mode::init());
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
    let address = config.address;
    let mut agent = Agent::start(config, None).await?;
    agent.serve_apis();
    let router = server.router().merge(agent::router(agent.handle()));
    let router = agent::with_metrics(router, agent.handle());
    let answering = agent.answering();
    let announce = async {
        answering.await;
        print_status(&format!("HTTP on {}, DNS on {}, Consul's API on {}", options.http, options.dns, options.consul));
        print_status(&format!("web interface at http://{}/ui/", options.http));
        run_example_or_hint(options, address).await
    };
    tokio::select! {
        never = announce => match never {},
        () = listener.serve(router, Arc::default()) => Ok(()),
        reason = agent.failed() => Err(reason.into()),
    }
}

/// Runs the example, or suggests a first job. A failed example leaves the cluster running, so that it can be inspected.
async fn run_example_or_hint(options: &Options, address: IpAddr) -> Infallible {
    if !options.example {
        print_status("to run a first job: `meshctl job init`, then `meshctl job run example.nomad.hcl`");
    } else if let Err(error) = example::run(options, address).await {
        print_status(&format!("the example failed: {error:#}; see `meshctl job status hello` and `meshctl route`"));
    }
    std::future::pending().await
}

/// Marks the data directory as belonging to `dev`, and rejects one with other contents.
fn claim_data_dir(data_dir: &Path) -> Result<()> {
    let is_foreign = fs::read_dir(data_dir).is_ok_and(|mut entries| entries.next().is_some())
        && !data_dir.join(MARKER_FILE).exists();
    ensure!(
        !is_foreign,
        "data_dir: {} has files that `meshctl dev` did not create; specify another directory",
        data_dir.display()
    );
    fs::create_dir_all(data_dir)
        .and_then(|()| fs::write(data_dir.join(MARKER_FILE), ""))
        .with_context(|| format!("data_dir: failed to write to {}", data_dir.display()))
}

/// Removes tasks, namespaces, links and pins, then the files.
async fn clean_up(data_dir: &Path, config: &AgentConfig) -> Result<()> {
    agent::purge(config).await?;
    for part in ["agent", "server"].map(|part| data_dir.join(part)).iter().filter(|part| part.exists()) {
        fs::remove_dir_all(part).with_context(|| format!("data_dir: failed to empty {}", part.display()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_hostname_falls_back_to_dev() {
        let names = ["vm1", "ip-10-0-0-1.eu.internal", "", "(none)", "localhost"].map(node_name);
        assert_eq!(names, ["vm1", "ip-10-0-0-1", "dev", "dev", "localhost"]);
    }

    #[test]
    fn a_foreign_data_directory_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        claim_data_dir(dir.path()).unwrap();
        claim_data_dir(dir.path()).unwrap();
        fs::remove_file(dir.path().join(MARKER_FILE)).unwrap();
        fs::create_dir(dir.path().join("server")).unwrap();
        assert!(claim_data_dir(dir.path()).unwrap_err().to_string().starts_with("data_dir: "));
    }
}
