//! Sends `lab-app` every kind of traffic that offloads and MTUs treat differently, and compares what comes back.

use super::echo::{any, send_many};
use crate::background::Background;
use crate::http::Connection;
use crate::machine::Machine;
use anyhow::{Context, Result, bail, ensure};
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Outlasts the stalls of an emulator. A megabyte that depends on retransmissions takes twice as long.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The length of datagrams, and how many are sent as one packet: small, too long for the tunnel, fragmented, and merged.
const DATAGRAMS: [(usize, usize); 4] = [(20, 1), (1_450, 1), (4_000, 1), (1_000, 10)];
/// A datagram may be lost for each unresolved neighbour, and for each lower MTU on the way.
const ATTEMPTS: usize = 10;

/// Checks TCP and UDP from the namespace of this thread.
pub fn check(target: SocketAddr) -> Result<()> {
    let mut connection = Connection::open(target, TIMEOUT).context("failed to connect")?;
    for bytes in [10, 1_000_000] {
        let took = exchange(&mut connection, bytes).with_context(|| format!("TCP, {bytes} bytes"))?;
        ensure!(took < TIMEOUT, "{bytes} bytes took {took:.0?}");
    }
    for (length, count) in DATAGRAMS {
        check_datagrams(target, length, count).with_context(|| format!("UDP, {count} of {length} bytes"))?;
    }
    Ok(())
}

pub fn from_machine(machine: &Machine, target: SocketAddr) -> Result<()> {
    let outcome = Background::start(machine, move |_| check(target))?.finish();
    outcome.with_context(|| format!("from {} to {target}", machine.name()))
}

/// Asks the `lab-app` that `machine` reaches at `app` to check `target`.
pub fn from_app(machine: &Machine, app: SocketAddr, target: SocketAddr) -> Result<()> {
    let request = move |_: &_| Connection::open(app, 3 * TIMEOUT)?.get(&format!("/probe/{target}"));
    let response = Background::start(machine, request)?.finish()?;
    ensure!(response.body == "ok", "from the instance behind {app} to {target}: {}", response.body);
    Ok(())
}

/// Keeps one connection busy. Its result is the longest time that a request has taken.
pub fn hold(machine: &Machine, target: SocketAddr) -> Result<Background<Duration>> {
    let mut connection = Background::start(machine, move |_| Ok(Connection::open(target, 3 * TIMEOUT)?))?.finish()?;
    Background::start(machine, move |stop| {
        let mut longest = Duration::ZERO;
        loop {
            let is_last = stop.load(Ordering::Relaxed);
            let took =
                exchange(&mut connection, 20_000).with_context(|| format!("the connection to {target} broke"))?;
            longest = longest.max(took);
            if is_last {
                return Ok(longest);
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    })
}

/// The server's side of UDP. It never returns.
pub fn echo_datagrams(socket: &UdpSocket) {
    let mut buffer = vec![0; 1 << 16];
    loop {
        if let Ok((length, client)) = socket.recv_from(&mut buffer) {
            socket.send_to(&buffer[..length], client).ok();
        }
    }
}

fn exchange(connection: &mut Connection, bytes: usize) -> Result<Duration> {
    let body = content(bytes);
    let began = Instant::now();
    ensure!(connection.request("POST", "/", &body)?.body.ends_with(&body), "the data came back changed");
    Ok(began.elapsed())
}

fn check_datagrams(target: SocketAddr, length: usize, count: usize) -> Result<()> {
    let socket = UdpSocket::bind((any(target), 0))?;
    socket.set_read_timeout(Some(Duration::from_secs(1)))?;
    let datagram = content(length).into_bytes();
    let mut buffer = vec![0; 1 << 16];
    for _ in 0..ATTEMPTS {
        // Before Linux 6.11, a device without checksum offload refuses merged datagrams.
        if count == 1 || send_many(&socket, &datagram, count, target).is_err() {
            for _ in 0..count {
                socket.send_to(&datagram, target)?;
            }
        }
        let mut answers = 0;
        while let Ok((length, from)) = socket.recv_from(&mut buffer) {
            ensure!(from == target && buffer[..length] == datagram, "wrong answer of {length} bytes from {from}");
            answers += 1;
            if answers == count {
                return Ok(());
            }
        }
    }
    bail!("answers are missing")
}

/// Text with a period that no segment size shares.
fn content(bytes: usize) -> String {
    const PERIOD: &str = "abcdefghijklmnopqrstuvwxyz0123456789-";
    PERIOD.repeat(bytes / PERIOD.len() + 1)[..bytes].to_owned()
}
