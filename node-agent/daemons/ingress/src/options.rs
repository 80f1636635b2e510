//! Settings of the ingress.

pub use route_tags::log_format::{LogField, LogFormat, LogPart};

use crate::auth::Scheme;
use ipnet::IpNet;
use route_tags::{Matcher, Sts};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

/// Settings, which correspond to fabio's, mostly with the same defaults.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Options {
    /// Address for HTTP.
    pub listen: SocketAddr,
    /// Address for TLS, which is terminated here or passed through.
    pub secure: Option<Secure>,
    /// Whether to serve the other ports even if another program has that of `secure`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_tls_port_optional: bool,
    /// Whether the cluster's certificates take precedence over those in the directory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub prefers_cluster_certificates: bool,
    /// Passthrough ports, on the IP address of `listen`.
    pub tcp_ports: Vec<u16>,
    /// Further ports for HTTP on that address, at which the kernel may hand connections to an instance instead.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub slot_ports: Vec<u16>,
    /// How long the load balancer that uses them keeps an idle connection. Only the agent needs it.
    #[serde(skip)]
    pub balancer_idle_timeout: Duration,
    /// Address for `/health`, which is public, and for `/routes`, `/api/routes` and `/metrics`, which only this
    /// machine can read.
    pub admin: SocketAddr,
    /// The interfaces at whose addresses a listener on all addresses answers other machines. `None` for all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interfaces: Option<BTreeSet<String>>,
    pub matcher: Matcher,
    pub strategy: Strategy,
    /// Name of the header to which a unique request id is written.
    pub request_id: Option<String>,
    /// Addresses of trusted proxies, whose forwarding headers are accepted.
    #[serde(with = "ranges")]
    pub trusted: Vec<IpNet>,
    /// Whether the operator has listed them. By default the machine's own programs are trusted, but not exempt from a route's
    /// restrictions.
    #[serde(default)]
    pub names_proxies: bool,
    /// Whether to trust only what a trusted proxy itself writes: the last entry of `X-Forwarded-For`, and
    /// `X-Forwarded-Proto`. All other forwarding headers are derived from these and `Host`.
    pub derives_forwarded: bool,
    /// Whether to listen on `admin` only, as a node does until the first HTTP route.
    pub is_health_only: bool,
    /// Addresses of load balancers that begin each connection with a header of the PROXY protocol.
    #[serde(with = "ranges", rename = "introducing")]
    pub proxy_protocol_peers: Vec<IpNet>,
    /// Basic authentication schemes, by the names that tags use.
    pub auth: BTreeMap<String, Scheme>,
    /// Forward authentication schemes. No name is also in `auth`.
    #[serde(default)]
    pub external_auth: BTreeMap<String, ExternalAuth>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_certificates: Option<ClientCertificates>,
    /// Files with HTML for the ingress's own responses, by status.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub error_pages: BTreeMap<u16, PathBuf>,
    #[serde(default, skip_serializing_if = "UpstreamLimits::is_default")]
    pub upstream: UpstreamLimits,
    /// How long requests in progress may take after `shutdown_delay`. `None` for the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain_timeout: Option<Duration>,
    /// A regular expression for the content types that all routes compress.
    #[serde(default)]
    pub gzip_content_type: Option<String>,
    /// Sent in responses over HTTPS, unless the route has its own.
    #[serde(default)]
    pub sts: Option<Sts>,
    /// Status of the response when no route matches.
    #[serde(default = "not_found")]
    pub noroute_status: u16,
    /// Maximum idle time between requests. `None` uses a default that depends on the client.
    pub idle_timeout: Option<Duration>,
    /// Time limit for the instance to send the response's header; `None` for no limit.
    pub response_within: Option<Duration>,
    pub body_bytes_max: Option<u64>,
    pub connections_max: u32,
    /// File for the access log.
    pub access_log: Option<PathBuf>,
    #[serde(default)]
    pub access_log_format: LogFormat,
    /// `None` passes trace headers on as they are.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tracing: Option<Tracing>,
    /// How long to continue serving, but report unhealthy, when the machine shuts down. Load balancers
    /// check only every few seconds.
    pub shutdown_delay: Duration,
}

