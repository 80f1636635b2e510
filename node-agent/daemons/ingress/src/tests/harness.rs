//! A worker in a thread, and clients and instances that use plain std sockets.

use crate::daemon::pages::Pages;
use crate::filters::SharedFilters;
use crate::options::Options;
use crate::telemetry::stats::{Event, Stats, StatsByRoute};
use crate::worker::{Listener, Protocol, WorkerConfig, run};
use ipnet::IpNet;
use otlp::{Exporter, Span};
use route_tags::{Instance, ServiceTags, Table};
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::Duration;
use tokio::sync::watch;

/// A running proxy, which stops when this is dropped.
pub struct Proxy {
    pub address: SocketAddr,
    pub table: watch::Sender<Table>,
    pub pages: watch::Sender<Arc<Pages>>,
    pub lost: watch::Sender<BTreeSet<IpNet>>,
    pub mesh_policy: watch::Sender<u64>,
    pub stats: Stats,
    pub filters: Arc<SharedFilters>,
    pub ending: watch::Sender<bool>,
    worker: Option<thread::JoinHandle<()>>,
}

impl Proxy {
    pub fn start(options: Options) -> Self {
        Self::with(options, Protocol::Http)
    }

    pub fn with(options: Options, protocol: Protocol) -> Self {
        Self::with_exporter(options, protocol, None)
    }

    pub fn with_exporter(options: Options, protocol: Protocol, exporter: Option<Exporter<Span>>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap();
        let (table, tables) = watch::channel(Table::default());
        let ending = watch::Sender::new(false);
        let stats = Stats::default();
        let lost = watch::Sender::default();
        let pages = watch::Sender::default();
        let mesh_policy = watch::Sender::default();
        let filters = Arc::new(SharedFilters::new(&options).unwrap());
        let config = WorkerConfig {
            lost_nodes: lost.subscribe(),
            mesh_policy: mesh_policy.subscribe(),
            filters: Arc::clone(&filters),
            pages: pages.subscribe(),
            options: Arc::new(options),
            listeners: vec![Listener { socket: listener, protocol }],
            table: tables,
            shutdown: ending.subscribe(),
            exporter: watch::channel(exporter).1,
            stats: stats.clone(),
        };
        let worker = thread::spawn(move || run(config).unwrap());
        Self { address, table, pages, lost, mesh_policy, stats, filters, ending, worker: Some(worker) }
    }

    pub fn route(&self, tag: &str, instances: &[SocketAddr]) {
        let behind = instances.iter().map(|address| Instance { address: *address, weight: 1 }).collect();
        let offer = ServiceTags {
            service: tag.to_owned(),
            tags: [(format!("urlprefix-{tag}"), behind)].into(),
            ..ServiceTags::default()
        };
        self.table.send_modify(|table| table.update(&offer));
        // The worker applies the newest table in its next iteration.
        thread::sleep(Duration::from_millis(50));
    }

    /// Lets the proxy end by itself, for a test whose connections close only with its runtime.
    pub fn detach(mut self) {
        self.worker = None;
    }

    pub fn open(&self) -> BufReader<TcpStream> {
        let stream = TcpStream::connect(self.address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        BufReader::new(stream)
    }

    /// Sends a request; returns the status, and the response's head and body.
    pub fn ask(&self, request: &str) -> (u16, String) {
        let mut stream = self.open();
        stream.get_mut().write_all(request.as_bytes()).unwrap();
        answer(&mut stream)
    }

    /// How often an event has occurred on any route.
    pub fn events(&self, event: Event) -> u64 {
        let mut counts = StatsByRoute::new();
        self.stats.add_to(&mut counts);
        counts.values().filter_map(|route| route.events.get(event.name())).sum()
    }

    pub fn get(&self, path: &str) -> (u16, String) {
        self.ask(&format!("GET {path} HTTP/1.1\r\nHost: h\r\n\r\n"))
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.ending.send_replace(true);
        let _ = self.worker.take().map(thread::JoinHandle::join);
    }
}

pub fn head(stream: &mut BufReader<TcpStream>) -> Option<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if stream.read_line(&mut head).ok()? == 0 {
            return None;
        }
    }
    Some(head)
}

pub fn length(head: &str) -> usize {
    let lower = head.to_lowercase();
    let line = lower.lines().find_map(|line| line.strip_prefix("content-length: ")).unwrap_or("0");
    line.trim().parse().unwrap()
}

pub fn answer(stream: &mut BufReader<TcpStream>) -> (u16, String) {
    let head = head(stream).expect("an answer");
    let mut body = vec![0; length(&head)];
    stream.read_exact(&mut body).unwrap();
    (head[9..12].parse().unwrap(), head + &String::from_utf8_lossy(&body))
}

/// Handles the head of a request. `None` closes the connection.
pub type Serve = fn(&str, &mut BufReader<TcpStream>) -> Option<String>;

pub fn instance(serve: Serve) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            thread::spawn(move || {
                let mut stream = BufReader::new(stream);
                while let Some(head) = head(&mut stream) {
                    let Some(answer) = serve(&head, &mut stream) else { return };
                    stream.get_mut().write_all(answer.as_bytes()).unwrap();
                }
            });
        }
    });
    address
}

pub fn ok(text: &str) -> Option<String> {
    Some(format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{text}", text.len()))
}

/// Responds with the request.
pub fn echo(head: &str, stream: &mut BufReader<TcpStream>) -> Option<String> {
    let mut body = vec![0; length(head)];
    stream.read_exact(&mut body).ok()?;
    ok(&format!("{}{}", head.to_lowercase(), String::from_utf8_lossy(&body)))
}

/// Responds with the request's head and the first chunk of its body.
pub fn echo_chunk(head: &str, stream: &mut BufReader<TcpStream>) -> Option<String> {
    let mut chunks = String::new();
    while !chunks.ends_with("0\r\n\r\n") {
        stream.read_line(&mut chunks).ok()?;
    }
    ok(&format!("{}{}", head.to_lowercase(), chunks.lines().nth(1)?))
}

/// Closes the connection in the middle of a request, like a killed process.
pub fn dies(_: &str, _: &mut BufReader<TcpStream>) -> Option<String> {
    None
}

pub fn refusing() -> SocketAddr {
    fixtures::reserved_address()
}
