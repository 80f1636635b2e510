//! Splits a `urlprefix-` tag into words. All kinds of routes share the form
//! `urlprefix-<target> <option> <option> …`.

use std::fmt;

const PREFIX: &str = "urlprefix-";
const EXCERPT_CHARS_MAX: usize = 60;

/// A tag's parts, as they were written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tag<'a> {
    /// `host/path` or `:port`; may be empty.
    pub target: &'a str,
    pub options: Vec<&'a str>,
}

impl<'a> Tag<'a> {
    /// Parses a tag; `None` if it is not about a route.
    pub fn parse(text: &'a str) -> Option<Self> {
        let mut words = text.trim().strip_prefix(PREFIX)?.split_whitespace();
        Some(Self { target: words.next().unwrap_or_default(), options: words.collect() })
    }

    /// Value of the last `proto=` option.
    pub fn proto(&self) -> Option<&'a str> {
        self.options.iter().rev().find_map(|option| option.strip_prefix("proto="))
    }

    /// Whether this is a route for the ingress: for HTTP, for TLS connections to a host, or for a port whose instances
    /// expect a PROXY protocol header. All others are layer 4 routes, which the kernel serves.
    pub fn is_for_ingress(&self) -> bool {
        match self.proto() {
            None | Some("http" | "https" | "grpc" | "grpcs" | "tcp+sni") => true,
            // A port has no slash. With an unknown protocol, the route exists and answers 503.
            _ if self.target.contains('/') => true,
            Some("tcp") => self.is_bare_name() || self.options.contains(&"pxyproto=true"),
            Some(_) => false,
        }
    }

    /// Which requests or connections the tag asks for, as a text that is the same for tags which differ only in how they
    /// treat them.
    pub fn match_key(&self) -> String {
        let (host, path) = self.target.split_once('/').unwrap_or((self.target, ""));
        let mut conditions: Vec<&str> = self.options.iter().copied().filter(|one| one.starts_with("match_")).collect();
        conditions.sort_unstable();
        let port_protocol = if self.is_for_ingress() { "" } else { self.proto().unwrap_or_default() };
        format!("{}/{path} {port_protocol} {}", host.to_lowercase(), conditions.join(" "))
    }

    /// Whether the target is a host name without a path, and neither a port nor an address.
    fn is_bare_name(&self) -> bool {
        !self.target.contains(':') && self.target.contains(|character: char| character.is_ascii_alphabetic())
    }
}

/// The beginning of an untrusted text, safe to print.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Excerpt(String);

impl Excerpt {
    pub fn of(text: &str) -> Self {
        let printable = |c: char| if c.is_control() || c == '`' { '?' } else { c };
        let mut excerpt: String = text.chars().take(EXCERPT_CHARS_MAX).map(printable).collect();
        if text.chars().nth(EXCERPT_CHARS_MAX).is_some() {
            excerpt.push('…');
        }
        Self(excerpt)
    }
}

impl fmt::Display for Excerpt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
