//! The HTTP/1.1 server that labs run as a task, on port 8080 or `LAB_PORT`. With `LAB_IPV6` it accepts IPv6, too, and with
//! `LAB_UDP` it echoes datagrams.
//!
//! | request | answer |
//! |---|---|
//! | `GET /health` | the allocation's id, the number of the connection, and the request's body |
//! | `POST /fail`, `POST /recover` | the same; between the two, all answers have status 500 |
//! | `POST /fail-work` | as for `/fail`, but checks still pass: only "any other path" gets status 500 |
//! | `POST /crash` | none: it exits with code 3, now and whenever the task is restarted |
//! | `GET /headers` | the request's header lines, in lower case |
//! | `GET /probe/ADDRESS:PORT` | `ok`, or what a [probe] of that server has found |
//! | `POST /work/MILLISECONDS` | as for any other path, after so long |
//! | any other path | as for `/health`, after the work below |
//!
//! | variable | work |
//! |---|---|
//! | `LAB_DELAY_MS` | waits so long |
//! | `LAB_CALLS` | calls these services, separated by spaces, each on a new connection; the status is 502 if one fails |
//! | `LAB_STATUS` | answers with this status |
//!
//! On SIGTERM it exits at once with the argument `abrupt`. With `graceful` it does what nginx and Go's server do: it
//! stops listening, closes idle connections, and finishes open requests.

use anyhow::{Context, Result, bail, ensure};
use netns::http::Connection;
use netns::traffic::probe;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::socket::{Shutdown, shutdown};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream, ToSocketAddrs, UdpSocket};
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

/// Outlasts the stalls of a busy machine.
const CALL_TIMEOUT: Duration = Duration::from_secs(12);

struct Server {
    alloc_id: String,
    work: Work,
    is_failing: AtomicBool,
    is_work_failing: AtomicBool,
    is_stopping: AtomicBool,
    connections: Mutex<BTreeMap<usize, Arc<TcpStream>>>,
}

/// What the environment asks for on each request.
struct Work {
    delay: Duration,
    calls: Vec<String>,
    status: u16,
}

struct Request {
    path: String,
    headers: Vec<String>,
    body: String,
    keeps_alive: bool,
}

fn main() -> Result<()> {
    let is_graceful = match std::env::args().nth(1).as_deref() {
        Some("graceful") => true,
        Some("abrupt") => false,
        _ => bail!("usage: lab-app graceful|abrupt"),
    };
    if crash_marker()?.exists() {
        crash();
    }
    let signals = SigSet::from(Signal::SIGTERM);
    signals.thread_block()?;
    let server = Server {
        alloc_id: std::env::var("NOMAD_ALLOC_ID").context("NOMAD_ALLOC_ID is not set: run this as a task")?,
        work: Work::from_env()?,
        is_failing: AtomicBool::new(false),
        is_work_failing: AtomicBool::new(false),
        is_stopping: AtomicBool::new(false),
        connections: Mutex::default(),
    };
    let port = std::env::var("LAB_PORT").map_or(Ok(8080), |port| port.parse()).context("invalid LAB_PORT")?;
    let address = if std::env::var_os("LAB_IPV6").is_some() { "::" } else { "0.0.0.0" };
    let listener = TcpListener::bind((address, port))?;
    if std::env::var_os("LAB_UDP").is_some() {
        let socket = UdpSocket::bind((address, port))?;
        std::thread::spawn(move || probe::echo_datagrams(&socket));
    }
    println!("listening on port {port}");
    std::thread::scope(|scope| {
        let server = &server;
        let listener = &listener;
        let acceptor = scope.spawn(move || {
            for (number, stream) in listener.incoming().map_while(Result::ok).map(Arc::new).enumerate() {
                server.connections().insert(number, Arc::clone(&stream));
                scope.spawn(move || {
                    server.serve(number, &stream).ok();
                    server.connections().remove(&number);
                });
            }
        });
        signals.wait()?;
        if !is_graceful {
            std::process::exit(0);
        }
        server.is_stopping.store(true, Ordering::Relaxed);
        shutdown(listener.as_raw_fd(), Shutdown::Read)?;
        acceptor.join().ok();
        for stream in server.connections().values() {
            stream.shutdown(std::net::Shutdown::Read).ok();
        }
        Ok(())
    })
}

