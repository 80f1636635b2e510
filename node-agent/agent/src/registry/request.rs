//! Requests of programs that register themselves, in the format of Consul's agent, and their
//! conversion to services and checks. Pure functions without I/O.

use crate::allocs::{CheckPlan, CheckProtocol};
use axum::http::Uri;
use model::{Check, CheckKind, CheckTls, Health, NodeCheck, NodeId, NodeService, TaggedAddress, Weights, validation};
use serde::de::{Error as _, IgnoredAny};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

/// The type of checks that stand for others.
pub const ALIAS: &str = "alias";
/// The name under which Consul's clients find a service's virtual address.
const VIRTUAL: &str = "consul-virtual";
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum time for which a service has to be critical before it is deregistered.
const DEREGISTER_AFTER_MIN: Duration = Duration::from_secs(60);

/// The body of `/v1/agent/service/register`. Some clients write names of two words with underscores.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct ServiceRequest {
    #[serde(rename = "ID")]
    pub id: String,
    pub name: String,
    pub tags: Vec<String>,
    pub meta: BTreeMap<String, String>,
    pub address: String,
    pub port: u16,
    pub weights: Option<WeightsRequest>,
    pub check: Option<CheckRequest>,
    pub checks: Vec<CheckRequest>,
    /// Lets others change the tags in the catalog. Here only the program itself can, but Nomad's clients register
    /// again and again if they do not read what they have written.
    #[serde(alias = "enable_tag_override")]
    pub enable_tag_override: bool,
    #[serde(alias = "tagged_addresses")]
    tagged_addresses: BTreeMap<String, TaggedRequest>,
    #[serde(skip_serializing)]
    kind: String,
    #[serde(skip_serializing)]
    socket_path: String,
    #[serde(skip_serializing)]
    proxy: Value,
    #[serde(skip_serializing)]
    connect: Value,
    #[serde(skip_serializing)]
    locality: Value,
    #[serde(skip_serializing)]
    namespace: String,
    #[serde(skip_serializing)]
    partition: String,
    /// The request's own token counts.
    #[serde(skip_serializing)]
    token: IgnoredAny,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub struct WeightsRequest {
    passing: u16,
    warning: u16,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct TaggedRequest {
    address: String,
    port: u16,
}

/// The body of `/v1/agent/check/register`, and the checks of a service.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct CheckRequest {
    #[serde(rename = "ID", alias = "CheckID")]
    pub id: String,
    pub name: String,
    /// Empty: the check is of the whole node.
    #[serde(rename = "ServiceID", alias = "service_id")]
    pub service_id: String,
    pub notes: String,
    /// The check's status before its first result.
    pub status: String,
    #[serde(rename = "HTTP")]
    http: String,
    method: String,
    header: BTreeMap<String, Vec<String>>,
    body: String,
    #[serde(rename = "TCP")]
    tcp: String,
    #[serde(rename = "TCPUseTLS", alias = "tcp_use_tls")]
    tcp_use_tls: bool,
    #[serde(rename = "UDP")]
    udp: String,
    #[serde(rename = "H2PING")]
    h2_ping: String,
    /// Unlike the others, this one is on unless a program says otherwise.
    #[serde(rename = "H2PingUseTLS", alias = "h2ping_use_tls", skip_serializing_if = "Option::is_none")]
    h2_ping_use_tls: Option<bool>,
    /// The id of the service that the check stands for.
    #[serde(alias = "alias_service")]
    alias_service: String,
    #[serde(alias = "alias_node")]
    alias_node: String,
    #[serde(rename = "GRPC")]
    grpc: String,
    #[serde(rename = "GRPCUseTLS", alias = "grpc_use_tls")]
    grpc_use_tls: bool,
    #[serde(rename = "TTL", deserialize_with = "time")]
    ttl: String,
    #[serde(rename = "TLSServerName", alias = "tls_server_name")]
    tls_server_name: String,
    #[serde(rename = "TLSSkipVerify", alias = "tls_skip_verify")]
    tls_skip_verify: bool,
    #[serde(deserialize_with = "time")]
    pub interval: String,
    #[serde(deserialize_with = "time")]
    pub timeout: String,
    success_before_passing: u32,
    failures_before_critical: u32,
    failures_before_warning: u32,
    #[serde(alias = "deregister_critical_service_after", deserialize_with = "time")]
    deregister_critical_service_after: String,
    disable_redirects: bool,
    /// Consul's Go client uses the name `ScriptArgs`.
    #[serde(skip_serializing, alias = "ScriptArgs")]
    args: Vec<String>,
    #[serde(skip_serializing, rename = "DockerContainerID")]
    docker_container_id: String,
    #[serde(skip_serializing)]
    shell: String,
    #[serde(skip_serializing, rename = "OSService")]
    os_service: String,
    #[serde(skip_serializing)]
    namespace: String,
    #[serde(skip_serializing)]
    partition: String,
    #[serde(skip_serializing)]
    token: IgnoredAny,
    /// The output has a limit that suits all.
    #[serde(skip_serializing)]
    output_max_size: IgnoredAny,
}

