//! Validates registrations in the format of Consul's agent, and converts them to services and checks. No I/O.

use agent_core::checks::{CheckPlan, CheckProtocol};
use agent_core::config::ScriptChecks;
use axum::http::Uri;
use consul_api::{
    CheckRegistration, ExtrasError, InvalidStatus, ServiceRegistration, StrictAddress, VIRTUAL_ADDRESS, parse_status,
};
use model::discovery::validation::node_service;
use model::discovery::verbatim::VERBATIM_BYTES_MAX;
use model::service::validation;
use model::{
    Check, CheckKind, CheckTls, Health, NodeCheck, NodeId, NodeService, TaggedAddress, ValidationError, Verbatim,
    Weights,
};
use ordered::CollectMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

/// The type of checks that mirror the health of another service.
pub const ALIAS: &str = "alias";
const SCRIPT: &str = "script";
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
const DEFAULT_SCRIPT_TIMEOUT: Duration = Duration::from_secs(30);
/// Minimum time for which a service has to be critical before it is deregistered.
const DEREGISTER_AFTER_MIN: Duration = Duration::from_secs(60);

/// Why a registration is rejected.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    #[error("{0} is not supported yet; omit it")]
    Unsupported(&'static str),
    #[error(
        "Scripts are disabled on this agent from remote calls: any client could run commands as the agent; define the \
         check (Args) in a configuration file, or use a TTL check"
    )]
    Script,
    #[error("Scripts are disabled on this agent; to enable, set enable_local_script_checks = true")]
    ScriptsDisabled,
    #[error("A SidecarService {0}")]
    Sidecar(String),
    #[error("Missing {0} name")]
    NoName(&'static str),
    #[error("Invalid service address `{0}`; omit it to use this node's address")]
    UnspecifiedAddress(String),
    #[error("Invalid Weights: Passing must be greater than 0")]
    ZeroWeight,
    #[error("Invalid check: Interval must be > 0 for Script, HTTP, or TCP checks")]
    NoInterval,
    #[error("Request decode failed: {field}: time: invalid duration {text:?}; expected a duration such as 10s")]
    Duration { field: &'static str, text: String },
    #[error("invalid Address `{0}`: expected an IP address or a host name; omit it to use this node's address")]
    Address(String),
    /// Has the message of the server.
    #[error("{0}")]
    AddressRejected(String),
    #[error("Invalid check `{0}`: expected exactly one of HTTP, TCP, UDP, GRPC, H2PING, TTL, AliasService and Args")]
    CheckType(String),
    #[error("invalid {field} `{value}`: expected {expected}")]
    Field { field: &'static str, value: String, expected: &'static str },
    /// Consul's wording, which clients match on.
    #[error("CheckID \"{0}\" does not have associated TTL")]
    NotTtl(String),
    #[error("too many {what}: a node may have {max}")]
    Limit { what: &'static str, max: usize },
    #[error("Status for checks must 'passing', 'warning', 'critical': {0}")]
    Status(InvalidStatus),
    #[error(transparent)]
    Extras(#[from] ExtrasError),
    #[error(transparent)]
    Validation(#[from] ValidationError),
}

/// A check in the form in which the agent runs it.
#[derive(Clone, Debug, PartialEq)]
pub struct CheckSpec {
    pub plan: CheckPlan,
    /// Consul's name of the type, such as `http` or `ttl`. An [`ALIAS`] check is not run.
    pub kind: &'static str,
    /// The service is deregistered after it has been critical for this long.
    pub deregister_after: Option<Duration>,
}

/// Fills in omitted names and ids, and separates the checks from the service.
pub fn with_defaults(
    mut request: ServiceRegistration,
) -> Result<(ServiceRegistration, Vec<CheckRegistration>), RequestError> {
    if request.name.is_empty() {
        return Err(RequestError::NoName("service"));
    }
    reject_unsupported(&[
        ("Namespace", !is_default(&request.namespace)),
        ("Partition", !is_default(&request.partition)),
    ])?;
    if request.id.is_empty() {
        request.id.clone_from(&request.name);
    }
    // Programs with optional checks send an empty `Check` for none, which Consul accepts too.
    let check = request.check.take().filter(|check| *check != CheckRegistration::default());
    let mut checks: Vec<_> = check.into_iter().chain(std::mem::take(&mut request.checks)).collect();
    let is_single = checks.len() == 1;
    for (position, check) in checks.iter_mut().enumerate() {
        check.service_id.clone_from(&request.id);
        if check.id.is_empty() {
            let number = if is_single { String::new() } else { format!(":{}", position + 1) };
            check.id = format!("service:{}{number}", request.id);
        }
        if check.name.is_empty() {
            check.name = format!("Service '{}' check", request.name);
        }
    }
    Ok((request, checks))
}

/// Converts the request to a service without checks. Its address has been resolved from the one that was `given`.
pub fn to_node_service(
    request: &ServiceRegistration,
    given: &str,
    node_id: NodeId,
) -> Result<NodeService, RequestError> {
    let address = match request.address.as_str() {
        "" => None,
        text => Some(text.parse::<IpAddr>().map_err(|_| RequestError::Address(text.to_owned()))?),
    };
    let extras = request.extras().checked(request.port)?;
    let verbatim = Verbatim {
        address: given.to_owned(),
        enable_tag_override: request.enable_tag_override,
        overridden_tags: None,
        extras: extras.encode(),
    };
    if verbatim.bytes() > VERBATIM_BYTES_MAX {
        return Err(ValidationError::new("Address, Proxy and similar fields exceed the limit of 16 KiB").into());
    }
    let weights = request.weights.map(|weights| Weights { passing: weights.passing, warning: weights.warning });
    // The servers add the virtual address, and clients send back what they have read.
    let tagged = request.tagged_addresses.clone().into_iter().filter(|(name, _)| name != VIRTUAL_ADDRESS);
    let tagged = tagged.map(|(name, StrictAddress { address, port })| (name, TaggedAddress { address, port }));
    let service = NodeService {
        node_id,
        id: request.id.clone(),
        service: request.name.clone(),
        tags: request.tags.clone(),
        meta: request.meta.clone(),
        address,
        port: extras.default_port().unwrap_or(request.port),
        weights: weights.unwrap_or_default(),
        checks: Vec::new(),
        tagged_addresses: tagged.collect_map(),
        verbatim: (verbatim != Verbatim::default()).then(|| Arc::new(verbatim)),
    };
    node_service(&service)?;
    Ok(service)
}

/// The check before its first result.
pub fn initial_check(request: &CheckRegistration, kind: &str) -> NodeCheck {
    NodeCheck {
        id: request.id.clone(),
        name: request.name.clone(),
        kind: kind.to_owned(),
        notes: request.notes.clone(),
        health: Health::Critical,
        output: String::new(),
    }
}

impl CheckSpec {
    /// For a request of the API, or one that was stored. It never runs a script.
    pub fn new(request: &CheckRegistration) -> Result<Self, RequestError> {
        if !request.args.is_empty() || !request.shell.is_empty() || !request.docker_container_id.is_empty() {
            return Err(RequestError::Script);
        }
        Self::with_scripts(request, None)
    }

    /// For a definition in a configuration file.
    pub fn with_scripts(request: &CheckRegistration, scripts: Option<ScriptChecks>) -> Result<Self, RequestError> {
        reject_unsupported(&[
            ("DockerContainerID", !request.docker_container_id.is_empty() || !request.shell.is_empty()),
            ("OSService", !request.os_service.is_empty()),
            ("Namespace", !is_default(&request.namespace)),
            ("Partition", !is_default(&request.partition)),
        ])?;
        let Probe { kind, check_kind, protocol, target } = Probe::new(request, scripts)?;
        let interval = match kind {
            "ttl" => parse_duration("TTL", &request.ttl)?,
            ALIAS => validation::CHECK_TIME_MIN,
            _ if request.interval.is_empty() => return Err(RequestError::NoInterval),
            _ => parse_duration("Interval", &request.interval)?,
        };
        let timeout = match (request.timeout.as_str(), kind) {
            ("", SCRIPT) => DEFAULT_SCRIPT_TIMEOUT,
            ("", _) => DEFAULT_TIMEOUT,
            (text, _) => parse_duration("Timeout", text)?,
        };
        let mut check = Check::named(&request.name, check_kind, interval, timeout);
        check.initial = if request.status.is_empty() {
            None
        } else {
            Some(parse_status(&request.status).map_err(RequestError::Status)?)
        };
        check.successes_before_passing = request.success_before_passing;
        check.failures_before_critical = request.failures_before_critical;
        check.failures_before_warning = request.failures_before_warning;
        validation::thresholds(&check)?;
        if kind == ALIAS {
            // It has one result for each change of its target, so as in Consul it follows at once.
            (check.successes_before_passing, check.failures_before_critical, check.failures_before_warning) = (0, 0, 0);
        }
        let (target, host) = match target {
            None => (None, None),
            Some(Target::Address(address)) => (Some(address), None),
            Some(Target::Name(name)) => (None, Some(name)),
        };
        let deregister_after = match request.deregister_critical_service_after.as_str() {
            "" | "0" | "0s" => None,
            text => Some(parse_duration("DeregisterCriticalServiceAfter", text)?.max(DEREGISTER_AFTER_MIN)),
        };
        Ok(Self {
            plan: CheckPlan {
                id: request.id.clone(),
                check,
                protocol,
                target,
                ipv6: false,
                host,
                disable_redirects: request.disable_redirects,
                task: None,
            },
            kind,
            deregister_after,
        })
    }
}

fn is_default(namespace_or_partition: &str) -> bool {
    matches!(namespace_or_partition, "" | "default")
}

fn reject_unsupported(fields: &[(&'static str, bool)]) -> Result<(), RequestError> {
    fields.iter().find(|(_, is_set)| *is_set).map_or(Ok(()), |(name, _)| Err(RequestError::Unsupported(name)))
}

/// How a check probes its target.
struct Probe {
    kind: &'static str,
    check_kind: CheckKind,
    protocol: CheckProtocol,
    target: Option<Target>,
}

impl Probe {
    fn new(request: &CheckRegistration, scripts: Option<ScriptChecks>) -> Result<Self, RequestError> {
        let no_program = String::new();
        let alias = if request.alias_service.is_empty() { &request.alias_node } else { &request.alias_service };
        let all = [
            ("http", &request.http),
            ("tcp", &request.tcp),
            ("udp", &request.udp),
            ("grpc", &request.grpc),
            ("h2ping", &request.h2_ping),
            ("ttl", &request.ttl),
            (ALIAS, alias),
            (SCRIPT, request.args.first().unwrap_or(&no_program)),
        ];
        let provided: Vec<_> = all.into_iter().filter(|(_, text)| !text.is_empty()).collect();
        let [(kind, text)] = provided[..] else { return Err(RequestError::CheckType(request.name.clone())) };
        let on_socket = |protocol, target| Self { kind, check_kind: CheckKind::Tcp, protocol, target: Some(target) };
        match kind {
            "http" => Self::http(request),
            "grpc" => Self::grpc(request),
            SCRIPT => {
                let check_kind = CheckKind::Script { command: text.clone(), args: request.args[1..].to_vec() };
                let protocol = CheckProtocol::Command(scripts.ok_or(RequestError::ScriptsDisabled)?);
                Ok(Self { kind, check_kind, protocol, target: None })
            }
            "tcp" => {
                let target = parse_target("TCP", text)?;
                let tls = request.tcp_use_tls.then(|| target.tls(request));
                Ok(on_socket(tls.map_or(CheckProtocol::FromKind, CheckProtocol::Tls), target))
            }
            "udp" => Ok(on_socket(CheckProtocol::Udp, parse_target("UDP", text)?)),
            "h2ping" => {
                let target = parse_target("H2PING", text)?;
                let tls = request.h2_ping_use_tls.unwrap_or(true).then(|| target.tls(request));
                Ok(on_socket(CheckProtocol::Http2Ping(tls), target))
            }
            _ => Ok(Self { kind, check_kind: CheckKind::Ttl, protocol: CheckProtocol::FromKind, target: None }),
        }
    }

    fn http(request: &CheckRegistration) -> Result<Self, RequestError> {
        let (is_https, target, path) = parse_url(&request.http)?;
        let tls = is_https.then(|| target.tls(request));
        let mut headers = request.header.clone();
        let method = request.method.to_ascii_uppercase();
        if let Target::Name(name) = &target
            && !headers.keys().any(|key| key.eq_ignore_ascii_case("host"))
        {
            headers.insert("Host".to_owned(), vec![name.clone()]);
        }
        let method = if method.is_empty() { "GET".to_owned() } else { method };
        let check_kind = CheckKind::Http { method, path, headers, body: request.body.clone(), tls };
        Ok(Self { kind: "http", check_kind, protocol: CheckProtocol::FromKind, target: Some(target) })
    }

    fn grpc(request: &CheckRegistration) -> Result<Self, RequestError> {
        let (target, service) = request.grpc.split_once('/').unwrap_or((&request.grpc, ""));
        let target = parse_target("GRPC", target)?;
        let tls = request.grpc_use_tls.then(|| target.tls(request));
        let check_kind = CheckKind::Grpc { service: service.to_owned(), tls };
        Ok(Self { kind: "grpc", check_kind, protocol: CheckProtocol::FromKind, target: Some(target) })
    }
}

#[derive(Clone, Debug, PartialEq)]
enum Target {
    Address(SocketAddr),
    /// A host name with its port.
    Name(String),
}

impl Target {
    /// The target's certificate must have its host name, unless the request sets `TLSServerName`.
    fn tls(&self, request: &CheckRegistration) -> CheckTls {
        let server_name = match self {
            Target::Name(name) if request.tls_server_name.is_empty() => {
                name.rsplit_once(':').map_or(name.as_str(), |(host, _)| host)
            }
            _ => &request.tls_server_name,
        };
        CheckTls { server_name: server_name.to_owned(), skip_verify: request.tls_skip_verify }
    }
}

fn parse_target(field: &'static str, text: &str) -> Result<Target, RequestError> {
    if let Ok(address) = text.parse() {
        return Ok(Target::Address(address));
    }
    let named = text.rsplit_once(':').and_then(|(name, port)| Some((name, port.parse::<u16>().ok()?)));
    let (name, port) = named.filter(|(name, _)| !name.is_empty()).ok_or_else(|| invalid(field, text, "host:port"))?;
    // Some programs put any address into brackets, though URLs have them only for IPv6.
    let bracketed = name.strip_prefix('[').and_then(|name| name.strip_suffix(']')?.parse::<Ipv4Addr>().ok());
    Ok(match bracketed.or((name == "localhost").then_some(Ipv4Addr::LOCALHOST)) {
        Some(address) => Target::Address((address, port).into()),
        None => Target::Name(text.to_owned()),
    })
}

/// Parses a URL into whether it uses HTTPS, the target, and the path.
fn parse_url(text: &str) -> Result<(bool, Target, String), RequestError> {
    let invalid = || invalid("HTTP", text, "a URL such as http://localhost:8080/health");
    let url: Uri = text.parse().map_err(|_| invalid())?;
    let is_https = match url.scheme_str() {
        Some("http") => false,
        Some("https") => true,
        _ => return Err(invalid()),
    };
    let authority = url.authority().ok_or_else(invalid)?;
    let port = authority.port_u16().unwrap_or(if is_https { 443 } else { 80 });
    let path = url.path_and_query().map_or("/", |path| path.as_str());
    Ok((is_https, parse_target("HTTP", &format!("{}:{port}", authority.host()))?, path.to_owned()))
}

fn parse_duration(field: &'static str, text: &str) -> Result<Duration, RequestError> {
    let duration =
        usertext::scalar::duration(text).map_err(|_| RequestError::Duration { field, text: text.to_owned() })?;
    Ok(duration.max(validation::CHECK_TIME_MIN))
}

fn invalid(field: &'static str, value: &str, expected: &'static str) -> RequestError {
    RequestError::Field { field, value: value.to_owned(), expected }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_util::read_body;

    fn check(text: &str) -> Result<CheckSpec, String> {
        let request = read_body(text.as_bytes()).map_err(|error| error.text().to_owned())?;
        CheckSpec::new(&request).map_err(|error| error.to_string())
    }

    #[test]
    fn missing_ids_and_names_get_defaults() {
        let body = br#"{"Name": "web", "Port": 80, "Check": {"TTL": "15s"}, "Checks": [{"TCP": "localhost:80", "Interval": "5s"}]}"#;
        let (service, checks) = with_defaults(read_body(body).unwrap()).unwrap();
        assert_eq!(service.id, "web");
        assert_eq!(
            checks.iter().map(|check| check.id.as_str()).collect::<Vec<_>>(),
            ["service:web:1", "service:web:2"]
        );
        assert!(checks.iter().all(|check| check.service_id == "web" && check.name == "Service 'web' check"));
        let stored = serde_json::to_vec(&checks[1]).unwrap();
        assert_eq!(
            serde_json::from_slice::<CheckRegistration>(&stored).unwrap(),
            checks[1],
            "the stored form round-trips"
        );
        let unchecked = read_body::<ServiceRegistration>(br#"{"Name": "web", "Check": {}}"#).unwrap();
        assert!(with_defaults(unchecked).unwrap().1.is_empty(), "an empty check is none");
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
            let plan = check(&format!(r#"{{"HTTP": "{url}", "Interval": "1s"}}"#)).unwrap().plan;
            assert_eq!(plan.target, target.parse().ok(), "{url}");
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
    }
}
