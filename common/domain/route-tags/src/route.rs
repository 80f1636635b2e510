//! Parses an HTTP `urlprefix-` tag with fabio's options: `urlprefix-<host>/<path> strip=/x proto=https …`, and those
//! for TLS passthrough by server name: `urlprefix-<host>/ proto=tcp`.
//!
//! Tags are untrusted input. fabio ignores unknown options, but here a misspelt `allow=` must not open
//! a route to everybody, nor may a less specific route answer instead. So a route with invalid options
//! still exists, but refuses all requests.

use crate::access::{Access, ranges};
use crate::conditions::{CONDITIONS_MAX, Condition, Source};
use crate::filters::{FilterOptions, Filters};
use crate::glob;
use crate::header::decode_value;
use crate::path::{escape, rewritten};
use crate::redirect::Redirect;
use crate::table::split_port;
use crate::tag::{Excerpt, Tag};
use std::net::IpAddr;
use std::sync::Arc;
use thiserror::Error;

/// Maximum length of a host and path, which bounds the depth of the table's trees.
const TARGET_BYTES_MAX: usize = 2048;
/// Weights are added up, so they must be far from the largest number.
const WEIGHT_MAX: f64 = 1e12;

#[derive(Clone, Debug, PartialEq)]
pub struct Route {
    /// In lower case, possibly with a port or a pattern; empty for all hosts. For connections to a port: `:5432`.
    pub host: String,
    /// Begins with a slash, but is empty for connections to a port.
    pub path: String,
    /// Whether connections are passed through unmodified: those to a port, or TLS connections to a host, whose path is
    /// `/`.
    pub is_passthrough: bool,
    pub rules: Result<Rules, TagProblem>,
}

/// How requests of a route are handled.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct Rules {
    /// Prefix to remove from the path.
    pub strip: String,
    /// Prefix to add to the path after that, with escapes.
    pub prepend: String,
    pub upstream: Upstream,
    pub host: HostHeader,
    pub redirect: Option<Redirect>,
    /// Restrictions by the route's own options.
    pub access: Access,
    /// Restrictions by the service's `mesh.allow`, which apply to all of its routes.
    pub service_access: Access,
    /// Accept any certificate of the instance.
    pub skip_verify: bool,
    /// Name that the instance's certificate must have, instead of its address.
    pub server_name: Option<String>,
    /// Share of the route's requests for each instance with this tag. `None` divides what is left by the
    /// instances' weights.
    pub weight: Option<f64>,
    /// Makes `weight` the total of all instances of the route that have this number, whatever their service.
    pub weight_pool: Option<u32>,
    /// Require authentication with this scheme of the node.
    pub auth: Option<String>,
    /// Send a PROXY protocol header with the client's address. Only for passthrough.
    pub proxy_protocol: bool,
    /// A name for the ingress, which DNS answers.
    pub register: Option<String>,
    /// What a request must have to reach the instances with this tag; sorted.
    pub conditions: Vec<Condition>,
    pub filters: Option<Arc<Filters>>,
    /// The options as they were written.
    pub options: String,
}

/// Protocol of the instances.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum Upstream {
    #[default]
    Http,
    Https,
    /// HTTP/2 without TLS.
    Grpc,
    Grpcs,
    /// Whatever the client speaks. Only for passthrough.
    Tcp,
}

/// The `Host` header that instances receive.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub enum HostHeader {
    /// The client's original header.
    #[default]
    Original,
    /// The instance's address.
    Destination,
    Named(String),
}