/// A check in the form in which the agent runs it.
#[derive(Clone, Debug, PartialEq)]
pub struct CheckSpec {
    pub plan: CheckPlan,
    /// `http`, `ttl` ...; [`ALIAS`] for one that is not run, but stands for others.
    pub kind: &'static str,
    /// The service is deregistered after it has been critical for this long.
    pub deregister_after: Option<Duration>,
}

type Read<T> = Result<T, String>;

impl ServiceRequest {
    /// The API of an agent, under the name that Nomad's clients give to theirs.
    pub fn of_agent(id: &str, port: u16) -> Self {
        let (name, tags) = ("nomad-client".to_owned(), vec!["http".to_owned()]);
        Self { id: id.to_owned(), name, tags, port, ..Self::default() }
    }

    /// Fills in omitted names and ids, and separates the checks from the service.
    pub fn complete(mut self) -> Read<(Self, Vec<CheckRequest>)> {
        self.refuse_unbuilt()?;
        if self.id.is_empty() {
            self.id.clone_from(&self.name);
        }
        // Programs with optional checks send an empty `Check` for none, which Consul takes too.
        let check = self.check.take().filter(|check| *check != CheckRequest::default());
        let mut checks: Vec<CheckRequest> = check.into_iter().chain(std::mem::take(&mut self.checks)).collect();
        let single = checks.len() == 1;
        for (position, check) in checks.iter_mut().enumerate() {
            check.service_id.clone_from(&self.id);
            if check.id.is_empty() {
                let number = if single { String::new() } else { format!(":{}", position + 1) };
                check.id = format!("service:{}{number}", self.id);
            }
            if check.name.is_empty() {
                check.name = format!("Service '{}' check", self.name);
            }
        }
        Ok((self, checks))
    }

    fn refuse_unbuilt(&self) -> Read<()> {
        let says = |value: &Value| !matches!(value, Value::Null) && value.as_object().is_none_or(|map| !map.is_empty());
        let unbuilt = [
            ("Kind", !self.kind.is_empty()),
            ("SocketPath", !self.socket_path.is_empty()),
            ("Proxy", says(&self.proxy)),
            ("Connect", says(&self.connect)),
            ("Locality", says(&self.locality)),
            ("Namespace", !matches!(self.namespace.as_str(), "" | "default")),
            ("Partition", !matches!(self.partition.as_str(), "" | "default")),
        ];
        refuse(&unbuilt)
    }

    /// Converts the request to a service without checks.
    pub fn service(&self, node_id: NodeId) -> Read<NodeService> {
        let address = match self.address.as_str() {
            "" | "0.0.0.0" | "::" => None,
            text => Some(text.parse::<IpAddr>().ok().filter(|address| !address.is_loopback()).ok_or_else(|| {
                format!("Address: `{text}` is no IP address that other nodes reach; leave it out for this node's own")
            })?),
        };
        let weights = self
            .weights
            .map_or_else(Weights::default, |weights| Weights { passing: weights.passing, warning: weights.warning });
        let service = NodeService {
            node_id,
            id: self.id.clone(),
            service: self.name.clone(),
            tags: self.tags.clone(),
            meta: self.meta.clone(),
            address,
            port: self.port,
            weights,
            checks: Vec::new(),
            tagged_addresses: self.tagged_addresses.iter().filter_map(|(name, tagged)| tagged.of(name)).collect(),
        };
        validation::node_service(&service)?;
        Ok(service)
    }
}

