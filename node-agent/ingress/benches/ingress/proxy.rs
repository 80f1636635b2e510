//! The contenders, and how the ingress is started and given its routes.

use crate::origin::{self, Body};
use crate::peers;
use crate::settings::Settings;
use crate::testbed::{GRPC_HOST, LOAD_CORE, PASSTHROUGH_HOST, PROXY_CORE, Process, Testbed, WEB_HOST};
use anyhow::{Context, Result};
use bench_report::pin_thread;
use daemon::{DaemonConnection, DaemonDir};
use ingress::{Options, Secure, Update};
use route_tags::{Instance, ServiceTags};
use std::fs;
use std::net::SocketAddr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

pub const INGRESS_PORT: u16 = 8100;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Contender {
    Meshctl,
    Nginx,
    Haproxy,
    /// No proxy, which shows the limit of the load's core.
    Direct,
}

#[derive(Clone, Copy)]
pub struct Ports {
    pub http: u16,
    /// HTTP/2 without TLS.
    pub grpc: u16,
    pub tls: u16,
    pub passthrough: u16,
}

/// A running contender, which stops when this is dropped.
pub struct Proxy {
    pub contender: Contender,
    pub ports: Ports,
    server: Server,
}

enum Server {
    Ingress(Daemon),
    Peer(Process),
    None,
}

/// The ingress's process.
struct Daemon {
    directory: PathBuf,
    /// Names its cgroup.
    node: String,
    pid: Option<u32>,
}

impl Contender {
    pub const ALL: [Self; 4] = [Self::Meshctl, Self::Nginx, Self::Haproxy, Self::Direct];

    pub fn name(self) -> &'static str {
        match self {
            Self::Meshctl => "meshctl",
            Self::Nginx => "nginx",
            Self::Haproxy => "HAProxy",
            Self::Direct => "direct",
        }
    }

    /// Starts a new process, so that no row depends on the rows before it.
    pub fn start(self, testbed: &Testbed, settings: &Settings, body: Body) -> Result<Proxy> {
        let (ports, server) = match self {
            Self::Meshctl => {
                let services = vec![
                    web_service(),
                    service("grpc", &format!("{GRPC_HOST}/ proto=grpc"), origin::GRPC_PORT),
                    service("passthrough", &format!("{PASSTHROUGH_HOST}/ proto=tcp"), origin::TLS_PORT),
                ];
                return Proxy::ingress(testbed, settings, INGRESS_PORT, services).map(|(proxy, _)| proxy);
            }
            Self::Nginx => (peers::NGINX, Server::Peer(peers::nginx(testbed, body)?)),
            Self::Haproxy => (peers::HAPROXY, Server::Peer(peers::haproxy(testbed, body)?)),
            Self::Direct => {
                let http = origin::HTTP_PORT;
                let grpc = origin::GRPC_PORT;
                let tls = origin::TLS_PORT;
                (Ports { http, grpc, tls, passthrough: tls }, Server::None)
            }
        };
        Ok(Proxy { contender: self, ports, server })
    }
}

impl Proxy {
    /// Starts an ingress on three ports from `port`, and returns it with the connection for further updates.
    pub fn ingress(
        testbed: &Testbed,
        settings: &Settings,
        port: u16,
        services: Vec<ServiceTags>,
    ) -> Result<(Self, DaemonConnection)> {
        Self::ingress_with(testbed, settings, port, Options::default(), Update { services, ..Update::default() })
    }

    /// The same with these options, except for their addresses, and this first update.
    pub fn ingress_with(
        testbed: &Testbed,
        settings: &Settings,
        port: u16,
        options: Options,
        update: Update,
    ) -> Result<(Self, DaemonConnection)> {
        let ports = Ports { http: port, grpc: port, tls: port + 1, passthrough: port + 1 };
        let secure = Secure { listen: local(ports.tls), certificates: testbed.pem().parent().map(Path::to_owned) };
        let options = Options { listen: local(port), secure: Some(secure), admin: local(port + 2), ..options };
        let directory = testbed.path(&format!("ingress-{port}"));
        let node = format!("bench{}p{port}", std::process::id());
        let mut daemon = Daemon { directory: directory.clone(), node: node.clone(), pid: None };
        let client = ingress::client(DaemonDir { directory, node, program: Some(settings.binary.clone()) }, &options);
        // The ingress inherits this thread's cores, and starts one worker for each.
        pin_thread(PROXY_CORE)?;
        let connection = testbed.runtime.block_on(client.connect());
        pin_thread(LOAD_CORE)?;
        let mut connection = connection?;
        testbed.runtime.block_on(connection.call(&Update { generation: 1, is_full: true, ..update }))?;
        daemon.pid = Some(find_process(&daemon.directory)?);
        Ok((Self { contender: Contender::Meshctl, ports, server: Server::Ingress(daemon) }, connection))
    }

    pub fn pid(&self) -> Option<u32> {
        match &self.server {
            Server::Ingress(daemon) => daemon.pid,
            Server::Peer(process) => Some(process.pid()),
            Server::None => None,
        }
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let removed = ingress::DAEMON.remove(&self.directory, Some(&self.node)).map_err(anyhow::Error::from);
        if let Err(error) = removed.and_then(|()| Ok(cgroups::remove_node(&self.node)?)) {
            eprintln!("failed to remove the ingress in {}: {error}", self.directory.display());
        }
    }
}

pub fn web_service() -> ServiceTags {
    service("web", &format!("{WEB_HOST}/"), origin::HTTP_PORT)
}

/// A service with one `urlprefix-` tag and one instance.
pub fn service(name: &str, route: &str, port: u16) -> ServiceTags {
    let instances = vec![Instance { address: local(port), weight: 1 }];
    let tags = [(format!("urlprefix-{route}"), instances)].into();
    ServiceTags { service: name.to_owned(), tags, ..ServiceTags::default() }
}

fn local(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

/// The daemon is not this process's child. Its command line names its directory.
fn find_process(directory: &Path) -> Result<u32> {
    let has_argument = |pid: &u32| {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        line.split(|byte| *byte == 0).any(|word| word == directory.as_os_str().as_bytes())
    };
    let mut pids = fs::read_dir("/proc")?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    pids.find(has_argument).with_context(|| format!("no ingress runs in {}", directory.display()))
}
