//! Makes one lookup or call of `meshctl route trace -try`, as the node or in an allocation's network.

use crate::params::alloc_id;
use crate::{ApiState, json_body};
use agent_daemons::resolver::{lookup, nameservers};
use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use drivers::{NetworkView, Phase};
use http_util::HttpError;
use nix::sched::{CloneFlags, setns};
use nomad_api::routes::attempt::{Call, CallOutcome, Lookup, NodeSettings, Probe, ProbeAction};
use rustls::pki_types::ServerName;
use rustls::server::ParsedCertificate;
use rustls::{ClientConnection, StreamOwned};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::oneshot;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// A proxy accepts a connection first, and closes it if it cannot go on.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(300);
const RESPONSE_BYTES_MAX: u64 = 1 << 20;
const DNS_PORT: u16 = 53;

pub(crate) async fn run(State(agent): State<ApiState>, Json(probe): Json<Probe>) -> Result<Response, HttpError> {
    let _permit = agent.acquire_reader_permit()?;
    let task = match &probe.alloc {
        Some(id) => Some(running_task(&agent, id).await?),
        None => None,
    };
    Ok(match probe.action {
        ProbeAction::Settings { client } => json_body(StatusCode::OK, &settings(&agent, client)),
        ProbeAction::Lookup(name) => json_body(StatusCode::OK, &resolve(&agent, task.as_ref(), name).await?),
        ProbeAction::Call(call) => json_body(StatusCode::OK, &in_network_of(task.as_ref(), move || make(&call)).await?),
    })
}

fn settings(agent: &ApiState, client: Option<IpAddr>) -> NodeSettings {
    let config = agent.config();
    let ingress = config.ingress.as_ref().filter(|ingress| !ingress.is_health_only);
    NodeSettings {
        domain: config.dns.options.domain.clone(),
        admits_to_vips: client
            .is_some_and(|client| config.data_path.vip_clients.iter().any(|range| range.contains(&client))),
        http: ingress.map(|ingress| ingress.listen),
        https: ingress.and_then(|ingress| Some(ingress.secure.as_ref()?.listen)),
    }
}

async fn running_task(agent: &ApiState, id: &str) -> Result<NetworkView, HttpError> {
    crate::exec::check_enabled(agent)?;
    let id = alloc_id(id)?;
    let listed = agent.allocs.list().await.into_iter().find(|listed| listed.alloc.id == id);
    for task in listed.iter().filter_map(|listed| listed.alloc.task_group()).flat_map(|group| &group.tasks) {
        if let Ok(handle) = agent.allocs.task(id, Some(task.name.clone())).await
            && let Ok(state) = handle.status().await
            && let Phase::Running { pid, .. } = state.phase
        {
            let view = in_network_of(None, move || NetworkView::of_process(pid)).await?;
            return view.map_err(|error| {
                HttpError::new(StatusCode::CONFLICT, format!("failed to look at the calling task: {error}"))
            });
        }
    }
    Err(HttpError::new(StatusCode::CONFLICT, "the calling allocation has no running task"))
}

/// The thread is not the runtime's, because it stays in the namespace.
async fn in_network_of<T: Send + 'static>(
    task: Option<&NetworkView>,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, HttpError> {
    let netns = task.and_then(|task| task.netns.as_ref()).map(File::try_clone);
    let enter_and_work = move || -> io::Result<T> {
        if let Some(netns) = netns {
            setns(netns?, CloneFlags::CLONE_NEWNET)?;
        }
        Ok(work())
    };
    let (reply, done) = oneshot::channel();
    let result = match std::thread::Builder::new().spawn(move || drop(reply.send(enter_and_work()))) {
        Ok(_) => done.await.map_err(io::Error::other).flatten(),
        Err(error) => Err(error),
    };
    result
        .map_err(|error| HttpError::new(StatusCode::INTERNAL_SERVER_ERROR, format!("failed to start a probe: {error}")))
}