impl TaggedRequest {
    /// The address under its name; `None` for the virtual one, which the servers add to what clients read and write back.
    fn of(&self, name: &str) -> Option<(String, TaggedAddress)> {
        let tagged = TaggedAddress { address: self.address.clone(), port: self.port };
        (name != VIRTUAL).then(|| (name.to_owned(), tagged))
    }
}

fn refuse(unbuilt: &[(&str, bool)]) -> Read<()> {
    match unbuilt.iter().find(|(_, provided)| *provided) {
        Some((name, _)) => Err(format!("{name} is not built yet; leave it out")),
        None => Ok(()),
    }
}

impl CheckRequest {
    pub fn watched(&self) -> Read<CheckSpec> {
        self.refuse_unbuilt()?;
        let Probe { kind, check_kind, protocol, target: whom } = self.asked()?;
        let interval = match kind {
            "ttl" => parse_duration("TTL", &self.ttl)?,
            ALIAS => validation::CHECK_TIME_MIN,
            _ => parse_duration("Interval", &self.interval)?,
        };
        let timeout = if self.timeout.is_empty() { DEFAULT_TIMEOUT } else { parse_duration("Timeout", &self.timeout)? };
        let mut check = Check::named(&self.name, check_kind, interval, timeout);
        check.initial = if self.status.is_empty() { None } else { Some(health(&self.status)?) };
        check.successes_before_passing = self.success_before_passing;
        check.failures_before_critical = self.failures_before_critical;
        check.failures_before_warning = self.failures_before_warning;
        validation::thresholds(&check)?;
        let (target, host) = match whom {
            None => (None, None),
            Some(Target::Address(address)) => (Some(address), None),
            Some(Target::Name(name)) => (None, Some(name)),
        };
        let deregister_after = match self.deregister_critical_service_after.as_str() {
            "" | "0" | "0s" => None,
            text => Some(parse_duration("DeregisterCriticalServiceAfter", text)?.max(DEREGISTER_AFTER_MIN)),
        };
        Ok(CheckSpec {
            plan: CheckPlan {
                id: self.id.clone(),
                check,
                protocol,
                target,
                ipv6: false,
                host,
                disable_redirects: self.disable_redirects,
                task: None,
            },
            kind,
            deregister_after,
        })
    }

    fn refuse_unbuilt(&self) -> Read<()> {
        if !self.args.is_empty() || !self.shell.is_empty() || !self.docker_container_id.is_empty() {
            let text = "Args: whoever reaches this port would run programs as this agent; let a task of a job run the script, or \
                        report with a TTL check";
            return Err(text.to_owned());
        }
        refuse(&[
            ("OSService", !self.os_service.is_empty()),
            ("Namespace", !matches!(self.namespace.as_str(), "" | "default")),
            ("Partition", !matches!(self.partition.as_str(), "" | "default")),
        ])
    }

    /// The check before anything is known about its subject.
    pub fn unknown(&self, kind: &str) -> NodeCheck {
        NodeCheck {
            id: self.id.clone(),
            name: self.name.clone(),
            kind: kind.to_owned(),
            notes: self.notes.clone(),
            health: Health::Critical,
            output: String::new(),
        }
    }

    /// The id of the service that an alias stands for, and the node that it names.
    pub fn stands_for(&self) -> (&str, &str) {
        (&self.alias_service, &self.alias_node)
    }

