//! `meshctl dns`: queries a node's DNS server, and explains the answer from the catalog.

use super::route;
use super::service_name::ServiceName;
use anyhow::{Context, Result, ensure};
use clap::Args;
use cli_base::client::{Endpoint, encode};
use cli_base::output::{Reply, columns, or_placeholder, print_json, row, table};
use consul_api::ServiceEntry;
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use nomad_api::routes::RouteService;
use serde::Deserialize;
use serde_json::{Value, json};
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::process::ExitCode;
use std::time::Duration;

const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
const ATTEMPTS: usize = 2;
/// Where a node's agent serves its routes by default. Root needs no token for them.
const AGENT_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 4646);
const AGENT_TIMEOUT: Duration = Duration::from_secs(5);
const HIDDEN: &str =
    "The answer is from the Consul of `dns.consul`, or this token may not read the catalog's entry; see -token";
const ABSENT: &str = "The catalog has no entry with this name, or none that this token may read";

#[derive(Args)]
pub struct Options {
    /// The record type: A, AAAA, SRV, PTR, TXT and so on [default: A, or PTR for an IP address]
    #[arg(long = "type", value_name = "TYPE", value_parser = |text: &str| text.to_uppercase().parse::<RecordType>())]
    kind: Option<RecordType>,
    /// The DNS server to query
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:8600")]
    server: SocketAddr,
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// The name, e.g. web.service.cluster, or an IP address
    name: String,
}

/// What a DNS name refers to.
#[derive(Debug, PartialEq, Eq)]
enum Subject {
    Service(String),
    Node(String),
    Other,
}

