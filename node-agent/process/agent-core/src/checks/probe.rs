//! Performs a single probe of a check.

use super::connect::{self, resolve};
use super::error::ProbeError;
use super::http::{HttpProbe, REDIRECTS_MAX};
use super::{CheckPlan, CheckProtocol, ProbeResult, grpc};
use crate::util::clock::human;
use crate::util::task_exec::{self, ExecResult};
use drivers::TaskHandle;
use model::{CheckKind, CheckTls, Health};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;
use tokio::net::UdpSocket;
use tokio::time::timeout;
use usertext::one_line;

/// How the output of a probe begins that got no answer in time.
const TIMED_OUT: &str = "timed out after";

/// Whether a check fails because it gets no answer in time.
pub fn is_timing_out(health: Health, output: &str) -> bool {
    health == Health::Critical && output.starts_with(TIMED_OUT)
}

/// Probes once; returns at the latest after the check's timeout.
pub async fn probe(plan: &CheckPlan, task: Option<&TaskHandle>) -> ProbeResult {
    let attempt = async {
        let target = match &plan.host {
            Some(host) => Some(resolve(host).await?),
            None => plan.target,
        };
        match (&plan.protocol, target) {
            (CheckProtocol::FromKind | CheckProtocol::Command(_), _) => {}
            (_, None) => return Err(ProbeError::NoTarget),
            (CheckProtocol::Udp, Some(target)) => return udp(target, plan.check.timeout / 2).await,
            (CheckProtocol::Tls(tls), Some(target)) => {
                connect::connect(target, Some(tls), None).await?;
                return Ok(ProbeResult::passing(format!("connected to {target} with TLS")));
            }
            (CheckProtocol::Http2Ping(tls), Some(target)) => return http2_ping(target, tls.as_ref()).await,
        }
        match (&plan.check.kind, target) {
            (CheckKind::Tcp, Some(target)) => tcp(target).await,
            (CheckKind::Http { method, path, headers, body, tls }, Some(target)) => {
                let redirects_max = if plan.disable_redirects { 0 } else { REDIRECTS_MAX };
                HttpProbe { target, method, path, headers, body, tls: tls.as_ref(), redirects_max }.run().await
            }
            (CheckKind::Grpc { service, tls }, Some(target)) => grpc::check(target, service, tls.as_ref()).await,
            (CheckKind::Script { command, args }, _) => match (&plan.protocol, task) {
                (CheckProtocol::Command(settings), _) => super::command::run(command, args, *settings).await,
                (_, Some(task)) if plan.check.kind.is_healthcheck() => {
                    super::container::check(task, args, target.map(|target| target.port())).await
                }
                (_, Some(task)) => Ok(script_result(task_exec::run(task, std::iter::once(command).chain(args)).await?)),
                (_, None) => Err(ProbeError::TaskNotRunning),
            },
            (CheckKind::Ttl, _) | (_, None) => Err(ProbeError::NoTarget),
        }
    };
    match timeout(plan.check.timeout, attempt).await {
        Ok(Ok(result)) => result,
        Ok(Err(error)) => ProbeResult::critical(one_line(&error)),
        Err(_) => {
            let address = plan.host.clone().or(plan.target.map(|target| target.to_string()));
            let peer = address.filter(|_| !plan.check.kind.is_healthcheck()).unwrap_or_else(|| "the script".to_owned());
            ProbeResult::critical(format!("{TIMED_OUT} {} waiting for {peer}", human(plan.check.timeout)))
        }
    }
}

fn script_result(exit: ExecResult) -> ProbeResult {
    let health = match exit.code {
        0 => Health::Passing,
        1 => Health::Warning,
        _ => Health::Critical,
    };
    let output = if exit.output.is_empty() { format!("exit code {}", exit.code) } else { exit.output };
    ProbeResult { health, output }
}

/// Also passes without a reply, because most servers ignore an empty datagram. A closed port refuses it with ICMP.
async fn udp(target: SocketAddr, wait: Duration) -> Result<ProbeResult, ProbeError> {
    let any = if target.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    let request = async {
        let socket = UdpSocket::bind((any, 0)).await?;
        socket.connect(target).await?;
        socket.send(&[]).await?;
        timeout(wait, socket.recv(&mut [0])).await.ok().transpose()
    };
    let reply = request.await.map_err(|source: io::Error| ProbeError::Udp { target, source })?;
    let found = if reply.is_some() { "replied" } else { "did not refuse the datagram" };
    Ok(ProbeResult::passing(format!("{target} {found}")))
}

async fn http2_ping(target: SocketAddr, tls: Option<&CheckTls>) -> Result<ProbeResult, ProbeError> {
    let stream = connect::connect(target, tls, Some(b"h2")).await?;
    let failed = |source| ProbeError::Http2 { target, source };
    // The connection ends when the last sender does.
    let (_sender, mut connection) = h2::client::handshake(stream).await.map_err(failed)?;
    let Some(mut pings) = connection.ping_pong() else { return Err(ProbeError::NoTarget) };
    tokio::select! {
        pong = pings.ping(h2::Ping::opaque()) => pong.map_err(failed)?,
        exit = connection => return Err(exit.err().map_or(ProbeError::Closed(target), failed)),
    };
    Ok(ProbeResult::passing(format!("{target} answered the HTTP/2 ping")))
}

async fn tcp(target: SocketAddr) -> Result<ProbeResult, ProbeError> {
    connect::tcp(target).await?;
    Ok(ProbeResult::passing(format!("connected to {target}")))
}