    fn asked(&self) -> Read<Probe> {
        let alias = if self.alias_service.is_empty() { &self.alias_node } else { &self.alias_service };
        let all = [
            ("http", &self.http),
            ("tcp", &self.tcp),
            ("udp", &self.udp),
            ("grpc", &self.grpc),
            ("h2ping", &self.h2_ping),
            ("ttl", &self.ttl),
            (ALIAS, alias),
        ];
        let provided: Vec<_> = all.into_iter().filter(|(_, text)| !text.is_empty()).collect();
        let [(kind, text)] = provided[..] else {
            let all = "HTTP, TCP, UDP, GRPC, H2PING, TTL and AliasService";
            return Err(format!("check `{}`: say one of {all}", self.name));
        };
        let to = |field: &str, check_kind| -> Read<Probe> {
            Ok(Probe { target: Some(parse_target(field, text)?), ..Probe::of(kind, check_kind) })
        };
        match kind {
            "http" => self.http_check(),
            "grpc" => self.grpc_check(),
            "tcp" => {
                let asked = to("TCP", CheckKind::Tcp)?;
                let tls = self.tcp_use_tls.then(|| self.tls(asked.target.as_ref()));
                Ok(Probe { protocol: tls.map_or(CheckProtocol::FromKind, CheckProtocol::Tls), ..asked })
            }
            "udp" => Ok(Probe { protocol: CheckProtocol::Udp, ..to("UDP", CheckKind::Tcp)? }),
            "h2ping" => {
                let asked = to("H2PING", CheckKind::Tcp)?;
                let tls = self.h2_ping_use_tls.unwrap_or(true).then(|| self.tls(asked.target.as_ref()));
                Ok(Probe { protocol: CheckProtocol::Http2Ping(tls), ..asked })
            }
            _ => Ok(Probe::of(kind, CheckKind::Ttl)),
        }
    }

    /// The TLS options for a target, whose own name its certificate has to contain unless the program names another.
    fn tls(&self, target: Option<&Target>) -> CheckTls {
        let asked = &self.tls_server_name;
        let server_name = target.map_or_else(|| asked.clone(), |target| target.server_name(asked));
        CheckTls { server_name, skip_verify: self.tls_skip_verify }
    }

    fn http_check(&self) -> Read<Probe> {
        let (secure, target, path) = parse_url(&self.http)?;
        let tls = secure.then(|| self.tls(Some(&target)));
        let (mut headers, method) = (self.header.clone(), self.method.to_ascii_uppercase());
        if let Target::Name(name) = &target
            && !headers.keys().any(|key| key.eq_ignore_ascii_case("host"))
        {
            headers.insert("Host".to_owned(), vec![name.clone()]);
        }
        let method = if method.is_empty() { "GET".to_owned() } else { method };
        let check_kind = CheckKind::Http { method, path, headers, body: self.body.clone(), tls };
        Ok(Probe { target: Some(target), ..Probe::of("http", check_kind) })
    }

    fn grpc_check(&self) -> Read<Probe> {
        let (target, service) = self.grpc.split_once('/').unwrap_or((&self.grpc, ""));
        let whom = parse_target("GRPC", target)?;
        let tls = self.grpc_use_tls.then(|| self.tls(Some(&whom)));
        Ok(Probe { target: Some(whom), ..Probe::of("grpc", CheckKind::Grpc { service: service.to_owned(), tls }) })
    }
}

/// What a check asks, and whom.
struct Probe {
    kind: &'static str,
    check_kind: CheckKind,
    protocol: CheckProtocol,
    target: Option<Target>,
}

impl Probe {
    fn of(kind: &'static str, check_kind: CheckKind) -> Self {
        Self { kind, check_kind, protocol: CheckProtocol::FromKind, target: None }
    }
}

#[derive(Clone, Debug, PartialEq)]
enum Target {
    Address(SocketAddr),
    /// A host name with its port.
    Name(String),
}

impl Target {
    /// The name that the target's certificate has to contain.
    fn server_name(&self, asked: &str) -> String {
        match self {
            Target::Name(name) if asked.is_empty() => {
                name.rsplit_once(':').map_or(name.clone(), |(name, _)| name.to_owned())
            }
            _ => asked.to_owned(),
        }
    }
}

