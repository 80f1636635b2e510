//! A server that tells each client the server's name and the client's address as the server sees it, over TCP
//! (one line per line) and UDP, and clients for it. Both can run in any network namespace: a machine's or an
//! allocation's.

use crate::enter;
use anyhow::{Context, Result};
use nix::sys::socket::{
    AddressFamily, ControlMessage, MsgFlags, SockFlag, SockType, SockaddrStorage, bind, connect, sendmsg, setsockopt,
    socket, sockopt,
};
use nix::sys::time::TimeVal;
use std::io::{BufRead, BufReader, IoSlice, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
pub(crate) const BUFFER: usize = 16 << 20;
/// The content of a request datagram.
pub(crate) const REQUEST: &[u8] = b"who?";

/// A running server. Dropping it stops it.
pub struct Echo {
    stop: Arc<AtomicBool>,
}

impl Drop for Echo {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// An answer of the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EchoReply {
    /// The server's name.
    pub by: String,
    /// The client as the server sees it.
    pub client: SocketAddr,
    /// The source address of the answer, as the client sees it.
    pub from: SocketAddr,
}

impl Echo {
    /// Serves TCP and UDP, IPv4 and IPv6, on one port of every address in a namespace.
    pub fn serve(namespace: &Path, port: u16, name: &str) -> Result<Echo> {
        let stop = Arc::new(AtomicBool::new(false));
        let sockets = enter(namespace, move || {
            let tcp = TcpListener::bind((Ipv6Addr::UNSPECIFIED, port))?;
            let udp = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port))?;
            setsockopt(&tcp, sockopt::ReceiveTimeout, &TimeVal::new(0, POLL_INTERVAL.as_micros() as i64))?; // of accept, too
            udp.set_read_timeout(Some(POLL_INTERVAL))?;
            setsockopt(&udp, sockopt::RcvBufForce, &BUFFER)?; // loses nothing while it waits for the CPU
            setsockopt(&udp, sockopt::UdpGroSegment, &true)?;
            Ok::<_, std::io::Error>((tcp, udp))
        })?;
        let (tcp, udp) = sockets.join().ok().flatten().context("the server's thread panicked")??;
        let name = name.to_owned();
        let stops = (Arc::clone(&stop), Arc::clone(&stop));
        let named = name.clone();
        std::thread::spawn(move || datagrams(&udp, &named, &stops.0));
        std::thread::spawn(move || connections(&tcp, &name, &stops.1));
        Ok(Echo { stop })
    }
}

/// Reads and answers datagrams in batches; on the wire, each is still a frame of its own.
fn datagrams(socket: &UdpSocket, name: &str, stop: &AtomicBool) {
    let mut buffer = vec![0; 1 << 16];
    while !stop.load(Ordering::Relaxed) {
        if let Ok((length, client)) = socket.recv_from(&mut buffer) {
            let answer = format!("{name} {}", plain(client));
            send_many(socket, answer.as_bytes(), length / REQUEST.len(), client).ok();
        }
    }
}

pub(super) fn send_many(socket: &UdpSocket, datagram: &[u8], times: usize, to: SocketAddr) -> nix::Result<usize> {
    let size = u16::try_from(datagram.len()).unwrap_or(u16::MAX);
    let all = datagram.repeat(times);
    let split = [ControlMessage::UdpGsoSegments(&size)];
    let to = SockaddrStorage::from(to);
    sendmsg(socket.as_raw_fd(), &[IoSlice::new(&all)], &split, MsgFlags::empty(), Some(&to))
}

fn connections(listener: &TcpListener, name: &str, stop: &AtomicBool) {
    while !stop.load(Ordering::Relaxed) {
        if let Ok((stream, client)) = listener.accept() {
            let name = name.to_owned();
            std::thread::spawn(move || lines(stream, &format!("{name} {}\n", plain(client))));
        }
    }
}

fn lines(stream: TcpStream, answer: &str) -> Option<()> {
    stream.set_read_timeout(None).ok()?; // the listener's is inherited
    let mut reader = BufReader::new(stream);
    let mut line = String::new();
    while reader.read_line(&mut line).ok()? > 0 {
        reader.get_mut().write_all(answer.as_bytes()).ok()?;
        line.clear();
    }
    Some(())
}

/// A TCP connection to the server.
pub struct Line {
    reader: BufReader<TcpStream>,
}

impl Line {
    /// Connects from the given client port; 0 lets the kernel choose.
    pub fn open(namespace: &Path, port: u16, target: impl Into<SocketAddr>) -> Result<Line> {
        let target = target.into();
        let connecting = enter(namespace, move || dial(port, target))?;
        let stream = connecting.join().ok().flatten().context("the client's thread panicked")??;
        Ok(Line { reader: BufReader::new(stream) })
    }

    pub fn request(&mut self) -> Result<EchoReply> {
        let from = self.reader.get_ref().peer_addr()?;
        self.reader.get_mut().write_all(b"who?\n")?;
        let mut answer = String::new();
        self.reader.read_line(&mut answer).context("no answer")?;
        parse_reply(&answer, from)
    }
}

/// Connects within a time limit for the whole attempt, as the kernel's own retries take a second or more
/// each.
fn dial(port: u16, target: SocketAddr) -> Result<TcpStream> {
    let family = if target.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let fd = socket(family, SockType::Stream, SockFlag::SOCK_CLOEXEC, None)?;
    setsockopt(&fd, sockopt::ReuseAddr, &true)?;
    setsockopt(&fd, sockopt::SendTimeout, &TimeVal::new(2, 0))?;
    bind(fd.as_raw_fd(), &SockaddrStorage::from(SocketAddr::new(any(target), port)))?;
    connect(fd.as_raw_fd(), &SockaddrStorage::from(target)).with_context(|| format!("port {port} to {target}"))?;
    let stream = TcpStream::from(fd);
    stream.set_read_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

/// Asks once over a new connection.
pub fn by_tcp<A: Into<SocketAddr>>(namespace: &Path, port: u16, target: A) -> Result<EchoReply> {
    Line::open(namespace, port, target)?.request()
}

/// Asks once by UDP. The socket is not connected, so that the answer's source address is visible.
pub fn by_udp<A: Into<SocketAddr>>(namespace: &Path, port: u16, target: A) -> Result<EchoReply> {
    let namespace: PathBuf = namespace.to_owned();
    let target: SocketAddr = target.into();
    let request = enter(&namespace, move || {
        let socket = UdpSocket::bind((any(target), port))?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.send_to(REQUEST, target)?;
        let mut buffer = [0; 2048];
        let (length, from) = socket.recv_from(&mut buffer).with_context(|| format!("no answer from {target}"))?;
        parse_reply(&String::from_utf8_lossy(&buffer[..length]), from)
    })?;
    request.join().ok().flatten().context("the client's thread panicked")?
}

/// The unspecified address of the target's family.
pub(super) fn any(target: SocketAddr) -> IpAddr {
    if target.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() }
}

/// Converts IPv4-mapped addresses, which dual-stack sockets return, to plain IPv4.
fn plain(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

fn parse_reply(answer: &str, from: SocketAddr) -> Result<EchoReply> {
    let (by, client) = answer.trim().split_once(' ').with_context(|| format!("not an answer: {answer:?}"))?;
    Ok(EchoReply { by: by.to_owned(), client: client.parse()?, from })
}
