//! Takes one sample with wrk or h2load, and verifies that every request succeeded.

use crate::origin::{self, Body};
use crate::proxy::{Ports, Proxy};
use crate::testbed::{GRPC_HOST, LOAD_CORE, PASSTHROUGH_HOST, Testbed, WEB_HOST, after, output};
use anyhow::{Context, Result, bail, ensure};
use bench_report::{Sample, cpu_time, on_core};
use std::process::Command;

/// The client offers nothing else, so every server uses the same cipher and key exchange.
const CIPHER: &str = "TLS_AES_128_GCM_SHA256";
const GROUP: &str = "X25519";
/// Concurrent requests on an HTTP/2 connection.
const STREAMS: u32 = 8;
/// Roughly what h2load achieves, which turns a sample's length into a number of handshakes.
const HANDSHAKES_PER_SECOND: u32 = 1000;

/// wrk's own summary rounds the numbers. A script without `request` and `response` costs nothing per request.
const WRK_SUMMARY: &str = r#"
function done(summary)
  local e = summary.errors
  local errors = e.connect + e.read + e.write + e.status + e.timeout
  print(string.format("summary: %d %d %d %d", summary.requests, errors, summary.bytes, summary.duration))
end
"#;

#[derive(Clone, Copy)]
pub struct Load {
    pub protocol: Protocol,
    pub connections: u32,
    pub body: Body,
    /// Whether each connection carries one request only. h2load never resumes a TLS session.
    pub reconnects: bool,
    /// Lua code for wrk.
    pub script: &'static str,
}

#[derive(Clone, Copy, PartialEq)]
pub enum Protocol {
    Http1,
    /// HTTP/1.1 over TLS.
    Tls,
    /// HTTP/2 over TLS, and HTTP/1.1 to the origin.
    Http2,
    /// HTTP/2 without TLS on both sides.
    Grpc,
    /// HTTP/1.1 over TLS that the origin terminates.
    Passthrough,
}

struct Totals {
    succeeded: u64,
    failed: u64,
    bytes: u64,
    per_second: f64,
}

impl Load {
    pub const fn new(protocol: Protocol, connections: u32, body: Body) -> Self {
        Self { protocol, connections, body, reconnects: false, script: "" }
    }

    pub const fn reconnecting(self) -> Self {
        Self { reconnects: true, ..self }
    }

    pub fn sample(&self, testbed: &Testbed, proxy: &Proxy, seconds: u32) -> Result<Sample> {
        testbed.switch_to()?;
        let mut command = match self.protocol {
            Protocol::Http1 => self.wrk(testbed, proxy.ports, seconds)?,
            _ => self.h2load(testbed, proxy.ports, seconds)?,
        };
        if self.reconnects {
            command.args(["-H", "Connection: close"]);
        }
        let cpu = || proxy.pid.map(cpu_time).transpose();
        let before = cpu()?;
        let text = output(&mut command);
        let after = cpu()?;
        testbed.check_interrupt()?;
        let text = text?;
        let totals =
            self.verify(&text).with_context(|| format!("invalid sample of {}:\n{text}", proxy.contender.name()))?;
        let sample = Sample::new(totals.per_second);
        Ok(before.zip(after).map_or(sample, |(before, after)| sample.with_cpu(after - before, totals.succeeded)))
    }

    fn wrk(&self, testbed: &Testbed, ports: Ports, seconds: u32) -> Result<Command> {
        let mut command = generator("wrk", seconds);
        command.args(["-t1", &format!("-c{}", self.connections), &format!("-d{seconds}s")]);
        command.arg("-s").arg(testbed.write(&format!("wrk-{}.lua", ports.http), [WRK_SUMMARY, self.script].concat())?);
        command.args([
            "-H",
            &format!("Host: {WEB_HOST}"),
            &format!("http://127.0.0.1:{}{}", ports.http, self.body.path),
        ]);
        Ok(command)
    }