/// Examples of all forms and options.
pub const FORMS: [&str; 43] = [
    "urlprefix-HOST/PATH allow=ip:10.0.0.0/8",
    "urlprefix-HOST/PATH auth=NAME",
    "urlprefix-HOST/PATH client_rate_limit=10/s",
    "urlprefix-HOST/PATH client_rate_limit=10/s client_rate_burst=20",
    "urlprefix-HOST/PATH cors_origins=*",
    "urlprefix-HOST/PATH cors_origins=* cors_expose_headers=NAME",
    "urlprefix-HOST/PATH cors_origins=* cors_headers=NAME",
    "urlprefix-HOST/PATH cors_origins=* cors_max_age=10m",
    "urlprefix-HOST/PATH cors_origins=* cors_methods=GET,POST",
    "urlprefix-HOST/PATH cors_origins=https://a.com cors_credentials=true",
    "urlprefix-HOST/PATH deny=ip:10.0.0.0/8",
    "urlprefix-HOST/PATH dial_timeout=1s",
    "urlprefix-HOST/PATH eject_after=5",
    "urlprefix-HOST/PATH eject_after=5 eject_for=30s",
    "urlprefix-HOST/PATH grpcservername=NAME",
    "urlprefix-HOST/PATH gzip=true",
    "urlprefix-HOST/PATH host=dst",
    "urlprefix-HOST/PATH match_cookie=NAME:VALUE",
    "urlprefix-HOST/PATH match_header=NAME:VALUE",
    "urlprefix-HOST/PATH prepend=/a",
    "urlprefix-HOST/PATH proto=grpc",
    "urlprefix-HOST/PATH proto=grpcs",
    "urlprefix-HOST/PATH proto=https",
    "urlprefix-HOST/PATH rate_limit=100/s",
    "urlprefix-HOST/PATH rate_limit=100/s rate_burst=200",
    "urlprefix-HOST/PATH redirect=301,https://example.com$path",
    "urlprefix-HOST/PATH register=NAME",
    "urlprefix-HOST/PATH remove_request_header=NAME",
    "urlprefix-HOST/PATH remove_response_header=NAME",
    "urlprefix-HOST/PATH response_timeout=5s",
    "urlprefix-HOST/PATH retries=1",
    "urlprefix-HOST/PATH retry_budget=20%",
    "urlprefix-HOST/PATH set_request_header=NAME:VALUE",
    "urlprefix-HOST/PATH set_response_header=NAME:VALUE",
    "urlprefix-HOST/PATH sticky=NAME sticky_max_age=1h",
    "urlprefix-HOST/PATH sticky=true",
    "urlprefix-HOST/PATH strip=/a",
    "urlprefix-HOST/PATH sts=8760h,subdomains,preload",
    "urlprefix-HOST/PATH tlsskipverify=true",
    "urlprefix-HOST/PATH weight=0.1",
    "urlprefix-HOST/ proto=tcp",
    "urlprefix-HOST/ proto=tcp pxyproto=true",
    "urlprefix-:PORT proto=tcp pxyproto=true",
];

/// Why a tag is not a valid route.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum TagProblem {
    #[error("`{0}` has no path; write `urlprefix-/path` or `urlprefix-host/path`, and `proto=tcp` for a port")]
    NoPath(Excerpt),
    #[error("invalid host `{0}`")]
    Host(Excerpt),
    #[error("invalid pattern `{0}`: it has an unclosed bracket or is too long")]
    Pattern(Excerpt),
    #[error("invalid weight `{0}`: expected a share of all requests, such as `weight=0.1`")]
    Weight(Excerpt),
    #[error("invalid redirect `{0}`: write `redirect=301,https://example.com$path`, with a status from 300 to 399")]
    Redirect(Excerpt),
    #[error("invalid option `{option}`: {reason}")]
    Value { option: Excerpt, reason: &'static str },
    #[error("`{option}` has no effect without `{required}=`; add that, or remove it")]
    Requires { option: Excerpt, required: &'static str },
    #[error("`{0}` has no effect on a redirect; remove it")]
    NotForRedirect(Excerpt),
    #[error("`{0}` is too long: a host and path may have {TARGET_BYTES_MAX} bytes")]
    TooLong(Excerpt),
    #[error("invalid address range `{0}`: write `allow=ip:10.0.0.0/8,ip:192.0.2.1`")]
    Range(Excerpt),
    #[error("`allow` and `deny` are mutually exclusive")]
    AllowAndDeny,
    #[error("`{0}` must be true or false")]
    Flag(Excerpt),
    #[error("this host belongs to namespace `{0}`; other namespaces cannot add routes to it")]
    HostOwned(Excerpt),
    #[error(
        "its host or port belongs to another namespace or service, or is not allowed here; see `meshctl job status`"
    )]
    Refused,
    #[error("invalid target `{0}`: TLS passthrough is routed by host only; write `urlprefix-example.com/ proto=tcp`")]
    PassthroughPath(Excerpt),
    #[error("`{0}` is not supported with passthrough; the route refuses connections until it is removed")]
    NotForPassthrough(Excerpt),
    #[error("`{0}` requires `proto=tcp`; remove it, and read the client's address from `X-Forwarded-For`")]
    NotForHttp(Excerpt),
    #[error("this node has no auth scheme `{0}`, so the route answers 503 here; add it to `auth` in `ingress`")]
    NoScheme(Excerpt),
    #[error("invalid port `{0}`: expected a number from 1 to 65535")]
    Port(Excerpt),
    #[error("this node's ingress does not listen on the port; add it to `tcp_ports` in `ingress`")]
    NotListening,
    #[error("this node has no port for TLS; set `ingress_tls` in `ports`")]
    NoTls,
    #[error("unknown option `{0}`; the route answers 503 until it is fixed, so that it exposes nothing by mistake")]
    Unknown(Excerpt),
}