/// Asks the task's own nameservers. Without a task, or if they fail, the resolver tells whether a name of the cluster exists.
async fn resolve(agent: &ApiState, task: Option<&NetworkView>, name: String) -> Result<Lookup, HttpError> {
    let config = agent.config();
    let is_of_consul = name.ends_with(".consul");
    let is_of_cluster = is_of_consul || name.ends_with(&format!(".{}", config.dns.options.domain));
    let mut of_task = None;
    if let Some(task) = task {
        let (servers, searches) = nameservers_of(task);
        let advice = if is_of_cluster && task.netns.is_some() && servers.iter().all(|server| server.ip().is_loopback())
        {
            "this task has a network of its own, and its nameserver is on loopback; check its network mode and `dns` \
             block, and use the driver `exec` in place of `raw_exec`"
        } else if is_of_cluster && servers == nameservers() {
            "this task uses the machine's nameserver, so run `meshctl host-dns enable` on its node"
        } else if is_of_cluster {
            "check the job's network mode and `dns` block, and that the node's firewall lets it reach port 53"
        } else {
            "check `servers` in the job's `dns` block, or else the nameservers in the node's /etc/resolv.conf or `dns.recursors`"
        };
        let asked = name.clone();
        let reason = match in_network_of(Some(task), move || search(&servers, &searches, &asked)).await? {
            Lookup::Addresses(addresses) if addresses.is_empty() && is_of_cluster => {
                "the name exists, but the caller's nameserver does not know it".to_owned()
            }
            Lookup::Failed(reason) => reason,
            found => return Ok(found),
        };
        let failure = Lookup::Failed(format!("{reason}; {advice}"));
        if !is_of_cluster {
            return Ok(failure);
        }
        of_task = Some(failure);
    }

    let routing = agent.routing.borrow().clone().unwrap_or_default();
    let overlay = routing.nodes.get(agent.description.node().id).and_then(|node| model::overlay_address(&node.blocks));
    let local = config.dns.for_local_clients(&config.data_dir).map(|dns| dns.resolver);
    let Some(resolver) = local.or(overlay.map(|address| SocketAddr::new(address, DNS_PORT))) else {
        return Ok(Lookup::Failed("the node serves no DNS; set `ports.dns`".to_owned()));
    };
    Ok(match in_network_of(None, move || lookup(resolver, &name)).await? {
        Ok(addresses) => of_task.filter(|_| !addresses.is_empty()).unwrap_or(Lookup::Addresses(addresses)),
        Err(error) => {
            let advice = match config.dns.consul_servers.first().filter(|_| is_of_consul) {
                Some(consul) => format!("check the Consul at {consul} (`dns.consul`), and run"),
                None => "run".to_owned(),
            };
            Lookup::Failed(format!(
                "the node's resolver at {resolver} fails ({error}); {advice} `meshctl doctor` there"
            ))
        }
    })
}

/// With the search list.
fn nameservers_of(task: &NetworkView) -> (Vec<SocketAddr>, Vec<String>) {
    let mut servers = Vec::new();
    let mut searches = Vec::new();
    for line in task.resolv_conf.lines() {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["nameserver", address, ..] => {
                servers.extend(address.parse().map(|address| SocketAddr::new(address, DNS_PORT)))
            }
            ["search", ref domains @ ..] => {
                searches = domains.iter().take(6).map(|domain| (*domain).to_owned()).collect()
            }
            _ => {}
        }
    }
    servers.truncate(3);
    (servers, searches)
}

fn search(servers: &[SocketAddr], searches: &[String], name: &str) -> Lookup {
    let extended = searches.iter().filter(|_| !name.contains('.')).map(|domain| format!("{name}.{domain}"));
    let names: Vec<String> = extended.chain([name.to_owned()]).collect();
    let mut failure = "there is no nameserver".to_owned();
    for server in servers {
        let mut answers = names.iter().map(|name| lookup(*server, name));
        match answers.find(|answer| !answer.as_ref().is_ok_and(Vec::is_empty)).transpose() {
            Ok(addresses) => return Lookup::Addresses(addresses.unwrap_or_default()),
            Err(error) => failure = format!("the caller's nameserver fails ({error})"),
        }
    }
    Lookup::Failed(failure)
}

fn make(call: &Call) -> CallOutcome {
    let socket = match TcpStream::connect_timeout(&call.address, CONNECT_TIMEOUT) {
        Ok(socket) => socket,
        Err(error) if matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::PermissionDenied) => {
            return CallOutcome::Refused;
        }
        Err(error) => return CallOutcome::Unreachable(error.kind().to_string()),
    };
    let wait = match (&call.tls_name, &call.request) {
        (None, None) => CLOSE_TIMEOUT,
        (Some(_), None) => CONNECT_TIMEOUT,
        (_, Some(_)) => ANSWER_TIMEOUT,
    };
    let mut stream = Bounded { socket, deadline: Instant::now() + wait };
    match (&call.tls_name, &call.request) {
        (Some(name), _) => {
            over_tls(stream, name, call).unwrap_or_else(|error| CallOutcome::TlsFailed(error.to_string()))
        }
        (None, Some(request)) => exchange(stream, request),
        (None, None) => match stream.read_exact(&mut [0]) {
            Err(error) if error.kind() != io::ErrorKind::TimedOut => CallOutcome::Closed,
            _ => CallOutcome::Connected,
        },
    }
}