fn parse_target(field: &str, text: &str) -> Read<Target> {
    if let Ok(address) = text.parse() {
        return Ok(Target::Address(address));
    }
    let named = text.rsplit_once(':').filter(|(name, port)| !name.is_empty() && port.parse::<u16>().is_ok());
    let (name, port) = named.ok_or_else(|| format!("{field}: `{text}` is no address with its port"))?;
    // Some programs put any address into brackets, though URLs have them only for IPv6.
    if let (Some(Ok(address)), Ok(port)) = (in_brackets(name).map(str::parse::<Ipv4Addr>), port.parse()) {
        return Ok(Target::Address((address, port).into()));
    }
    Ok(match (name, port.parse()) {
        ("localhost", Ok(port)) => Target::Address(SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port)),
        _ => Target::Name(text.to_owned()),
    })
}

fn in_brackets(text: &str) -> Option<&str> {
    text.strip_prefix('[')?.strip_suffix(']')
}

/// Parses a URL into whether it uses HTTPS, the target, and the path.
fn parse_url(text: &str) -> Read<(bool, Target, String)> {
    let invalid = || format!("HTTP: `{text}` is no URL such as http://localhost:8080/health");
    let url: Uri = text.parse().map_err(|_| invalid())?;
    let secure = match url.scheme_str() {
        Some("http") => false,
        Some("https") => true,
        _ => return Err(invalid()),
    };
    let authority = url.authority().ok_or_else(invalid)?;
    let port = authority.port_u16().unwrap_or(if secure { 443 } else { 80 });
    let path = url.path_and_query().map_or("/", |path| path.as_str());
    Ok((secure, parse_target("HTTP", &format!("{}:{port}", authority.host()))?, path.to_owned()))
}

/// Reads a time as Consul takes it: as text, or as a number of nanoseconds.
fn time<'de, D: Deserializer<'de>>(provided: D) -> Result<String, D::Error> {
    match Value::deserialize(provided)? {
        Value::String(text) => Ok(text),
        Value::Number(number) if number.as_u64() == Some(0) => Ok(String::new()),
        Value::Number(number) if number.is_u64() => Ok(format!("{number}ns")),
        other => Err(D::Error::custom(format!("`{other}` is neither a time such as \"10s\" nor nanoseconds"))),
    }
}

fn parse_duration(field: &str, text: &str) -> Read<Duration> {
    let read = usertext::scalar::duration(text)
        .map_err(|_| format!("{field}: invalid duration `{text}`: expected for example 10s"))?;
    Ok(read.max(validation::CHECK_TIME_MIN))
}

