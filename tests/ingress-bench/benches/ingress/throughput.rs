//! The rows that compare requests per second.

use crate::load::{Load, Protocol};
use crate::origin::{ECHO, LARGE, SMALL};
use crate::proxy::{Contender, Proxy};
use crate::settings::Settings;
use crate::testbed::Testbed;
use crate::throttle::{Throttle, idle_share_of_load_core};
use anyhow::{Context, Result};
use bench_report::{Row, Series, alternate};

pub const KEEP_ALIVE: Load = Load::new(Protocol::Http1, 64, SMALL);
pub const SECONDS: u32 = 2;
/// Our rate divided by the better peer's.
const TARGET: f64 = 1.0;
/// A proxy limits the rate if the load's core is idle for this share of the time.
const LOAD_IDLE_MIN: f64 = 0.25;

pub const WORKLOADS: [Workload; 10] = [
    Workload { shows_direct: true, ..Workload::new("kept", "HTTP/1.1, 1 KB, 64 keep-alive connections", KEEP_ALIVE) },
    Workload::new("single", "HTTP/1.1, 1 KB, one connection", Load::new(Protocol::Http1, 1, SMALL)),
    Workload::new("close", "HTTP/1.1, 1 KB, a connection per request", KEEP_ALIVE.reconnecting()),
    Workload {
        needs_less_cpu: true,
        ..Workload::new("large", "HTTP/1.1, 1 MB, 16 keep-alive connections", Load::new(Protocol::Http1, 16, LARGE))
    },
    Workload::new("http2", "HTTP/2 over TLS, 1 KB, 8 connections of 8 streams", Load::new(Protocol::Http2, 8, SMALL)),
    Workload::new("grpc", "gRPC, 1 KB each way, 8 connections of 8 streams", Load::new(Protocol::Grpc, 8, ECHO)),
    Workload::new(
        "handshake",
        "TLS 1.3, a full handshake per request",
        Load::new(Protocol::Tls, 16, SMALL).reconnecting(),
    ),
    Workload::new("tls-large", "TLS 1.3, 1 MB, 16 keep-alive connections", Load::new(Protocol::Tls, 16, LARGE)),
    // These two share the time of one row.
    Workload {
        seconds: SECONDS / 2,
        ..Workload::new(
            "passthrough",
            "TLS passthrough, 1 KB, 64 keep-alive connections",
            Load::new(Protocol::Passthrough, 64, SMALL),
        )
    },
    Workload {
        seconds: SECONDS / 2,
        ..Workload::new(
            "passthrough-large",
            "TLS passthrough, 1 MB, 16 keep-alive connections",
            Load::new(Protocol::Passthrough, 16, LARGE),
        )
    },
];

pub struct Workload {
    pub part: &'static str,
    name: &'static str,
    load: Load,
    seconds: u32,
    needs_less_cpu: bool,
    shows_direct: bool,
}

impl Workload {
    const fn new(part: &'static str, name: &'static str, load: Load) -> Self {
        Self { part, name, load, seconds: SECONDS, needs_less_cpu: false, shows_direct: false }
    }

    pub fn measure(&self, testbed: &Testbed, settings: &Settings) -> Result<Row> {
        let contenders = settings.contenders.iter().filter(|one| self.shows_direct || **one != Contender::Direct);
        let proxies = contenders.map(|one| one.start(testbed, settings, self.load.body)).collect::<Result<Vec<_>>>()?;
        let seconds = settings.seconds.unwrap_or(self.seconds);
        // One connection measures the latency, which no core limits.
        let throttle = if self.load.connections > 1 { self.throttle(testbed, &proxies)? } else { None };
        let samples = alternate(settings.rounds, &proxies, |proxy| self.load.sample(testbed, proxy, seconds));
        let samples = samples.with_context(|| format!("failed to measure part `{}`", self.part))?;
        let series = |index: usize| Series::new(proxies[index].contender.name(), &samples[index]);
        let mut row = Row::rate(self.name, "requests/s", series(0));
        for (index, proxy) in proxies.iter().enumerate().skip(1) {
            let is_direct = proxy.contender == Contender::Direct;
            row = if is_direct { row.reference(series(index)) } else { row.baseline(series(index)) };
        }
        if let Some((parts, _)) = throttle {
            row = row.note(format!("on 1/{parts} of a core"));
        } else if self.load.connections > 1 {
            row = row.note("the load limits the rate");
        }
        // Without both peers, the better one is unknown.
        if settings.contenders.starts_with(&[Contender::Meshctl, Contender::Nginx, Contender::Haproxy]) {
            row = row.target_ratio(TARGET);
        }
        Ok(if self.needs_less_cpu { row.less_cpu() } else { row })
    }

    /// Halves the proxies' share of their core until each of them limits the rate. `None` if a sixteenth is still too
    /// much: the kernel does not let real-time threads take more.
    fn throttle(&self, testbed: &Testbed, proxies: &[Proxy]) -> Result<Option<(u32, Throttle)>> {
        'shares: for parts in [2, 4, 8, 16] {
            let throttle = Throttle::start(parts)?;
            for proxy in proxies.iter().filter(|proxy| proxy.contender != Contender::Direct) {
                if idle_share_of_load_core(|| self.load.sample(testbed, proxy, 1).map(drop))? < LOAD_IDLE_MIN {
                    continue 'shares;
                }
            }
            return Ok(Some((parts, throttle)));
        }
        Ok(None)
    }
}