impl Server {
    fn connections(&self) -> MutexGuard<'_, BTreeMap<usize, Arc<TcpStream>>> {
        self.connections.lock()
    }

    fn serve(&self, number: usize, mut stream: &TcpStream) -> Result<()> {
        let mut reader = BufReader::new(stream);
        loop {
            let request = read_request(&mut reader)?;
            let status = self.handle(&request.path)?;
            let status = if self.is_failing.load(Ordering::Relaxed) { 500 } else { status };
            let reason = if status == 200 { "OK" } else { "Error" };
            let closes = !request.keeps_alive || self.is_stopping.load(Ordering::Relaxed);
            let body = if let Some(target) = request.path.strip_prefix("/probe/") {
                probe::check(target.parse()?).map_or_else(|error| format!("{error:#}"), |()| "ok".to_owned())
            } else if request.path == "/headers" {
                request.headers.join("\n")
            } else {
                format!("{} {number} {}", self.alloc_id, request.body)
            };
            let date = httpdate::fmt_http_date(SystemTime::now());
            let length = body.len();
            let connection = if closes { "Connection: close\r\n" } else { "" };
            let headers =
                format!("Content-Type: text/plain\r\nDate: {date}\r\nContent-Length: {length}\r\n{connection}");
            stream.write_all(format!("HTTP/1.1 {status} {reason}\r\n{headers}\r\n{body}").as_bytes())?;
            if closes {
                return Ok(());
            }
        }
    }

    /// Returns the status of the answer.
    fn handle(&self, path: &str) -> Result<u16> {
        match path {
            "/health" | "/headers" => {}
            "/fail" => self.is_failing.store(true, Ordering::Relaxed),
            "/fail-work" => self.is_work_failing.store(true, Ordering::Relaxed),
            "/recover" => {
                self.is_failing.store(false, Ordering::Relaxed);
                self.is_work_failing.store(false, Ordering::Relaxed);
            }
            "/crash" => {
                std::fs::write(crash_marker()?, "")?;
                crash();
            }
            _ if self.is_work_failing.load(Ordering::Relaxed) => return Ok(500),
            _ => {
                let milliseconds = path.strip_prefix("/work/").map_or(Ok(0), str::parse)?;
                std::thread::sleep(Duration::from_millis(milliseconds));
                return Ok(self.work.perform());
            }
        }
        Ok(200)
    }
}

impl Work {
    fn from_env() -> Result<Work> {
        let value = |name, default: &str| std::env::var(name).unwrap_or_else(|_| default.to_owned());
        Ok(Work {
            delay: Duration::from_millis(value("LAB_DELAY_MS", "0").parse().context("invalid LAB_DELAY_MS")?),
            calls: value("LAB_CALLS", "").split_whitespace().map(str::to_owned).collect(),
            status: value("LAB_STATUS", "200").parse().context("invalid LAB_STATUS")?,
        })
    }

    fn perform(&self) -> u16 {
        std::thread::sleep(self.delay);
        let mut status = self.status;
        for service in &self.calls {
            if let Err(error) = call(service) {
                eprintln!("failed to call {service}: {error:#}");
                status = 502;
            }
        }
        status
    }
}

fn call(service: &str) -> Result<()> {
    let mut addresses = (format!("{service}.cluster"), 80).to_socket_addrs()?;
    let address = addresses.find(|address| address.is_ipv4()).context("it has no IPv4 address")?;
    let status = Connection::open(address, CALL_TIMEOUT)?.get("/")?.status;
    ensure!(status == 200, "status {status}");
    Ok(())
}

/// A file that outlasts restarts of the task.
fn crash_marker() -> Result<PathBuf> {
    let directory = std::env::var_os("NOMAD_TASK_DIR").context("NOMAD_TASK_DIR is not set: run this as a task")?;
    Ok(PathBuf::from(directory).join("crashed"))
}

/// The markup shows whether a reader of the log treats it as text.
fn crash() -> ! {
    eprintln!("opening the ledger");
    eprintln!("fatal: failed to open <ledger.db>: checksum mismatch");
    std::process::exit(3)
}

/// Fails when the client has closed the connection.
fn read_request(reader: &mut impl BufRead) -> Result<Request> {
    let mut lines = reader.lines();
    let first = lines.next().context("the connection is closed")??;
    let path = first.split(' ').nth(1).context("invalid request line")?.to_owned();
    let mut length = 0;
    let mut keeps_alive = first.ends_with("HTTP/1.1");
    let mut headers = Vec::new();
    loop {
        let line = lines.next().context("the request ended early")??.to_ascii_lowercase();
        match line.split_once(':').map(|(name, value)| (name, value.trim())) {
            Some(("content-length", value)) => length = value.parse()?,
            Some(("connection", "close")) => keeps_alive = false,
            Some(_) => {}
            None => break,
        }
        headers.push(line);
    }
    let mut body = String::new();
    reader.take(length).read_to_string(&mut body)?;
    Ok(Request { path, headers, body, keeps_alive })
}