pub fn health(text: &str) -> Read<Health> {
    let known = [Health::Passing, Health::Warning, Health::Critical].into_iter().find(|health| health.as_str() == text);
    known.ok_or_else(|| format!("Status: `{text}` is none of passing, warning, critical"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_util::read_body;

    fn check(text: &str) -> Read<CheckSpec> {
        read_body::<CheckRequest>(text.as_bytes()).map_err(|error| error.text().to_owned())?.watched()
    }

    #[test]
    fn missing_ids_and_names_get_defaults() {
        let body = br#"{"Name": "web", "Port": 80, "Check": {"TTL": "15s"}, "Checks": [{"TCP": "localhost:80", "Interval": "5s"}]}"#;
        let (service, checks) = read_body::<ServiceRequest>(body).unwrap().complete().unwrap();
        assert_eq!(service.id, "web");
        assert_eq!(
            checks.iter().map(|check| check.id.as_str()).collect::<Vec<_>>(),
            ["service:web:1", "service:web:2"]
        );
        assert!(checks.iter().all(|check| check.service_id == "web" && check.name == "Service 'web' check"));
        let kept = serde_json::to_vec(&checks[1]).unwrap();
        assert_eq!(serde_json::from_slice::<CheckRequest>(&kept).unwrap(), checks[1], "it is read as it was kept");
        let unchecked = read_body::<ServiceRequest>(br#"{"Name": "web", "Check": {}}"#).unwrap();
        assert!(unchecked.complete().unwrap().1.is_empty(), "an empty check is none");
    }

    #[test]
    fn a_url_sets_target_and_path() {
        let spec = check(r#"{"HTTP": "https://example.org/up?deep=1", "Interval": "10s", "Method": "head"}"#).unwrap();
        assert_eq!(spec.plan.host.as_deref(), Some("example.org:443"));
        let CheckKind::Http { method, path, tls, headers, .. } = spec.plan.check.kind else { panic!("not http") };
        assert_eq!((method.as_str(), path.as_str()), ("HEAD", "/up?deep=1"));
        assert_eq!(
            (tls.unwrap().server_name.as_str(), headers["Host"][0].as_str()),
            ("example.org", "example.org:443")
        );
        let local = check(r#"{"HTTP": "http://localhost:8080", "Interval": "10ms"}"#).unwrap().plan;
        assert_eq!((local.target, local.check.interval), (Some(([127, 0, 0, 1], 8080).into()), Duration::from_secs(1)));
        for (url, target) in [("http://[10.0.0.1]:9998/health", "10.0.0.1:9998"), ("http://[fd00::1]/", "[fd00::1]:80")]
        {
            let asked = check(&format!(r#"{{"HTTP": "{url}", "Interval": "1s"}}"#)).unwrap().plan;
            assert_eq!(asked.target, target.parse().ok(), "{url}");
        }
    }

    #[test]
    fn times_are_text_or_nanoseconds() {
        let text = r#"{"TCP": "localhost:80", "Interval": 30000000000, "Timeout": 0, "Token": "", "OutputMaxSize": 4096,
                       "DeregisterCriticalServiceAfter": 90000000000}"#;
        let CheckSpec { plan, deregister_after, .. } = check(text).unwrap();
        assert_eq!((plan.check.interval, plan.check.timeout), (Duration::from_secs(30), DEFAULT_TIMEOUT));
        assert_eq!(deregister_after, Some(Duration::from_secs(90)));
        assert_eq!(check(r#"{"TTL": 15000000000}"#).unwrap().plan.check.interval, Duration::from_secs(15));
        assert!(check(r#"{"TTL": -1}"#).unwrap_err().contains("-1"));
    }

    #[test]
    fn h2ping_uses_tls_by_default() {
        let protocol = |text: &str| check(text).unwrap().plan.protocol;
        let ping = r#""H2PING": "localhost:50051", "Interval": "1s""#;
        assert_eq!(protocol(&format!("{{{ping}}}")), CheckProtocol::Http2Ping(Some(CheckTls::default())));
        assert_eq!(protocol(&format!(r#"{{{ping}, "H2PingUseTLS": false}}"#)), CheckProtocol::Http2Ping(None));
        let tls = CheckTls { server_name: "db.example".to_owned(), skip_verify: false };
        let tcp = r#"{"TCP": "db.example:5432", "TCPUseTLS": true, "Interval": "1s"}"#;
        assert_eq!(protocol(tcp), CheckProtocol::Tls(tls));
    }

    #[test]
    fn invalid_and_unsupported_fields_are_named() {
        for (text, word) in [
            (r#"{"HTTP": "ftp://x/", "Interval": "1s"}"#, "HTTP"),
            (r#"{"HTTP": "http://x/"}"#, "Interval"),
            (r#"{"TCP": "nowhere", "Interval": "1s"}"#, "TCP"),
            (r#"{"TTL": "soon"}"#, "TTL"),
            (r#"{"TTL": "1s", "Status": "well"}"#, "Status"),
            (r#"{"TTL": "1s", "TCP": "localhost:1"}"#, "one of"),
            (r#"{"UDP": "nowhere", "Interval": "1s"}"#, "UDP"),
            (r#"{"AliasService": "db", "FailuresBeforeWarning": 3}"#, "failures_before_warning"),
            (r#"{"Args": ["sh"], "Interval": "1s"}"#, "Args"),
            (r#"{"ScriptArgs": ["sh"], "Interval": "1s"}"#, "TTL check"),
            (r#"{"OSService": "sshd", "Interval": "1s"}"#, "OSService"),
            (r#"{"Tll": "1s"}"#, "Tll"),
        ] {
            let error = check(text).expect_err(text);
            assert!(error.contains(word), "{text}: {error}");
        }
        let proxied = ServiceRequest { kind: "connect-proxy".to_owned(), ..ServiceRequest::default() };
        assert!(proxied.complete().unwrap_err().contains("Kind"));
    }
}