/// Exits with 1 for any response code other than NOERROR.
pub fn run(endpoint: &Endpoint, options: &Options) -> Result<ExitCode> {
    let address: Option<IpAddr> = options.name.parse().ok();
    let name = address.map_or_else(|| Name::from_ascii(&options.name), |address| Ok(Name::from(address)));
    let name = name.with_context(|| format!("invalid DNS name `{}`", options.name))?;
    let default_type = if address.is_some() { RecordType::PTR } else { RecordType::A };
    let reply = query(options.server, &name, options.kind.unwrap_or(default_type))?;
    let code = reply.metadata.response_code;
    let subject = Subject::of(&options.name);
    let catalog = catalog_entries(endpoint, &subject);
    if options.json {
        let records: Vec<String> = reply.answers.iter().map(ToString::to_string).collect();
        print_json(
            &json!({ "Code": code.to_string(), "Answers": records, "Catalog": catalog.as_ref().ok().map(Reply::json) }),
        );
    } else {
        println!("{}\n", answer_text(&reply));
        match catalog.and_then(|entries| entries.decode()) {
            Ok(None) => println!("The name does not refer to a service or node of the cluster"),
            Ok(Some(entries)) if entries.is_empty() => {
                let known = options.server.ip().is_loopback().then(|| known_to_node(&subject)).flatten();
                println!("{}", empty_catalog_text(&reply, known.as_ref()));
            }
            Ok(Some(entries)) => println!("{}", catalog_text(&entries)),
            Err(error) => println!("Failed to query the catalog: {error:#}"),
        }
    }
    Ok(if code == ResponseCode::NoError { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn query(server: SocketAddr, name: &Name, kind: RecordType) -> Result<Message> {
    let mut request = Message::query();
    request.metadata.recursion_desired = true;
    request.add_query(Query::query(name.clone(), kind));
    let bytes = request.to_vec().context("failed to encode the query")?;
    let no_response =
        || format!("no DNS response from {server}; is an agent running there? (set another address with -server)");
    let reply = query_udp(server, &bytes, request.metadata.id).with_context(no_response)?;
    if reply.metadata.truncation { query_tcp(server, &bytes).with_context(no_response) } else { Ok(reply) }
}

fn query_udp(server: SocketAddr, request: &[u8], id: u16) -> Result<Message> {
    let any: SocketAddr = if server.is_ipv4() { ([0; 4], 0).into() } else { ([0; 8], 0).into() };
    let socket = UdpSocket::bind(any)?;
    socket.connect(server)?;
    socket.set_read_timeout(Some(QUERY_TIMEOUT))?;
    let mut buffer = [0; 4096];
    let mut last_error = None;
    for _ in 0..ATTEMPTS {
        match socket.send(request).and_then(|_| socket.recv(&mut buffer)) {
            Ok(length) => {
                let reply = Message::from_vec(&buffer[..length])?;
                ensure!(reply.metadata.id == id, "the response has the wrong query ID");
                return Ok(reply);
            }
            Err(error) => last_error = Some(error),
        }
    }
    Err(last_error.map_or_else(|| anyhow::anyhow!("no query was sent"), Into::into))
}

fn query_tcp(server: SocketAddr, request: &[u8]) -> Result<Message> {
    let mut stream = TcpStream::connect_timeout(&server, QUERY_TIMEOUT)?;
    stream.set_read_timeout(Some(QUERY_TIMEOUT))?;
    stream.write_all(&[&u16::try_from(request.len())?.to_be_bytes(), request].concat())?;
    let mut length = [0; 2];
    stream.read_exact(&mut length)?;
    let mut reply = vec![0; usize::from(u16::from_be_bytes(length))];
    stream.read_exact(&mut reply)?;
    Ok(Message::from_vec(&reply)?)
}

fn answer_text(reply: &Message) -> String {
    if reply.answers.is_empty() {
        return match reply.metadata.response_code {
            ResponseCode::NoError => "The name exists, but has no records of this type".to_owned(),
            code => format!("No answer: {code}"),
        };
    }
    let mut rows = vec![row(["Name", "TTL", "Type", "Data"])];
    rows.extend(reply.answers.iter().map(|record| {
        vec![record.name.to_string(), record.ttl.to_string(), record.record_type().to_string(), record.data.to_string()]
    }));
    columns(&rows)
}

impl Subject {
    fn of(name: &str) -> Self {
        let name = name.trim_end_matches('.').to_lowercase();
        match (name.split_once(".node."), ServiceName::in_dns(&name)) {
            (_, Some(service)) => Self::Service(service.key(None)),
            (Some((node, _)), None) => Self::Node(node.to_owned()),
            (None, None) => Self::Other,
        }
    }
}

/// A [`consul_api::CatalogNode`] whose node is left as the server sent it.
#[derive(Deserialize)]
struct RawCatalogNode {
    #[serde(rename = "Node")]
    node: Option<Value>,
}

/// The catalog's entries for the service or node. Null for other names.
fn catalog_entries(endpoint: &Endpoint, subject: &Subject) -> Result<Reply<Option<Vec<ServiceEntry>>>> {
    let entries = match subject {
        Subject::Service(name) => return endpoint.get(&format!("/v1/health/service/{}", encode(name))),
        Subject::Node(name) => {
            let path = format!("/v1/catalog/node/{}", encode(name));
            let node = endpoint.get_optional::<Option<RawCatalogNode>>(&path)?.flatten().and_then(|reply| reply.node);
            node.into_iter().map(|node| json!({ "Node": node })).collect()
        }
        Subject::Other => Value::Null,
    };
    Ok(serde_json::from_value(entries)?)
}

/// The service as the agent on this machine routes it.
fn known_to_node(subject: &Subject) -> Option<RouteService> {
    let Subject::Service(key) = subject else { return None };
    let report = route::own_report(&Endpoint::local(AGENT_ADDRESS).with_timeout(AGENT_TIMEOUT)).ok()??;
    report.services.into_iter().find(|service| service.name.eq_ignore_ascii_case(key))
}

/// The catalog answers with an empty list also to a token that may not read the name, and so to root on a node.
fn empty_catalog_text(reply: &Message, known: Option<&RouteService>) -> String {
    let Some(service) = known else { return if reply.answers.is_empty() { ABSENT } else { HIDDEN }.to_owned() };
    if service.backends.is_empty() {
        return "The service has no instance with a port".to_owned();
    }
    let rows = service.backends.iter().filter(|backend| backend.proto == "tcp").map(|backend| {
        let is_in_use = ["active", "slow-start"].contains(&backend.state.as_str());
        let reason = if is_in_use { String::new() } else { or_placeholder(&backend.reason, &backend.state) };
        cells![backend.node, backend.address, backend.port, if is_in_use { "yes" } else { "no" }, reason]
    });
    table(["Node", "Address", "Port", "In Use", "Reason"], rows)
}

fn catalog_text(entries: &[ServiceEntry]) -> String {
    let rows = entries.iter().map(|ServiceEntry { node, service, checks }| {
        let critical = checks.iter().find(|check| check.status == "critical");
        cells![
            node.node,
            if service.address.is_empty() { &node.address } else { &service.address },
            if service.port == 0 { String::new() } else { service.port.to_string() },
            service.tags.join(","),
            if critical.is_some() { "no" } else { "yes" },
            critical.map_or_else(String::new, |check| job_health::describe_check(&check.name, &check.output)),
        ]
    });
    table(["Node", "Address", "Port", "Tags", "In Use", "Reason"], rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hickory_proto::rr::{RData, Record, rdata};

    #[test]
    fn names_map_to_services_and_nodes() {
        let service = |name: &str| Subject::Service(name.to_owned());
        for (name, subject) in [
            ("web.service.cluster", service("web")),
            ("V2.Web.service.dc1.consul.", service("web")),
            ("_web._tcp.service.cluster", service("web")),
            ("web.cluster", service("web")),
            ("web.service.dev.ns.cluster", service("web@dev")),
            ("rack1.n1.node.cluster", Subject::Node("rack1.n1".to_owned())),
            ("www.example.org", Subject::Other),
            ("10.0.0.1", Subject::Other),
        ] {
            assert_eq!(Subject::of(name), subject, "{name}");
        }
    }

    #[test]
    fn a_query_is_answered_over_udp() {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let server = socket.local_addr().unwrap();
        let responder = std::thread::spawn(move || {
            let mut buffer = [0; 512];
            let (length, from) = socket.recv_from(&mut buffer).unwrap();
            let mut message = Message::from_vec(&buffer[..length]).unwrap();
            let name = message.queries[0].name().clone();
            message.answers.push(Record::from_rdata(name, 5, RData::A(rdata::A::new(10, 64, 0, 1))));
            socket.send_to(&message.to_vec().unwrap(), from).unwrap();
        });
        let reply = query(server, &Name::from_ascii("web.cluster.").unwrap(), RecordType::A).unwrap();
        responder.join().unwrap();
        assert_eq!(answer_text(&reply), "Name          TTL  Type  Data\nweb.cluster.  5    A     10.64.0.1");
    }

    #[test]
    fn excluded_instances_show_the_failing_check() {
        let instance = |status: &str| {
            json!({ "Node": { "Node": "n1", "Address": "10.0.0.1" }, "Service": { "Port": 80, "Tags": ["a"] },
                    "Checks": [{ "Name": "alive", "Status": status, "Output": "" }] })
        };
        let expected = "Node  Address   Port  Tags  In Use  Reason\n\
                        n1    10.0.0.1  80    a     yes\n\
                        n1    10.0.0.1  80    a     no      ";
        let entries: Vec<ServiceEntry> =
            cli_base::client::mock::decode(json!([instance("passing"), instance("critical")]));
        assert_eq!(catalog_text(&entries), format!("{expected}{}", job_health::describe_check("alive", "")));
    }

    #[test]
    fn a_name_that_resolves_is_never_called_unknown() {
        let mut reply = Message::query();
        assert_eq!(empty_catalog_text(&reply, None), ABSENT);
        reply.answers.push(Record::from_rdata(Name::root(), 5, RData::A(rdata::A::new(10, 64, 0, 1))));
        assert_eq!(empty_catalog_text(&reply, None), HIDDEN);
        let backend = json!({ "alloc_id": "", "node": "n1", "address": "10.64.0.1", "port": 80, "weight": 1,
            "state": "critical", "reason": "check `alive` is failing", "ring_share": 0, "packets": 0, "bytes": 0,
            "flows": 0 });
        let service =
            RouteService { backends: vec![cli_base::client::mock::decode(backend)], ..RouteService::default() };
        let expected = "Node  Address    Port  In Use  Reason\n\
                        n1    10.64.0.1  80    no      check `alive` is failing";
        assert_eq!(empty_catalog_text(&reply, Some(&service)), expected);
    }
}
