//! `meshctl dns`: queries a node's DNS server, and explains the answer from the catalog.

use crate::client::{Endpoint, encode};
use crate::output::{Reply, columns, print_json, row, table};
use anyhow::{Context, Result, ensure};
use clap::Args;
use consul_api::ServiceEntry;
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use serde::Deserialize;
use serde_json::{Value, json};
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::process::ExitCode;
use std::time::Duration;

const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
const ATTEMPTS: usize = 2;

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
    let catalog = catalog_entries(endpoint, &Subject::of(&options.name));
    if options.json {
        let records: Vec<String> = reply.answers.iter().map(ToString::to_string).collect();
        print_json(
            &json!({ "Code": code.to_string(), "Answers": records, "Catalog": catalog.as_ref().ok().map(Reply::json) }),
        );
    } else {
        println!("{}\n", answer_text(&reply));
        match catalog.and_then(|entries| entries.decode()) {
            Ok(entries) => println!("{}", catalog_text(entries.as_deref())),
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
    let (mut buffer, mut last_error) = ([0; 4096], None);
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
    /// The forms are `[tag.]service.service…`, `_service._tag…`, `node.node…` and `service.domain`.
    fn of(name: &str) -> Self {
        let name = name.trim_end_matches('.').to_lowercase();
        let labels: Vec<&str> = name.split('.').collect();
        let branch = labels.iter().skip(1).position(|label| ["service", "node"].contains(label)).map(|at| at + 1);
        match (branch, labels.as_slice()) {
            _ if name.parse::<IpAddr>().is_ok() => Self::Other,
            (_, [first, ..]) if first.starts_with('_') => Self::Service(first[1..].to_owned()),
            (Some(at), labels) if labels[at] == "node" => Self::Node(labels[..at].join(".")),
            (Some(at), labels) => Self::Service(labels[at - 1].to_owned()),
            (None, [service, _]) => Self::Service((*service).to_owned()),
            _ => Self::Other,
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

fn catalog_text(entries: Option<&[ServiceEntry]>) -> String {
    let entries = match entries {
        None => return "The name does not refer to a service or node of the cluster".to_owned(),
        Some([]) => return "The catalog has no entry with this name".to_owned(),
        Some(entries) => entries,
    };
    let rows = entries.iter().map(|ServiceEntry { node, service, checks }| {
        let critical = checks.iter().find(|check| check.status == "critical");
        cells![
            node.node,
            if service.address.is_empty() { &node.address } else { &service.address },
            if service.port == 0 { String::new() } else { service.port.to_string() },
            service.tags.join(","),
            if critical.is_some() { "no" } else { "yes" },
            critical.map_or_else(String::new, |check| format!("`{}` is critical", check.name)),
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
                    "Checks": [{ "Name": "alive", "Status": status }] })
        };
        let expected = "Node  Address   Port  Tags  In Use  Reason\n\
                        n1    10.0.0.1  80    a     yes\n\
                        n1    10.0.0.1  80    a     no      `alive` is critical";
        let entries: Vec<ServiceEntry> =
            crate::client::mock::decode(json!([instance("passing"), instance("critical")]));
        assert_eq!(catalog_text(Some(&entries)), expected);
    }
}
