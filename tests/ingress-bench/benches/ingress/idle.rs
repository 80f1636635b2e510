//! The memory of an idle keep-alive connection: how much a new process grows for connections that made one request
//! each.
//!
//! The kernel's memory for the sockets is not included. Neither is what nginx allocates at its start for each of its
//! `worker_connections`, so it is shown but is no baseline.

use crate::origin::SMALL;
use crate::proxy::{Contender, Ports};
use crate::settings::Settings;
use crate::testbed::{Testbed, WEB_HOST, after};
use anyhow::{Context, Result, ensure};
use bench_report::{Row, Series};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

const CONNECTIONS: usize = 4000;
const TLS_CONNECTIONS: usize = 1000;
/// How long connections are idle before the memory is read.
const IDLE: Duration = Duration::from_millis(500);

pub fn plain(testbed: &Testbed, settings: &Settings) -> Result<Row> {
    let name = "memory of an idle keep-alive connection";
    let row = measure(testbed, settings, name, CONNECTIONS, |ports| connect(ports.http))?;
    let is_compared = [Contender::Meshctl, Contender::Haproxy].iter().all(|one| settings.contenders.contains(one));
    Ok(if is_compared { row.target_ratio(1.0) } else { row })
}

pub fn tls(testbed: &Testbed, settings: &Settings) -> Result<Row> {
    let mut roots = RootCertStore::empty();
    roots.add(testbed.certificate.clone())?;
    let config = ClientConfig::builder_with_provider(pki::external::provider());
    let config =
        Arc::new(config.with_safe_default_protocol_versions()?.with_root_certificates(roots).with_no_client_auth());
    measure(testbed, settings, "memory of an idle keep-alive connection with TLS", TLS_CONNECTIONS, |ports| {
        Ok(StreamOwned::new(ClientConnection::new(Arc::clone(&config), WEB_HOST.try_into()?)?, connect(ports.tls)?))
    })
}

fn measure<S: Read + Write>(
    testbed: &Testbed,
    settings: &Settings,
    name: &str,
    count: usize,
    open: impl Fn(Ports) -> Result<S>,
) -> Result<Row> {
    let series = |contender: Contender| -> Result<Series> {
        let proxy = contender.start(testbed, settings, SMALL)?;
        let pid = proxy.pid.context("the contender has no process")?;
        let open_used = || open(proxy.ports).and_then(|mut stream| request(&mut stream).map(|()| stream));
        // The first request allocates what all connections share.
        let _first = open_used()?;
        let before = anonymous_kb(pid)?;
        let mut connections = (0..count).map(|_| open_used()).collect::<Result<Vec<S>>>()?;
        std::thread::sleep(IDLE);
        let growth = anonymous_kb(pid)? - before;
        connections.iter_mut().try_for_each(request).context("a connection was not kept alive")?;
        testbed.check_interrupt()?;
        Ok(Series::one(contender.name(), growth / count as f64))
    };
    let series = |one: &Contender| series(*one).with_context(|| format!("failed to measure {name}: {}", one.name()));
    let row = Row::cost(name, "KB", series(&settings.contenders[0])?);
    let mut others = settings.contenders[1..].iter().filter(|one| **one != Contender::Direct);
    others.try_fold(row, |row, one| {
        Ok(if *one == Contender::Haproxy { row.baseline(series(one)?) } else { row.reference(series(one)?) })
    })
}

fn connect(port: u16) -> Result<TcpStream> {
    let stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    Ok(stream)
}

fn request(stream: &mut (impl Read + Write)) -> Result<()> {
    stream.write_all(format!("GET {} HTTP/1.1\r\nHost: {WEB_HOST}\r\n\r\n", SMALL.path).as_bytes())?;
    let mut response = String::new();
    let mut buffer = [0; 4096];
    loop {
        let length = stream.read(&mut buffer)?;
        ensure!(length > 0, "the connection was closed after {response:?}");
        response.push_str(str::from_utf8(&buffer[..length])?);
        if let Some((head, body)) = response.split_once("\r\n\r\n") {
            ensure!(head.starts_with("HTTP/1.1 200"), "unexpected response: {response}");
            if body.len() >= SMALL.bytes {
                return Ok(());
            }
        }
    }
}

fn anonymous_kb(pid: u32) -> Result<f64> {
    let memory = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup"))?;
    Ok(after(&memory, "Anonymous:")?.trim_end_matches(" kB").parse()?)
}
