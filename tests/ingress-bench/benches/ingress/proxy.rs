//! The contenders, and how a node is started and given its routes.

use crate::origin::{self, Body};
use crate::peers;
use crate::settings::Settings;
use crate::testbed::{GRPC_HOST, PASSTHROUGH_HOST, Process, Testbed, WEB_HOST};
use anyhow::Result;
use bench_report::node::{Node, require, retry};
use serde_json::{Value, json};
use std::io::{self, Read, Write};
use std::net::TcpStream;

/// The ingress's default ports, and the one that it is given for TLS.
const INGRESS: Ports = Ports { http: 9999, grpc: 9999, tls: 9443, passthrough: 9443 };
pub const ADMIN_PORT: u16 = 9998;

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
    /// The process that serves the requests.
    pub pid: Option<u32>,
    pub node: Option<Node>,
    _peer: Option<Process>,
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
        let (ports, peer) = match self {
            Self::Meshctl => {
                let services = [
                    service("grpc", &[format!("{GRPC_HOST}/ proto=grpc")], origin::GRPC_PORT),
                    service("passthrough", &[format!("{PASSTHROUGH_HOST}/ proto=tcp")], origin::TLS_PORT),
                ];
                return Proxy::ingress(testbed, settings, "", &services);
            }
            Self::Nginx => (peers::NGINX, Some(peers::nginx(testbed, body)?)),
            Self::Haproxy => (peers::HAPROXY, Some(peers::haproxy(testbed, body)?)),
            Self::Direct => {
                let tls = origin::TLS_PORT;
                (Ports { http: origin::HTTP_PORT, grpc: origin::GRPC_PORT, tls, passthrough: tls }, None)
            }
        };
        Ok(Proxy { contender: self, ports, pid: peer.as_ref().map(Process::pid), node: None, _peer: peer })
    }
}

impl Proxy {
    /// Starts a node with these services and the web service, and waits until its ingress serves them. `options` go into
    /// the block `ingress` of the agent's file.
    pub fn ingress(testbed: &Testbed, settings: &Settings, options: &str, services: &[Value]) -> Result<Self> {
        testbed.switch_to()?;
        let file = format!(
            "ports {{\n ingress_tls = {}\n}}\ningress {{\n certificates = \"{}\"\n{options}\n}}\n",
            INGRESS.tls,
            testbed.path("certificates").display()
        );
        let mut node = Node::start(&settings.binary, &testbed.path("node"), &file)?;
        for service in services {
            node.register(service)?;
        }
        // Changes take effect in order, so the others are served when this one is.
        node.register(&service("web", &[format!("{WEB_HOST}/")], origin::HTTP_PORT))?;
        retry("the route", || require(get(INGRESS.http, origin::SMALL.path)?.starts_with("HTTP/1.1 200")))?;
        let pid = retry("a single ingress process", || node.daemon_pid("ingress"))?;
        Ok(Self { contender: Contender::Meshctl, ports: INGRESS, pid: Some(pid), node: Some(node), _peer: None })
    }
}

/// The registration of a service at the node's address, with a `urlprefix-` tag for each route.
pub fn service(name: &str, routes: &[String], port: u16) -> Value {
    let tags: Vec<String> = routes.iter().map(|route| format!("urlprefix-{route}")).collect();
    json!({ "Name": name, "Port": port, "Tags": tags })
}

/// The whole response to a request for the web service's host.
pub fn get(port: u16, path: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: {WEB_HOST}\r\nConnection: close\r\n\r\n").as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}
