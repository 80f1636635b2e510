//! The sockets and threads of a task's DNS stubs. Messages pass unchanged.

use super::resolv_conf::{self, DNS_PORT};
use crate::supervisor::shared_state::STACK;
use crate::task::cluster_dns::{ATTACHED_FILE, ClusterDns};
use daemon::complain;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, setns};
use std::fs::File;
use std::io::{self, PipeReader, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

const HEADER_BYTES: usize = 12;
const QUERY_BYTES_MAX: usize = 4096;
const NOERROR: u8 = 0;
const SERVFAIL: u8 = 2;
const NXDOMAIN: u8 = 3;
/// For each stub, the threads that wait for its nameserver. The cluster's names may have twice as many.
const THREADS_MAX: usize = 128;
const ADDRESSES_TRIED_MAX: u32 = 256;
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(10);
/// Two silent nameservers must not use up the five seconds that C libraries wait.
const NEXT_SERVER_AFTER: Duration = Duration::from_secs(2);
const RESOLVER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the resolver's denial of a name waits for the nameserver, behind which a Consul may know it.
const FALLBACK_TIMEOUT: Duration = Duration::from_secs(1);
/// Less than the five seconds that C libraries wait.
const ATTACHMENT_TIMEOUT: Duration = Duration::from_secs(4);
const ATTACHMENT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The agent connects an engine's network only after the container has started. Until then, the container gets no address
/// of a service, because it could not reach it.
pub struct Attachment {
    file: PathBuf,
    deadline: Instant,
}

impl Attachment {
    /// Call this before the task is recorded as running.
    pub fn awaited_in(control: &Path) -> Self {
        let file = control.join(ATTACHED_FILE);
        // Only an earlier container can have left one.
        let _ = std::fs::remove_file(&file);
        Self { file, deadline: Instant::now() + ATTACHMENT_TIMEOUT }
    }

    fn wait(&self) {
        while Instant::now() < self.deadline && !self.file.exists() {
            thread::sleep(ATTACHMENT_POLL_INTERVAL);
        }
    }
}

pub struct Upstreams {
    pub listed: Vec<SocketAddr>,
    /// They are those of the node's file, which DHCP may change.
    pub follows_node: bool,
}

pub struct Relay {
    pub cluster: ClusterDns,
    pub source: Ipv4Addr,
    /// `None` is the node's.
    pub netns: Option<File>,
    pub upstreams: Upstreams,
    pub attachment: Option<Attachment>,
}

struct Stub {
    relay: Arc<Relay>,
    /// That of its nameserver.
    position: usize,
    address: Ipv4Addr,
    udp: UdpSocket,
    tcp: TcpListener,
}

#[derive(Clone, Copy)]
enum Transport {
    Udp,
    Tcp,
}

impl Relay {
    /// Serves until the pipe's other end closes. Returns the stub's address for each nameserver.
    pub fn serve(self, stopped: PipeReader) -> io::Result<Vec<Ipv4Addr>> {
        let relay = Arc::new(self);
        let mut stubs = Vec::new();
        for position in 0..relay.upstreams.listed.len() {
            stubs.push(Arc::new(relay.in_task_network(|| Stub::bind(&relay, position))?));
        }
        let addresses = stubs.iter().map(|stub| stub.address).collect();
        thread::Builder::new().stack_size(STACK).spawn(move || listen(&stubs, &stopped))?;
        Ok(addresses)
    }

    fn in_task_network<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        let Some(netns) = &self.netns else { return work() };
        thread::scope(|scope| {
            let entered = thread::Builder::new().stack_size(STACK).spawn_scoped(scope, || {
                setns(netns, CloneFlags::CLONE_NEWNET)?;
                work()
            })?;
            entered.join().unwrap_or_else(|_| Err(io::Error::other("the thread panicked")))
        })
    }

    /// Tells the resolver another nameserver's response code, for the list of unmatched calls.
    fn report(&self, query: &[u8], code: u8) {
        if let Some(response) = failure(query, code)
            && let Ok(socket) = UdpSocket::bind((self.source, 0))
        {
            // The resolver may be away, and the task's lookup does not depend on it.
            let _ = socket.send_to(&response, self.cluster.current_resolver());
        }
    }

    fn is_for_cluster(&self, query: &[u8]) -> bool {
        question(query).is_some_and(|(name, _)| self.cluster.has_name(&name))
    }
}