    fn h2load(&self, testbed: &Testbed, ports: Ports, seconds: u32) -> Result<Command> {
        let (scheme, host, port) = match self.protocol {
            Protocol::Grpc => ("http", GRPC_HOST, ports.grpc),
            Protocol::Passthrough => ("https", PASSTHROUGH_HOST, ports.passthrough),
            _ => ("https", WEB_HOST, ports.tls),
        };
        let mut command = generator("h2load", seconds);
        // With a duration, h2load may never exit if it ends while a client is reconnecting.
        let length =
            if self.reconnects { format!("-n{}", seconds * HANDSHAKES_PER_SECOND) } else { format!("-D{seconds}") };
        command.args([format!("-c{}", self.connections), length, format!("--connect-to=127.0.0.1:{port}")]);
        command.args([format!("--tls13-ciphers={CIPHER}"), format!("--groups={GROUP}")]);
        command.arg(if self.is_http2() { format!("-m{STREAMS}") } else { "--h1".to_owned() });
        if self.protocol == Protocol::Grpc {
            command.args(["-H", "content-type: application/grpc", "-H", "te: trailers", "-d"]);
            command.arg(testbed.write("message", origin::grpc_message())?);
        }
        command.arg(format!("{scheme}://{host}{}", self.body.path));
        Ok(command)
    }

    fn is_http2(&self) -> bool {
        matches!(self.protocol, Protocol::Http2 | Protocol::Grpc)
    }

    fn verify(&self, text: &str) -> Result<Totals> {
        let totals = if self.protocol == Protocol::Http1 { parse_wrk(text)? } else { self.parse_h2load(text)? };
        let Totals { succeeded, failed, bytes, .. } = totals;
        ensure!(failed == 0 && succeeded > 0, "{failed} requests failed and {succeeded} succeeded");
        // A failed gRPC call has status 200 as well, but no message.
        ensure!(bytes >= succeeded * self.body.bytes as u64, "{succeeded} responses have only {bytes} bytes");
        Ok(totals)
    }

    fn parse_h2load(&self, text: &str) -> Result<Totals> {
        if self.protocol != Protocol::Grpc {
            let alpn = if self.is_http2() { "h2" } else { "http/1.1" };
            for (label, expected) in [
                ("TLS Protocol:", "TLSv1.3"),
                ("Cipher:", CIPHER),
                ("Server Temp Key:", GROUP),
                ("Application protocol:", alpn),
            ] {
                ensure!(after(text, label)?.starts_with(expected), "expected `{label} {expected}`");
            }
        }
        // The number before `name` on a line such as "requests: 7 done, 7 succeeded" or "traffic: 7KB (7168) data".
        let number = |label: &str, name: &str| -> Result<f64> {
            let field = after(text, label)?.split(", ").find_map(|field| field.strip_suffix(name));
            let number = field.and_then(|field| field.split_whitespace().last()?.trim_matches(['(', ')']).parse().ok());
            number.with_context(|| format!("no `{name}` after `{label}`"))
        };
        Ok(Totals {
            succeeded: number("requests:", "succeeded")? as u64,
            // These include errors and timeouts, but not redirects.
            failed: (number("requests:", "failed")? + number("status codes:", "3xx")?) as u64,
            bytes: number("traffic:", "data")? as u64,
            per_second: number("finished in", "req/s")?,
        })
    }
}

/// A load generator that is stopped if a server leaves it waiting.
fn generator(program: &str, seconds: u32) -> Command {
    let mut command = on_core(LOAD_CORE, "timeout");
    command.args(["--foreground", "--verbose", &(seconds * 5 + 30).to_string(), program]);
    command
}

fn parse_wrk(text: &str) -> Result<Totals> {
    let numbers = after(text, "summary:")?.split(' ').map(str::parse).collect::<Result<Vec<u64>, _>>()?;
    let [succeeded, failed, bytes, duration_us] = numbers[..] else { bail!("expected four numbers after `summary:`") };
    Ok(Totals { succeeded, failed, bytes, per_second: succeeded as f64 * 1e6 / duration_us as f64 })
}