/// Cloud load balancers keep idle connections for up to ten minutes. If they close them first, a
/// request can never arrive at a closed connection.
const BALANCER_IDLE_TIMEOUT: Duration = Duration::from_secs(620);
const CLIENT_IDLE_TIMEOUT: Duration = Duration::from_secs(75);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secure {
    pub listen: SocketAddr,
    /// Directory with the certificates for HTTPS. Without one, TLS connections can only be passed through.
    pub certificates: Option<PathBuf>,
}

/// Forward authentication: a service that decides about each request, as with fabio's type `external`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExternalAuth {
    /// An `http://` or `https://` URL.
    pub endpoint: String,
    /// Headers of the service's answer that replace those of the request. The client's are always removed.
    pub set_auth_headers: Vec<String>,
    /// Headers of the service's answer that are added to those of the request.
    pub append_auth_headers: Vec<String>,
    /// Time limit for the service's answer.
    pub timeout: Duration,
}

/// Which clients of the TLS port have to show a certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientCertificates {
    /// A file with the CAs, or a directory of such `.pem` files.
    pub authorities: PathBuf,
    /// In lower case; `*.` stands for any labels. Empty for all hosts.
    pub hosts: Vec<String>,
    /// Whether a client without a certificate is refused.
    pub is_required: bool,
}

/// Limits for the connections to instances.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpstreamLimits {
    /// For routes without `dial_timeout`.
    pub dial_timeout: Duration,
    /// The most idle connections per instance and thread.
    pub idle_connections_max: usize,
    /// How long a connection may stay idle in the pool.
    pub idle_seconds_max: u32,
}

/// W3C trace context, and spans for an OpenTelemetry collector.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Tracing {
    /// The share of traces that are sampled, 0 to 1, where the client does not decide.
    pub sample_ratio: f64,
    /// Whether the client's `traceparent` decides about sampling.
    pub parent_based: bool,
    /// `service.name` and `host.name` of the spans' resource.
    pub service_name: String,
    pub host_name: String,
    /// Its headers may hold secrets, and everybody on the machine can read the settings on the command line. So the
    /// process gets it in an [`Update`](crate::Update).
    #[serde(skip)]
    pub collector: Option<otlp::Collector>,
}

/// How to select the instance for a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Strategy {
    #[default]
    #[serde(rename = "rnd")]
    Random,
    #[serde(rename = "rr")]
    RoundRobin,
    /// Of two random instances, the one with fewer active requests.
    #[serde(rename = "least")]
    Least,
}

/// Limits for a request.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub response_timeout: Option<Duration>,
    pub body_bytes_max: u64,
}

impl Default for Options {
    fn default() -> Self {
        let everywhere = |port| SocketAddr::from((Ipv6Addr::UNSPECIFIED, port));
        Self {
            listen: everywhere(9999),
            secure: None,
            is_tls_port_optional: false,
            prefers_cluster_certificates: false,
            tcp_ports: Vec::new(),
            slot_ports: Vec::new(),
            balancer_idle_timeout: Duration::ZERO,
            admin: everywhere(9998),
            interfaces: None,
            matcher: Matcher::Prefix,
            strategy: Strategy::Random,
            request_id: None,
            names_proxies: false,
            trusted: ["127.0.0.0/8", "::1/128"].map(|range| range.parse().expect("a constant range")).into(),
            derives_forwarded: false,
            is_health_only: false,
            proxy_protocol_peers: Vec::new(),
            auth: BTreeMap::new(),
            external_auth: BTreeMap::new(),
            client_certificates: None,
            error_pages: BTreeMap::new(),
            upstream: UpstreamLimits::default(),
            drain_timeout: None,
            gzip_content_type: None,
            sts: None,
            noroute_status: not_found(),
            idle_timeout: None,
            response_within: None,
            body_bytes_max: None,
            connections_max: 10_000,
            access_log: None,
            access_log_format: LogFormat::Json,
            tracing: None,
            shutdown_delay: Duration::from_secs(20),
        }
    }
}

impl Default for UpstreamLimits {
    /// In the same cluster, connecting takes less than a millisecond, or a second if a packet is lost.
    fn default() -> Self {
        Self { dial_timeout: Duration::from_secs(2), idle_connections_max: 256, idle_seconds_max: 60 }
    }
}