/// Which authorities a client trusts is not known here, so only the name and the dates are checked.
fn over_tls(mut stream: Bounded, name: &str, call: &Call) -> io::Result<CallOutcome> {
    let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
    let mut config = pki::external::insecure_client_config();
    config.alpn_protocols.clear();
    let mut connection = ClientConnection::new(Arc::new(config), name.clone()).map_err(io::Error::other)?;
    while connection.is_handshaking() {
        connection.complete_io(&mut stream)?;
    }
    if call.checks_name
        && let Some([certificate, ..]) = connection.peer_certificates()
    {
        if ParsedCertificate::try_from(certificate)
            .and_then(|parsed| rustls::client::verify_server_name(&parsed, &name))
            .is_err()
        {
            return Ok(CallOutcome::WrongCertificate);
        }
        if matches!(pki::is_valid_at(certificate, SystemTime::now()), Ok(false)) {
            return Ok(CallOutcome::ExpiredCertificate);
        }
    }
    Ok(match &call.request {
        Some(request) => exchange(StreamOwned::new(connection, stream), request),
        None => CallOutcome::Connected,
    })
}

fn exchange(mut stream: impl Read + Write, request: &str) -> CallOutcome {
    let began = Instant::now();
    let written = stream.write_all(request.as_bytes());
    let mut response = BufReader::new(stream.take(RESPONSE_BYTES_MAX));
    let mut start = Vec::new();
    let read = written.and_then(|()| read_final_status(&mut response, &mut start));
    let millis = began.elapsed().as_millis() as u64;
    // Closing with unread data would reset the connection, which counts against the instance.
    if start.starts_with(b"HTTP/1.") {
        let _ = io::copy(&mut response, &mut io::sink());
    }
    let status = start.strip_prefix(b"HTTP/1.").and_then(|rest| str::from_utf8(rest.get(2..)?).ok()?.parse().ok());
    match (status, read) {
        (Some(status), _) => CallOutcome::Answered { status, millis },
        _ if !start.is_empty() => CallOutcome::NotHttp,
        (_, Err(error)) if error.kind() == io::ErrorKind::TimedOut => CallOutcome::Silent,
        _ => CallOutcome::Closed,
    }
}

/// Reads up to the end of the status code, past interim responses such as 103.
fn read_final_status(response: &mut impl BufRead, start: &mut Vec<u8>) -> io::Result<()> {
    loop {
        start.clear();
        response.by_ref().take("HTTP/1.1 200".len() as u64).read_to_end(start)?;
        if !start.starts_with(b"HTTP/1.1 1") {
            return Ok(());
        }
        response.skip_until(b'\n')?;
        while response.skip_until(b'\n')? > "\r\n".len() {}
    }
}

/// A connection that a slow peer cannot keep beyond the deadline.
struct Bounded {
    socket: TcpStream,
    deadline: Instant,
}

impl Bounded {
    fn with_timeout(&mut self, operation: impl FnOnce(&mut TcpStream) -> io::Result<usize>) -> io::Result<usize> {
        let left = self.deadline.checked_duration_since(Instant::now()).ok_or(io::ErrorKind::TimedOut)?;
        self.socket.set_read_timeout(Some(left))?;
        self.socket.set_write_timeout(Some(left))?;
        match operation(&mut self.socket) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(io::ErrorKind::TimedOut.into()),
            done => done,
        }
    }
}

impl Read for Bounded {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.with_timeout(|socket| socket.read(buffer))
    }
}

impl Write for Bounded {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.with_timeout(|socket| socket.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interim_response_is_not_the_answer() {
        let mut start = Vec::new();
        read_final_status(&mut &b"HTTP/1.1 103 Early Hints\r\nLink: a\r\n\r\nHTTP/1.1 500 Error\r\n"[..], &mut start)
            .unwrap();
        assert_eq!(start, b"HTTP/1.1 500");
    }
}