impl TagProblem {
    pub(crate) fn option(option: &str, reason: &'static str) -> Self {
        Self::Value { option: Excerpt::of(option), reason }
    }
}

impl Route {
    /// Parses a tag. `None` if it is not an HTTP route; an error if it has no valid host and path.
    pub fn parse(text: &str) -> Option<Result<Self, TagProblem>> {
        let tag = Tag::parse(text).filter(Tag::is_for_ingress)?;
        Some(Self::of(&tag))
    }

    /// Host and path combined; with `tls://` or `tcp://` for passthrough.
    pub fn name(&self) -> String {
        let scheme = match (self.is_passthrough, self.host.starts_with(':')) {
            (false, _) => "",
            (true, false) => "tls://",
            (true, true) => "tcp://",
        };
        format!("{scheme}{}{}", self.host, self.path)
    }

    fn of(tag: &Tag<'_>) -> Result<Self, TagProblem> {
        let is_passthrough = matches!(tag.proto(), Some("tcp" | "tcp+sni"));
        let (host, path) = match tag.target.strip_prefix(':').filter(|_| tag.proto() == Some("tcp")) {
            Some(port) => {
                let port: u16 = port.parse().map_err(|_| TagProblem::Port(Excerpt::of(tag.target)))?;
                (format!(":{port}"), "")
            }
            None => host_and_path(tag.target, is_passthrough)?,
        };
        let rules = Rules::of(&tag.options, &[&host, path].concat(), is_passthrough);
        // Requests' paths are decoded before they are compared, so an escape that stayed would match nothing.
        let path = decode_value(path).unwrap_or_else(|| path.to_owned());
        Ok(Self { host, path, is_passthrough, rules })
    }
}

/// As in fabio, a host without a path stands for all of its paths.
fn host_and_path(target: &str, is_passthrough: bool) -> Result<(String, &str), TagProblem> {
    let (host, path) = match target.find('/') {
        _ if target.len() > TARGET_BYTES_MAX => return Err(TagProblem::TooLong(Excerpt::of(target))),
        Some(slash) => target.split_at(slash),
        None if target.is_empty() || target.starts_with(':') => return Err(TagProblem::NoPath(Excerpt::of(target))),
        None => (target, "/"),
    };
    let host = host.to_lowercase();
    if is_passthrough && (host.is_empty() || host.contains(':') || path != "/") {
        return Err(TagProblem::PassthroughPath(Excerpt::of(target)));
    }
    if host.contains(|character: char| character.is_control() || matches!(character, '@' | '#' | '"')) {
        return Err(TagProblem::Host(Excerpt::of(&host)));
    }
    if !glob::is_valid(&host) {
        return Err(TagProblem::Pattern(Excerpt::of(&host)));
    }
    match split_port(&host) {
        (_, port) if !port.is_empty() && port.parse::<u16>().is_err() => Err(TagProblem::Port(Excerpt::of(&host))),
        _ => Ok((host, path)),
    }
}

impl Rules {
    pub(crate) fn is_sticky(&self) -> bool {
        self.filters.as_ref().is_some_and(|filters| filters.sticky.is_some())
    }

    /// `route` is the host and path.
    fn of(options: &[&str], route: &str, is_passthrough: bool) -> Result<Self, TagProblem> {
        let mut rules = Rules { options: options.join(" "), ..Rules::default() };
        let mut others = Vec::new();
        for option in options {
            if !rules.apply_option(option)? {
                others.push(*option);
            }
        }
        let for_instances = others.iter().find(|option| !matches!(key(option), "sts" | "set_response_header")).copied();
        rules.filters = FilterOptions(others).parse(route)?.map(Arc::new);
        let is_misplaced = |option: &&&str| match key(option) {
            "proto" | "weight" | "allow" | "deny" | "register" => false,
            "pxyproto" => rules.proxy_protocol && !is_passthrough,
            _ => is_passthrough,
        };
        match (options.iter().find(is_misplaced), for_instances) {
            (Some(option), _) if is_passthrough => Err(TagProblem::NotForPassthrough(Excerpt::of(option))),
            (Some(option), _) => Err(TagProblem::NotForHttp(Excerpt::of(option))),
            (None, Some(option)) if rules.redirect.is_some() => Err(TagProblem::NotForRedirect(Excerpt::of(option))),
            (None, _) => Ok(rules),
        }
    }