impl UpstreamLimits {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

impl Default for Tracing {
    fn default() -> Self {
        Self {
            sample_ratio: 1.0,
            parent_based: true,
            service_name: "meshctl-ingress".to_owned(),
            host_name: String::new(),
            collector: None,
        }
    }
}

impl Options {
    pub fn trusts(&self, address: IpAddr) -> bool {
        contains(&self.trusted, address)
    }

    /// A range of all addresses names nobody.
    pub fn names_proxy(&self, address: IpAddr) -> bool {
        self.trusted.iter().any(|range| range.prefix_len() > 0 && range.contains(&address.to_canonical()))
    }

    pub fn has_auth_scheme(&self, name: &str) -> bool {
        self.auth.contains_key(name) || self.external_auth.contains_key(name)
    }

    /// The settings that add a feature to routes and are in use, by their keys in configuration files.
    pub fn features(&self) -> BTreeMap<String, String> {
        let texts = [
            ("access_log_format", self.access_log.as_ref().map(|_| self.access_log_format.to_string())),
            ("client_certificates", self.client_certificates.as_ref().map(ClientCertificates::describe)),
            ("gzip_content_type", self.gzip_content_type.clone()),
            ("noroute_status", (self.noroute_status != not_found()).then(|| self.noroute_status.to_string())),
            ("response_timeout", self.response_within.map(|limit| humantime::format_duration(limit).to_string())),
            ("sts", self.sts.as_ref().map(Sts::header_value)),
            ("tracing", self.tracing.as_ref().map(|tracing| format!("sample_ratio {}", tracing.sample_ratio))),
        ];
        let texts = texts.into_iter().filter_map(|(key, text)| Some((key.to_owned(), text?)));
        let basic = self.auth.keys().map(|name| (name, "basic".to_owned()));
        // A query may contain a secret.
        let url = |scheme: &ExternalAuth| scheme.endpoint.split('?').next().unwrap_or_default().to_owned();
        let external = self.external_auth.iter().map(|(name, scheme)| (name, format!("external {}", url(scheme))));
        texts.chain(basic.chain(external).map(|(name, text)| (format!("auth.{name}"), text))).collect()
    }

    /// Whether connections from this address begin with a header of the PROXY protocol.
    pub fn expects_proxy_header(&self, address: IpAddr) -> bool {
        contains(&self.proxy_protocol_peers, address)
    }

    /// Maximum idle time of a client's connection.
    pub fn idle_max(&self, address: IpAddr) -> Duration {
        // A load balancer that nobody has named must not meet closing connections either.
        let may_be_balancer = self.trusts(address) || is_private(address);
        let usual = if may_be_balancer { BALANCER_IDLE_TIMEOUT } else { CLIENT_IDLE_TIMEOUT };
        self.idle_timeout.unwrap_or(usual)
    }

    /// All addresses on which the ingress listens.
    pub fn addresses(&self) -> impl Iterator<Item = SocketAddr> + use<> {
        let secure = self.secure.as_ref().map(|secure| secure.listen);
        let ports: Vec<SocketAddr> = self
            .tcp_ports
            .iter()
            .chain(&self.slot_ports)
            .map(|port| SocketAddr::new(self.listen.ip(), *port))
            .collect();
        let only = self.is_health_only.then_some(self.admin);
        let all = [Some(self.listen), secure, Some(self.admin)].into_iter().flatten().chain(ports);
        all.filter(move |address| only.is_none_or(|only| only == *address))
    }

    /// The settings of an ingress that answers health checks only, and so needs no certificates or other files.
    pub fn health_only(&self) -> Self {
        Self {
            is_health_only: true,
            admin: self.admin,
            interfaces: self.interfaces.clone(),
            proxy_protocol_peers: self.proxy_protocol_peers.clone(),
            shutdown_delay: self.shutdown_delay,
            ..Self::default()
        }
    }

    /// Whether this is a passthrough port. All threads share its socket, because only a limited number can be handed
    /// over to a successor.
    pub fn is_passthrough(&self, address: SocketAddr) -> bool {
        address.ip() == self.listen.ip() && self.tcp_ports.contains(&address.port())
    }

    /// Whether this is a slot's port. All threads share its socket, too.
    pub fn is_slot(&self, address: SocketAddr) -> bool {
        address.ip() == self.listen.ip() && self.slot_ports.contains(&address.port())
    }

