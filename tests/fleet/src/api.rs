//! The HTTP API on this machine.

use anyhow::{Context, Result, bail, ensure};
use serde_json::json;
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

const ADDRESS: &str = "127.0.0.1:4646";

pub struct Api {
    pub token: String,
}

/// Submits jobs over one connection.
pub struct Submitter {
    token: String,
    stream: BufReader<TcpStream>,
}

impl Submitter {
    /// Returns false if the server says to try again.
    pub async fn offer(&mut self, job: &str) -> Result<bool> {
        let headers = format!("Host: 127.0.0.1\r\nX-Nomad-Token: {}\r\nContent-Length: {}", self.token, job.len());
        self.stream.write_all(format!("PUT /v1/jobs HTTP/1.1\r\n{headers}\r\n\r\n{job}").as_bytes()).await?;
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            ensure!(self.stream.read_line(&mut head).await? > 0, "the server closed the connection");
        }
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.with_context(|| format!("no length in {head}"))?.parse()?];
        self.stream.read_exact(&mut body).await?;
        match head.split(' ').nth(1) {
            Some("200") => Ok(true),
            Some("429") => Ok(false),
            _ => bail!("failed to submit a job: {head}{}", String::from_utf8_lossy(&body)),
        }
    }
}

impl Api {
    pub async fn submitter(&self) -> Result<Submitter> {
        let stream = TcpStream::connect(ADDRESS).await?;
        stream.set_nodelay(true)?;
        Ok(Submitter { token: self.token.clone(), stream: BufReader::new(stream) })
    }

    /// Submits a job with one service of `count` instances, which only the simulated agents can run.
    pub async fn run_job(&self, number: usize, count: usize) -> Result<()> {
        let name = format!("service-{number}");
        let check = json!({ "Name": "alive", "Type": "tcp", "Interval": 10_000_000_000_u64, "Timeout": 1_000_000_000 });
        let task = json!({
            "Name": "server",
            "Driver": "raw_exec",
            "Config": { "command": "/bin/true" },
            "Resources": { "CPU": crate::agent::CPU_PER_INSTANCE, "MemoryMB": 10 },
        });
        let group = json!({
            "Name": "group",
            "Count": count,
            "Update": { "MaxParallel": 0 },
            "Networks": [{ "Mode": "host", "DynamicPorts": [{ "Label": "http" }] }],
            "Services": [{ "Name": name, "PortLabel": "http", "Tags": ["v1", "public"], "Checks": [check] }],
            "Tasks": [task],
        });
        let job = json!({ "ID": name, "Datacenters": [crate::agent::DATACENTER], "TaskGroups": [group] });
        self.request("PUT /v1/jobs", &json!({ "Job": job }).to_string()).await.map(drop)
    }

    /// Waits until the kernel's maps have the generation. Returns when that was, or `None` if they had it already.
    pub async fn wait_for_generation(&self, wanted: u64) -> Result<Option<Instant>> {
        let began = Instant::now();
        let mut asked_at = None;
        loop {
            let metrics = self.request("GET /v1/metrics?format=prometheus", "").await?;
            let value = metrics.lines().find_map(|line| line.strip_prefix("meshctl_route_generation "));
            if value.context("the agent reports no generation")?.parse::<f64>()? >= wanted as f64 {
                return Ok(asked_at);
            }
            ensure!(began.elapsed() < crate::TIMEOUT, "timed out waiting for the real agent");
            tokio::time::sleep(Duration::from_millis(200)).await;
            asked_at = Some(Instant::now());
        }
    }

    async fn request(&self, line: &str, body: &str) -> Result<String> {
        let mut stream = TcpStream::connect(ADDRESS).await?;
        let headers = format!("Host: 127.0.0.1\r\nX-Nomad-Token: {}\r\nContent-Length: {}", self.token, body.len());
        // With HTTP/1.0, the response is not chunked and ends with the connection.
        stream.write_all(format!("{line} HTTP/1.0\r\n{headers}\r\n\r\n{body}").as_bytes()).await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        ensure!(response.split(' ').nth(1) == Some("200"), "{line}: {response}");
        Ok(response)
    }
}