    /// Returns whether the option is one of those outside of [`Filters`].
    fn apply_option(&mut self, option: &str) -> Result<bool, TagProblem> {
        let quoted = || Excerpt::of(option);
        let (key, value) = option.split_once('=').ok_or_else(|| TagProblem::Unknown(quoted()))?;
        match key {
            "strip" | "host" if value.contains(char::is_control) => {
                return Err(TagProblem::option(option, "it is sent in a header; remove the control characters"));
            }
            "strip" => self.strip = value.to_owned(),
            "prepend" => self.prepend = escape(value).into_owned(),
            "proto" => self.upstream = Upstream::parse(value).ok_or_else(|| TagProblem::Unknown(quoted()))?,
            "host" => self.host = HostHeader::parse(value),
            "weight" => (self.weight, self.weight_pool) = weight(value).ok_or_else(|| TagProblem::Weight(quoted()))?,
            "redirect" => self.redirect = Some(Redirect::parse(value).ok_or_else(|| TagProblem::Redirect(quoted()))?),
            "tlsskipverify" => self.skip_verify = value.parse().map_err(|_| TagProblem::Flag(quoted()))?,
            "grpcservername" => self.server_name = Some(value.to_owned()).filter(|name| !name.is_empty()),
            "allow" | "deny" if self.access != Access::Any => return Err(TagProblem::AllowAndDeny),
            "allow" => self.access = Access::Allow(access(value)?),
            "deny" => self.access = Access::Deny(access(value)?),
            "pxyproto" => self.proxy_protocol = value.parse().map_err(|_| TagProblem::Flag(quoted()))?,
            "auth" => self.auth = Some(value.to_owned()),
            "register" => self.register = Some(value.to_owned()),
            "match_header" => self.add_condition(option, Condition::parse(Source::Header, value))?,
            "match_cookie" => self.add_condition(option, Condition::parse(Source::Cookie, value))?,
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn add_condition(&mut self, option: &str, condition: Option<Condition>) -> Result<(), TagProblem> {
        let expected = "write `name` or `name:value`, with `%20` for a space; the host goes before the path";
        let condition = condition.ok_or_else(|| TagProblem::option(option, expected))?;
        if self.conditions.len() == CONDITIONS_MAX {
            return Err(TagProblem::option(option, "a tag can have at most 8 conditions"));
        }
        if let Err(index) = self.conditions.binary_search(&condition) {
            self.conditions.insert(index, condition);
        }
        Ok(())
    }

    /// Whether both restrictions allow the addresses of all hops.
    pub fn allows(&self, peer: IpAddr, forwarded_for: impl Iterator<Item = IpAddr> + Clone) -> bool {
        self.access.allows(peer, forwarded_for.clone()) && self.service_access.allows(peer, forwarded_for)
    }

    /// The path to request from the instance.
    #[inline]
    pub fn path<'a>(&self, path: &'a str) -> std::borrow::Cow<'a, str> {
        rewritten(path, &self.strip, &self.prepend)
    }
}

impl Upstream {
    fn parse(text: &str) -> Option<Self> {
        match text {
            "http" => Some(Self::Http),
            "https" => Some(Self::Https),
            "grpc" => Some(Self::Grpc),
            "grpcs" => Some(Self::Grpcs),
            "tcp" | "tcp+sni" => Some(Self::Tcp),
            _ => None,
        }
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Https => "https",
            Self::Grpc => "grpc",
            Self::Grpcs => "grpcs",
            Self::Tcp => "tcp",
        }
    }

    pub fn has_tls(self) -> bool {
        matches!(self, Self::Https | Self::Grpcs)
    }

    pub fn is_http2(self) -> bool {
        matches!(self, Self::Grpc | Self::Grpcs)
    }
}

impl HostHeader {
    fn parse(value: &str) -> Self {
        match value {
            "" => Self::Original,
            "dst" => Self::Destination,
            name => Self::Named(name.to_owned()),
        }
    }
}

fn key(option: &str) -> &str {
    option.split('=').next().unwrap_or_default()
}

/// Parses `0.1`, or `0.1,pool:2` as overrides write it.
fn weight(text: &str) -> Option<(Option<f64>, Option<u32>)> {
    let (weight, pool) = match text.split_once(",pool:") {
        Some((weight, pool)) => (weight, Some(pool.parse().ok()?)),
        None => (text, None),
    };
    Some((Some(parse_weight(weight)?).filter(|weight| *weight > 0.0), pool))
}

/// As in fabio, an empty or negative weight is 0, which sets no fixed share, and those above 1 are scaled down later.
pub(crate) fn parse_weight(text: &str) -> Option<f64> {
    let weight: f64 = if text.is_empty() { 0.0 } else { text.parse().ok()? };
    (weight.abs() <= WEIGHT_MAX).then(|| weight.max(0.0))
}

fn access(text: &str) -> Result<Vec<ipnet::IpNet>, TagProblem> {
    ranges(text).map_err(|item| TagProblem::Range(Excerpt::of(item)))
}
