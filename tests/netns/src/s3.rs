//! A real S3 server in a lab, behind a proxy that can stall, throttle and fail.

use crate::background::Background;
use crate::{Cluster, Process, artifacts, wait_for};
use anyhow::Result;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

pub const SEAWEEDFS: &str = "4.18";

const IDENTITIES: &str = r#"{"identities": [
  {"name": "lab", "credentials": [{"accessKey": "lab", "secretKey": "secret"}], "actions": ["Admin", "Read", "Write", "List"]}
]}"#;

/// What becomes of one request.
#[derive(Clone, Copy, Debug)]
pub enum Fault {
    None,
    Stall,
    Close,
    Unavailable,
    /// The answer of a bucket with Object Lock to an upload without a checksum.
    AskForChecksum,
}

#[derive(Default)]
pub struct Behavior {
    /// Each of the next uploads and ranged downloads gets one.
    pub faults: VecDeque<Fault>,
    /// For all connections together, in both directions.
    pub bytes_per_second: Option<f64>,
    pub uploads_with_checksum: usize,
    free_at: Option<Instant>,
}

pub struct S3 {
    pub behavior: Arc<Mutex<Behavior>>,
    /// A `backup_store "s3"` block.
    pub store: String,
    _server: Process,
    _proxy: Background<()>,
}

impl S3 {
    /// It runs on the machine of the first server.
    pub fn start(cluster: &Cluster, password_file: &str) -> Result<Self> {
        let host = &cluster.servers[0];
        let dir = cluster.lab.dir().join("s3").display().to_string();
        std::fs::create_dir(&dir)?;
        std::fs::write(format!("{dir}/identities"), IDENTITIES)?;
        std::fs::write(
            format!("{dir}/credentials"),
            "[default]\naws_access_key_id = lab\naws_secret_access_key = secret\n",
        )?;
        let weed = artifacts::tool(&format!("seaweedfs-{SEAWEEDFS}")).join("bin/weed");
        let command = format!(
            "exec {weed:?} -logtostderr server -ip 127.0.0.1 -dir {dir} -volume.max 100 -master.volumeSizeLimitMB 1000 -s3 -s3.config {dir}/identities"
        );
        let server = cluster.lab.spawn(&host.machine, "seaweedfs", &["sh", "-c", &command])?;
        wait_for("SeaweedFS", Duration::from_secs(120), || {
            host.machine.sh("curl -sm 5 http://127.0.0.1:8333/")?;
            host.machine.sh("curl -fsm 5 -X POST http://127.0.0.1:8888/buckets/backups/").map(Some)
        })?;

        let behavior = Arc::<Mutex<Behavior>>::default();
        let shared = Arc::clone(&behavior);
        let proxy = Background::start(&host.machine, move |stop| {
            let listener = TcpListener::bind("0.0.0.0:9000")?;
            listener.set_nonblocking(true)?;
            while !stop.load(Ordering::Relaxed) {
                match listener.accept() {
                    Ok((client, _)) => relay(&client, &shared)?,
                    Err(_) => sleep(Duration::from_millis(10)),
                }
            }
            Ok(())
        })?;
        let store = format!(
            r#"backup_store "s3" {{
              destination      = "s3://backups/volumes"
              endpoint         = "http://{}:9000"
              credentials_file = "{dir}/credentials"
              password_file    = {password_file:?}
            }}"#,
            host.address
        );
        Ok(Self { behavior, store, _server: server, _proxy: proxy })
    }
}

fn relay(client: &TcpStream, behavior: &Arc<Mutex<Behavior>>) -> Result<()> {
    let server = &TcpStream::connect("127.0.0.1:8333")?;
    for (from, to) in [(client, server), (server, client)] {
        to.set_nodelay(true)?;
        let from = from.try_clone()?;
        let to = to.try_clone()?;
        let behavior = Arc::clone(behavior);
        spawn(move || {
            // Either side may end the connection in any way.
            let _ = copy(&from, &to, &behavior);
            let _ = to.shutdown(Shutdown::Both);
        });
    }
    Ok(())
}

fn copy(mut from: &TcpStream, mut to: &TcpStream, behavior: &Mutex<Behavior>) -> io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    while let count @ 1.. = from.read(&mut buffer)? {
        let head = String::from_utf8_lossy(&buffer[..count.min(1024)]);
        let is_transfer = head.starts_with("PUT /") || (head.starts_with("GET /") && head.contains("range: bytes"));
        let fault = if is_transfer { behavior.lock().faults.pop_front() } else { None };
        let answer = match fault.unwrap_or(Fault::None) {
            Fault::None => {
                behavior.lock().uploads_with_checksum += usize::from(is_transfer && head.contains("x-amz-checksum"));
                let delay = behavior.lock().delay_for(count);
                sleep(delay);
                to.write_all(&buffer[..count])?;
                continue;
            }
            Fault::Close => return Ok(()),
            Fault::Stall => "",
            Fault::Unavailable => "HTTP/1.1 503 Slow Down\r\ncontent-length: 0\r\n\r\n",
            Fault::AskForChecksum => "HTTP/1.1 400 Bad Request\r\ncontent-length: 23\r\n\r\nContent-MD5 is required",
        };
        from.write_all(answer.as_bytes())?;
        io::copy(&mut from, &mut io::sink())?;
    }
    Ok(())
}

impl Behavior {
    fn delay_for(&mut self, bytes: usize) -> Duration {
        let Some(rate) = self.bytes_per_second else { return Duration::ZERO };
        let now = Instant::now();
        *self.free_at.insert(self.free_at.unwrap_or(now).max(now) + Duration::from_secs_f64(bytes as f64 / rate)) - now
    }
}
