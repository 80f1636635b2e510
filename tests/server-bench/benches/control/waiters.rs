//! Clients of blocking queries, in a process of their own: so the servers' memory is measured without them, and each end
//! of a connection counts towards another process' limit of open files.
//!
//! The process reports on standard output: `ready`, then for each answer the number of its service and the time.

use std::io::{BufRead, BufReader, Read as _};
use std::net::SocketAddr;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, SystemTime};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The argument by which this program becomes such a process.
pub const ROLE: &str = "wait-for-services";

pub struct Waiters {
    process: Child,
    lines: BufReader<ChildStdout>,
}

/// A service's number, and when a query for it was answered.
pub type Answer = (usize, SystemTime);

impl Waiters {
    /// Starts `count` queries for `services` services `watched-NUMBER`, divided among the servers. They wait for
    /// changes after `index`.
    pub fn start(servers: &[SocketAddr], index: u64, count: usize, services: usize) -> Self {
        let numbers = [index.to_string(), count.to_string(), services.to_string()];
        let mut process = Command::new(std::env::current_exe().unwrap())
            .arg(ROLE)
            .args(numbers)
            .args(servers.iter().map(SocketAddr::to_string))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(process.stdout.take().unwrap());
        let mut line = String::new();
        lines.read_line(&mut line).unwrap();
        assert_eq!(line.trim_end(), "ready");
        Self { process, lines }
    }

    /// Waits for the next answer. `None` once the process has ended.
    pub fn next_answer(&mut self) -> Option<Answer> {
        let mut line = String::new();
        self.lines.read_line(&mut line).unwrap();
        let (service, at) = line.trim_end().split_once(' ')?;
        Some((service.parse().unwrap(), SystemTime::UNIX_EPOCH + Duration::from_nanos(at.parse().unwrap())))
    }

    /// Ends the process and returns the answers that nobody has waited for.
    pub fn end(mut self) -> Vec<Answer> {
        drop(self.process.stdin.take());
        let left = std::iter::from_fn(|| self.next_answer()).collect();
        self.process.wait().unwrap();
        left
    }
}

/// What the process does, until its standard input ends.
pub fn run(arguments: &[String]) {
    let [index, count, services, servers @ ..] = arguments else { unreachable!("`Waiters::start` passes them") };
    let [count, services]: [usize; 2] = [count, services].map(|number| number.parse().unwrap());
    std::thread::spawn(|| {
        let _ = std::io::stdin().read(&mut [0]);
        std::process::exit(0);
    });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        for number in 0..count {
            let service = number % services;
            let server = &servers[number / services % servers.len()];
            let mut tcp = TcpStream::connect(server).await.unwrap();
            let path = format!("/v1/service/watched-{service}?stale&index={index}&wait=300s");
            tcp.write_all(format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n").as_bytes()).await.unwrap();
            tokio::spawn(async move {
                if let Err(error) = tcp.read_exact(&mut [0; 12]).await {
                    eprintln!("a query for watched-{service} has no answer: {error}");
                    std::process::exit(1);
                }
                let at = SystemTime::UNIX_EPOCH.elapsed().unwrap();
                println!("{service} {}", at.as_nanos());
                std::future::pending::<()>().await;
            });
        }
        println!("ready");
        std::future::pending::<()>().await;
    });
}