fn listen(stubs: &[Arc<Stub>], stopped: &PipeReader) {
    let sockets = stubs.iter().flat_map(|stub| [stub.udp.as_fd(), stub.tcp.as_fd()]);
    let all = [stopped.as_fd()].into_iter().chain(sockets);
    let mut watched: Vec<PollFd<'_>> = all.map(|socket| PollFd::new(socket, PollFlags::POLLIN)).collect();
    let mut has_complained = false;
    while matches!(poll(&mut watched, PollTimeout::NONE), Ok(_) | Err(Errno::EINTR)) && watched[0].any() == Some(false)
    {
        for taken in stubs.iter().flat_map(|stub| [stub.take_datagram(), stub.take_connection()]) {
            if let Err(error) = taken
                && error.kind() != io::ErrorKind::WouldBlock
                && !has_complained
            {
                complain!("failed to take a DNS query of the task: {error}");
                has_complained = true;
            }
        }
    }
}

impl Stub {
    /// Other tasks in the same network have stubs too.
    fn bind(relay: &Arc<Relay>, position: usize) -> io::Result<Self> {
        for offset in 0..ADDRESSES_TRIED_MAX {
            let address = Ipv4Addr::from_bits(relay.source.to_bits() + offset);
            let bound =
                UdpSocket::bind((address, DNS_PORT)).and_then(|udp| Ok((udp, TcpListener::bind((address, DNS_PORT))?)));
            let (udp, tcp) = match bound {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => continue,
                bound => bound?,
            };
            udp.set_nonblocking(true)?;
            tcp.set_nonblocking(true)?;
            return Ok(Self { relay: Arc::clone(relay), position, address, udp, tcp });
        }
        Err(io::Error::other("another program has port 53 of all addresses"))
    }

    fn take_datagram(self: &Arc<Self>) -> io::Result<()> {
        let mut buffer = [0; QUERY_BYTES_MAX];
        let (length, client) = self.udp.recv_from(&mut buffer)?;
        let query = buffer[..length].to_vec();
        let threads_max = if self.relay.is_for_cluster(&query) { 2 * THREADS_MAX } else { THREADS_MAX };
        self.spawn(threads_max, move |stub| stub.udp.send_to(&stub.answer(&query, Transport::Udp)?, client).map(drop))
    }

    fn take_connection(self: &Arc<Self>) -> io::Result<()> {
        let (client, _) = self.tcp.accept()?;
        self.spawn(THREADS_MAX, move |stub| {
            set_timeouts(&client, UPSTREAM_TIMEOUT)?;
            loop {
                write_message(&client, &stub.answer(&read_message(&client)?, Transport::Tcp)?)?;
            }
        })
    }

    /// If `work` fails, the client is gone or the nameserver is silent. The task's library handles that as it would without us.
    fn spawn(
        self: &Arc<Self>,
        threads_max: usize,
        work: impl FnOnce(&Self) -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        if Arc::strong_count(self) > threads_max {
            return Err(io::Error::other(format!("{threads_max} others wait for an answer")));
        }
        let stub = Arc::clone(self);
        thread::Builder::new().stack_size(STACK).spawn(move || work(&stub)).map(drop)
    }

    fn answer(&self, query: &[u8], transport: Transport) -> io::Result<Vec<u8>> {
        let Relay { cluster, source, attachment, .. } = &*self.relay;
        if self.relay.is_for_cluster(query) {
            if let Some(attachment) = attachment {
                attachment.wait();
            }
            let asked = exchange(*source, cluster.current_resolver(), query, transport, RESOLVER_TIMEOUT);
            let ours = asked.or_else(|error| failure(query, SERVFAIL).ok_or(error))?;
            if is_success(&ours) {
                return Ok(ours);
            }
            return match self.ask_nameserver(query, transport, FALLBACK_TIMEOUT) {
                Ok(theirs) if is_success(&theirs) => {
                    self.relay.report(query, NOERROR);
                    Ok(theirs)
                }
                Ok(_) | Err(_) => Ok(ours),
            };
        }
        let answered = self.ask_nameserver(query, transport, UPSTREAM_TIMEOUT);
        let is_last = self.position + 1 == self.relay.upstreams.listed.len();
        match answered.as_deref().map_or(Some(SERVFAIL), response_code) {
            Some(NXDOMAIN) => self.relay.report(query, NXDOMAIN),
            // Otherwise the task's library goes on to the next nameserver.
            Some(SERVFAIL) if is_last => self.relay.report(query, SERVFAIL),
            _ => {}
        }
        match answered {
            // Without the stub, an ICMP error would make the library try its next nameserver at once.
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => failure(query, SERVFAIL).ok_or(error),
            answered => answered,
        }
    }