    pub fn limits(&self) -> Limits {
        Limits { response_timeout: self.response_within, body_bytes_max: self.body_bytes_max.unwrap_or(u64::MAX) }
    }

    /// Number of worker threads: one per core, limited by the number of sockets that can be handed over to
    /// a successor.
    pub fn threads(&self) -> u32 {
        if self.is_health_only {
            return 1;
        }
        std::thread::available_parallelism().map_or(1, |cores| u32::try_from(cores.get()).unwrap_or(1)).min(120)
    }
}

impl ClientCertificates {
    /// Whether the settings apply to a server name, or to the value of a `Host` header.
    pub fn covers(&self, host: &str) -> bool {
        let name = host.split(':').next().unwrap_or_default().trim_end_matches('.').to_ascii_lowercase();
        let matches =
            |wanted: &String| wanted.strip_prefix('*').map_or(*wanted == name, |suffix| name.ends_with(suffix));
        self.hosts.is_empty() || self.hosts.iter().any(matches)
    }

    fn describe(&self) -> String {
        let hosts = if self.hosts.is_empty() { "all hosts".to_owned() } else { self.hosts.join(", ") };
        format!("{} for {hosts}", if self.is_required { "required" } else { "optional" })
    }
}

fn not_found() -> u16 {
    404
}

pub(crate) fn is_private(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => address.is_private(),
        IpAddr::V6(address) => address.is_unique_local(),
    }
}

fn contains(ranges: &[IpNet], address: IpAddr) -> bool {
    let address = address.to_canonical();
    ranges.iter().any(|range| range.contains(&address))
}

/// The address and, for the IPv6 wildcard address, the IPv4 one to use on machines without IPv6.
pub fn alternatives(address: SocketAddr) -> impl Iterator<Item = SocketAddr> {
    let ipv4 = SocketAddr::from((Ipv4Addr::UNSPECIFIED, address.port()));
    [Some(address), (address.ip() == Ipv6Addr::UNSPECIFIED).then_some(ipv4)].into_iter().flatten()
}

pub mod ranges {
    use super::IpNet;
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub fn serialize<'a, S: Serializer>(ranges: impl IntoIterator<Item = &'a IpNet>, to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(ranges.into_iter().map(ToString::to_string))
    }

    pub fn deserialize<'de, D: Deserializer<'de>, C: FromIterator<IpNet>>(from: D) -> Result<C, D::Error> {
        let texts = Vec::<String>::deserialize(from)?;
        texts.iter().map(|text| text.parse().map_err(D::Error::custom)).collect()
    }

    /// The same for at most one range.
    pub mod optional {
        pub use super::serialize;

        pub fn deserialize<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Option<super::IpNet>, D::Error> {
            Ok(super::deserialize::<D, Vec<_>>(from)?.pop())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_without_the_newer_fields_get_their_defaults() {
        let mut json = serde_json::to_value(Options::default()).unwrap();
        for field in ["external_auth", "gzip_content_type", "sts", "noroute_status", "access_log_format"] {
            json.as_object_mut().unwrap().remove(field).unwrap();
        }
        assert_eq!(serde_json::from_value::<Options>(json).unwrap(), Options::default());
    }

    #[test]
    fn the_collector_is_kept_off_the_command_line() {
        let tracing = Tracing { collector: Some(otlp::Collector::new("http://collector.test")), ..Tracing::default() };
        let settings = serde_json::to_string(&Options { tracing: Some(tracing), ..Options::default() }).unwrap();
        assert!(settings.contains("sample_ratio") && !settings.contains("collector"), "{settings}");
    }

    #[test]
    fn only_features_in_use_are_listed() {
        assert!(Options::default().features().is_empty());
        let scheme = ExternalAuth {
            endpoint: "http://sso.test/check?key=secret".to_owned(),
            set_auth_headers: Vec::new(),
            append_auth_headers: Vec::new(),
            timeout: Duration::from_secs(1),
        };
        let external_auth = [("sso".to_owned(), scheme)].into();
        let features = Options { external_auth, noroute_status: 503, ..Options::default() }.features();
        let lines: Vec<_> = features.iter().map(|(key, value)| format!("{key}: {value}")).collect();
        assert_eq!(lines, ["auth.sso: external http://sso.test/check", "noroute_status: 503"]);
    }
}
