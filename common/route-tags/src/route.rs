//! Parses an HTTP `urlprefix-` tag with fabio's options: `urlprefix-<host>/<path> strip=/x proto=https …`, and those
//! for TLS passthrough by server name: `urlprefix-<host>/ proto=tcp`.
//!
//! Tags are untrusted input. fabio ignores unknown options, but here a misspelt `allow=` must not open
//! a route to everybody, nor may a less specific route answer instead. So a route with invalid options
//! still exists, but refuses all requests.

use crate::access::{Access, ranges};
use crate::glob;
use crate::path::rewritten;
use crate::tag::{Excerpt, Tag};
use std::net::IpAddr;
use thiserror::Error;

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
    /// Prefix to add to the path after that.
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
    /// Require basic authentication with this scheme of the node.
    pub auth: Option<String>,
    /// Send a PROXY protocol header with the client's address. Only for passthrough.
    pub proxy_protocol: bool,
    /// A name for the ingress, which DNS answers.
    pub register: Option<String>,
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

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Redirect {
    /// Status 301, 302, 303, 307 or 308.
    pub status: u16,
    /// Target URL, which may contain `$host` and `$path`.
    pub url: String,
}

/// Examples of all forms and options.
pub const FORMS: [&str; 17] = [
    "urlprefix-HOST/PATH allow=ip:10.0.0.0/8",
    "urlprefix-HOST/PATH auth=NAME",
    "urlprefix-HOST/PATH deny=ip:10.0.0.0/8",
    "urlprefix-HOST/PATH grpcservername=NAME",
    "urlprefix-HOST/PATH host=dst",
    "urlprefix-HOST/PATH prepend=/a",
    "urlprefix-HOST/PATH proto=grpc",
    "urlprefix-HOST/PATH proto=grpcs",
    "urlprefix-HOST/PATH proto=https",
    "urlprefix-HOST/PATH redirect=301,https://example.com$path",
    "urlprefix-HOST/PATH register=NAME",
    "urlprefix-HOST/PATH strip=/a",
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
    #[error("invalid weight `{0}`: expected a share of all requests from 0 to 1")]
    Weight(Excerpt),
    #[error("invalid redirect `{0}`: write `redirect=301,https://example.com$path`, with 301, 302, 303, 307 or 308")]
    Redirect(Excerpt),
    #[error("invalid address range `{0}`: write `allow=ip:10.0.0.0/8,ip:192.0.2.1`")]
    Range(Excerpt),
    #[error("`allow` and `deny` are mutually exclusive")]
    AllowAndDeny,
    #[error("`{0}` must be true or false")]
    Flag(Excerpt),
    #[error("this host belongs to namespace `{0}`; other namespaces cannot add routes to it")]
    HostOwned(Excerpt),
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

impl Route {
    /// Parses a tag. `None` if it is not an HTTP route; an error if it has no valid host and path.
    pub fn parse(text: &str) -> Option<Result<Self, TagProblem>> {
        let tag = Tag::parse(text).filter(Tag::is_for_ingress)?;
        Some(Self::of(&tag))
    }

    fn of(tag: &Tag<'_>) -> Result<Self, TagProblem> {
        let is_passthrough = matches!(tag.proto(), Some("tcp" | "tcp+sni"));
        let rules = Rules::of(&tag.options, is_passthrough);
        if let Some(port) = tag.target.strip_prefix(':').filter(|_| tag.proto() == Some("tcp")) {
            let port: u16 = port.parse().map_err(|_| TagProblem::Port(Excerpt::of(tag.target)))?;
            return Ok(Self { host: format!(":{port}"), path: String::new(), is_passthrough, rules });
        }
        let slash = tag.target.find('/').ok_or_else(|| TagProblem::NoPath(Excerpt::of(tag.target)))?;
        let (host, path) = tag.target.split_at(slash);
        let host = host.to_lowercase();
        if is_passthrough && (host.is_empty() || host.contains(':') || path != "/") {
            return Err(TagProblem::PassthroughPath(Excerpt::of(tag.target)));
        }
        let is_invalid = |character: char| character.is_control() || matches!(character, '@' | '#' | '"');
        if host.contains(is_invalid) {
            return Err(TagProblem::Host(Excerpt::of(&host)));
        }
        if glob::is_pattern(&host) && glob::compile(&host).is_none() {
            return Err(TagProblem::Pattern(Excerpt::of(&host)));
        }
        Ok(Self { host, path: path.to_owned(), is_passthrough, rules })
    }
}

impl Rules {
    fn of(options: &[&str], is_passthrough: bool) -> Result<Self, TagProblem> {
        let mut rules = Rules::default();
        options.iter().try_for_each(|option| rules.apply_option(option))?;
        let is_misplaced = |option: &&&str| match option.split('=').next().unwrap_or_default() {
            "proto" | "weight" | "allow" | "deny" | "register" => false,
            "pxyproto" => rules.proxy_protocol && !is_passthrough,
            _ => is_passthrough,
        };
        match options.iter().find(is_misplaced).map(|option| Excerpt::of(option)) {
            None => Ok(rules),
            Some(option) if is_passthrough => Err(TagProblem::NotForPassthrough(option)),
            Some(option) => Err(TagProblem::NotForHttp(option)),
        }
    }

    fn apply_option(&mut self, option: &str) -> Result<(), TagProblem> {
        let quoted = || Excerpt::of(option);
        let (key, value) = option.split_once('=').ok_or_else(|| TagProblem::Unknown(quoted()))?;
        match key {
            "strip" => self.strip = value.to_owned(),
            "prepend" => self.prepend = value.to_owned(),
            "proto" => self.upstream = Upstream::parse(value).ok_or_else(|| TagProblem::Unknown(quoted()))?,
            "host" if value == "dst" => self.host = HostHeader::Destination,
            "host" => self.host = HostHeader::Named(value.to_owned()),
            "weight" => self.weight = weight(value).ok_or_else(|| TagProblem::Weight(quoted()))?,
            "redirect" => self.redirect = Some(Redirect::parse(value).ok_or_else(|| TagProblem::Redirect(quoted()))?),
            "tlsskipverify" => self.skip_verify = value.parse().map_err(|_| TagProblem::Flag(quoted()))?,
            "grpcservername" => self.server_name = Some(value.to_owned()),
            "allow" | "deny" if self.access != Access::Any => return Err(TagProblem::AllowAndDeny),
            "allow" => self.access = Access::Allow(access(value)?),
            "deny" => self.access = Access::Deny(access(value)?),
            "pxyproto" => self.proxy_protocol = value.parse().map_err(|_| TagProblem::Flag(quoted()))?,
            "auth" => self.auth = Some(value.to_owned()),
            "register" => self.register = Some(value.to_owned()),
            _ => return Err(TagProblem::Unknown(quoted())),
        }
        Ok(())
    }

    /// Whether both restrictions allow the addresses of all hops.
    pub fn allows(&self, peer: IpAddr, forwarded_for: impl Iterator<Item = IpAddr> + Clone) -> bool {
        self.access.allows(peer, forwarded_for.clone()) && self.service_access.allows(peer, forwarded_for)
    }

    /// The path to request from the instance.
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

impl Redirect {
    fn parse(value: &str) -> Option<Self> {
        let (status, url) = value.split_once(',')?;
        let status = status.parse().ok().filter(|status| matches!(status, 301 | 302 | 303 | 307 | 308))?;
        let is_url = url.starts_with("http://") || url.starts_with("https://");
        (is_url && url.bytes().all(|byte| byte.is_ascii_graphic())).then(|| Self { status, url: url.to_owned() })
    }

    /// The redirect's location. `path` must already be stripped. The query is appended unless the URL has
    /// one.
    pub fn location(&self, host: &str, path: &str, query: Option<&str>) -> String {
        let url = self.url.replace("$host", host).replace("/$path", "$path").replace("$path", path);
        match query {
            Some(query) if !url.contains('?') => format!("{url}?{query}"),
            _ => url,
        }
    }
}

/// Parses a weight; 0 means none, as in fabio.
fn weight(text: &str) -> Option<Option<f64>> {
    let weight: f64 = text.parse().ok().filter(|weight| (0.0..=1.0).contains(weight))?;
    Some(Some(weight).filter(|weight| *weight > 0.0))
}

fn access(text: &str) -> Result<Vec<ipnet::IpNet>, TagProblem> {
    ranges(text).map_err(|item| TagProblem::Range(Excerpt::of(item)))
}