    fn ask_nameserver(&self, query: &[u8], transport: Transport, timeout: Duration) -> io::Result<Vec<u8>> {
        let Upstreams { listed, follows_node } = &self.relay.upstreams;
        let mut servers = vec![listed[self.position]];
        if *follows_node
            && let Ok(text) = std::fs::read_to_string(resolv_conf::PATH)
            && let Some(current) = resolv_conf::nameservers(&text)
        {
            servers = share_of(&current, self.position, listed.len());
        }
        let ask = |server, timeout| {
            self.relay.in_task_network(|| exchange(Ipv4Addr::UNSPECIFIED, server, query, transport, timeout))
        };
        let last = servers.pop().unwrap_or(listed[self.position]);
        for server in servers {
            if let Ok(response) = ask(server, timeout.min(NEXT_SERVER_AFTER)) {
                return Ok(response);
            }
        }
        ask(last, timeout)
    }
}

/// The node's nameservers that one of a task's stubs asks. A task cannot get more stubs, so its last one takes all the rest.
fn share_of(nameservers: &[SocketAddr], position: usize, stubs: usize) -> Vec<SocketAddr> {
    let rest = &nameservers[position % nameservers.len()..];
    if position + 1 == stubs { rest.to_vec() } else { rest[..1].to_vec() }
}

/// `source` applies to UDP over IPv4.
fn exchange(
    source: Ipv4Addr,
    server: SocketAddr,
    query: &[u8],
    transport: Transport,
    timeout: Duration,
) -> io::Result<Vec<u8>> {
    if let Transport::Tcp = transport {
        let stream = TcpStream::connect_timeout(&server, timeout)?;
        set_timeouts(&stream, timeout)?;
        write_message(&stream, query)?;
        return read_message(&stream);
    }
    let source = if server.is_ipv4() { IpAddr::V4(source) } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((source, 0))?;
    socket.set_read_timeout(Some(timeout))?;
    socket.connect(server)?;
    socket.send(query)?;
    let mut response = vec![0; u16::MAX.into()];
    let length = socket.recv(&mut response)?;
    response.truncate(length);
    Ok(response)
}

fn set_timeouts(stream: &TcpStream, timeout: Duration) -> io::Result<()> {
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))
}

fn read_message(mut stream: &TcpStream) -> io::Result<Vec<u8>> {
    let mut length = [0; 2];
    stream.read_exact(&mut length)?;
    let mut message = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut message)?;
    Ok(message)
}

fn write_message(mut stream: &TcpStream, message: &[u8]) -> io::Result<()> {
    stream.write_all(&[&(message.len() as u16).to_be_bytes()[..], message].concat())
}

/// The first question's name, and where that question ends (RFC 1035 4.1.2).
fn question(message: &[u8]) -> Option<(String, usize)> {
    let mut labels = Vec::new();
    let mut at = HEADER_BYTES;
    while let length @ 1.. = usize::from(*message.get(at)?) {
        labels.push(String::from_utf8_lossy(message.get(at + 1..=at + length)?));
        at += 1 + length;
    }
    // The root's label, the type and the class follow.
    Some((labels.join("."), at + 5))
}

fn is_success(response: &[u8]) -> bool {
    response_code(response) == Some(NOERROR)
}

fn response_code(response: &[u8]) -> Option<u8> {
    response.get(3).map(|flags| flags & 0x0f)
}

/// The query's header and question, as a response.
fn failure(query: &[u8], code: u8) -> Option<Vec<u8>> {
    let mut response = query.get(..question(query)?.1)?.to_vec();
    response[2] |= 0x80;
    response[3] = code;
    response[6..HEADER_BYTES].fill(0);
    Some(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stubs_together_ask_every_nameserver_of_the_node() {
        let all = [1, 2, 3].map(|last| SocketAddr::from(([10, 0, 0, last], DNS_PORT)));
        for listed in 1..=3 {
            for stubs in 1..=3 {
                let asked: Vec<_> = (0..stubs).flat_map(|position| share_of(&all[..listed], position, stubs)).collect();
                assert_eq!(asked[..listed], all[..listed], "{stubs} stubs");
            }
        }
    }

    #[test]
    fn a_failure_repeats_the_question_and_a_cut_query_gets_none() {
        let query = b"id\x01\0\0\x01\0\0\0\0\0\x01\x03web\x07cluster\0\0\x01\0\x01edns";
        assert_eq!(question(query), Some(("web.cluster".to_owned(), 29)));
        assert_eq!(failure(query, SERVFAIL).unwrap(), b"id\x81\x02\0\x01\0\0\0\0\0\0\x03web\x07cluster\0\0\x01\0\x01");
        assert!((0..29).all(|length| failure(&query[..length], SERVFAIL).is_none()));
    }
}
