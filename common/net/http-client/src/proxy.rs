//! HTTP proxies from `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`, chosen by the rules of Go's standard library.

use crate::Error;
use crate::url::host_and_port;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::Uri;
use ipnet::IpNet;
use percent_encoding::percent_decode_str;
use std::fmt;
use std::net::IpAddr;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const RESPONSE_HEAD_BYTES_MAX: usize = 16 << 10;

/// The proxy settings. The default is to connect directly.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Proxies {
    /// URL of the proxy for `http://` targets; empty for none.
    pub http: String,
    /// URL of the proxy for `https://` targets; empty for none.
    pub https: String,
    /// Comma-separated domains, addresses and networks that are reached directly.
    pub no_proxy: String,
}

/// Proxy URLs may contain passwords.
impl fmt::Debug for Proxies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Proxies").field("no_proxy", &self.no_proxy).finish_non_exhaustive()
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Proxy {
    pub host: String,
    pub port: u16,
    /// The value of `Proxy-Authorization`.
    pub authorization: Option<String>,
}

impl Proxies {
    pub fn from_env() -> Self {
        Self::from_variables(|name| std::env::var(name).ok())
    }

    /// One proxy for all targets: the first HTTP proxy among `ALL_PROXY`, `HTTPS_PROXY` and `HTTP_PROXY`.
    pub fn from_env_for_any_scheme() -> Self {
        let Self { http, https, no_proxy } = Self::from_env();
        let all = variable(|name| std::env::var(name).ok(), "ALL_PROXY");
        let url = [all, https, http].into_iter().find(|url| Proxy::parse(url).is_some()).unwrap_or_default();
        Self { http: url.clone(), https: url, no_proxy }
    }

    fn from_variables(lookup: impl Fn(&str) -> Option<String>) -> Self {
        let [http, https, no_proxy] = ["HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"].map(|name| variable(&lookup, name));
        Self { http, https, no_proxy }
    }

    /// The proxy for a target; `None` to connect directly. An IPv6 `host` has no brackets.
    pub(crate) fn select(&self, is_tls: bool, host: &str, port: u16) -> Result<Option<Proxy>, Error> {
        let (name, url) = if is_tls { ("HTTPS_PROXY", &self.https) } else { ("HTTP_PROXY", &self.http) };
        if url.is_empty() || self.bypasses(&host.to_ascii_lowercase(), port) {
            return Ok(None);
        }
        Proxy::parse(url).map(Some).ok_or(Error::InvalidProxy(name))
    }

    fn bypasses(&self, host: &str, port: u16) -> bool {
        let is_loopback = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
        is_loopback || self.no_proxy.to_ascii_lowercase().split(',').any(|rule| matches(rule.trim(), host, port))
    }
}

impl Proxy {
    fn parse(url: &str) -> Option<Self> {
        let uri: Uri = if url.contains("://") { url.parse() } else { format!("http://{url}").parse() }.ok()?;
        let authority = uri.authority().filter(|_| uri.scheme_str() == Some("http"))?;
        let authorization = authority.as_str().rsplit_once('@').map(|(user, _)| basic_authorization(user));
        let (host, port) = host_and_port(&uri).ok()?;
        Some(Self { host, port, authorization })
    }

    pub fn error(&self, cause: Error) -> Error {
        Error::Proxy { proxy: format!("{}:{}", self.host, self.port), cause: Box::new(cause) }
    }

    /// Turns a connection to the proxy into one to the target (RFC 9110, section 9.3.6).
    pub async fn tunnel(&self, stream: &mut TcpStream, host: &str, port: u16) -> Result<(), Error> {
        let target = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        let login = self.authorization.as_ref().map(|value| format!("Proxy-Authorization: {value}\r\n"));
        let request = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{}\r\n", login.unwrap_or_default());
        stream.write_all(request.as_bytes()).await.map_err(Error::Connect)?;
        // Byte by byte, because what follows the head belongs to the target.
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            if head.len() >= RESPONSE_HEAD_BYTES_MAX {
                return Err(Error::TunnelResponse("its head is too long"));
            }
            head.push(stream.read_u8().await.map_err(Error::Connect)?);
        }
        match String::from_utf8_lossy(&head).split_whitespace().nth(1).and_then(|status| status.parse::<u16>().ok()) {
            Some(200..300) => Ok(()),
            Some(status) => Err(Error::TunnelRefused { status, host: host.to_owned() }),
            None => Err(Error::TunnelResponse("it is not HTTP")),
        }
    }
}

/// The header value for the `user[:password]` part of a URL (RFC 7617).
pub fn basic_authorization(userinfo: &str) -> String {
    let mut plain: Vec<u8> = percent_decode_str(userinfo).collect();
    if !plain.contains(&b':') {
        plain.push(b':');
    }
    format!("Basic {}", STANDARD.encode(plain))
}

/// The value of a variable whose name is in upper or lower case; empty if it is not set.
fn variable(lookup: impl Fn(&str) -> Option<String>, name: &str) -> String {
    let values = [lookup(name), lookup(&name.to_ascii_lowercase())];
    values.into_iter().flatten().find(|value| !value.is_empty()).unwrap_or_default()
}

/// Whether an entry of `NO_PROXY` covers a target. `a.example` includes its subdomains; `.a.example` is only those.
fn matches(rule: &str, host: &str, port: u16) -> bool {
    let address = host.parse::<IpAddr>().ok();
    if let Ok(network) = rule.parse::<IpNet>() {
        return address.is_some_and(|address| network.contains(&address));
    }
    let name = match rule.rsplit_once(':').filter(|_| rule.parse::<IpAddr>().is_err() && !rule.ends_with(']')) {
        Some((name, only)) if only.parse() == Ok(port) => name,
        Some(_) => return false,
        None => rule,
    };
    if let Ok(named) = name.trim_matches(['[', ']']).parse::<IpAddr>() {
        return address == Some(named);
    }
    match name.strip_prefix('*').unwrap_or(name) {
        "" => name == "*",
        suffix if suffix.starts_with('.') => host.ends_with(suffix),
        domain => host.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.')),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_proxy_and_loopback_are_reached_directly() {
        let no_proxy = "A.example, .b.example,*.c.example,d.example:8443,10.0.0.0/8,192.0.2.1,fd00::1,[fd00::2]:443,";
        let proxies = Proxies { https: "proxy:3128".into(), no_proxy: no_proxy.into(), ..Proxies::default() };
        let is_direct = |host: &str, port| proxies.select(true, host, port).unwrap().is_none();
        for host in ["a.example", "x.A.example", "x.b.example", "x.c.example", "10.1.2.3", "192.0.2.1", "fd00::1"] {
            assert!(is_direct(host, 443), "{host}");
        }
        for host in ["fd00::2", "localhost", "127.0.0.2", "::1"] {
            assert!(is_direct(host, 443), "{host}");
        }
        for host in ["xa.example", "b.example", "d.example", "11.0.0.1", "fd00::3", "other"] {
            assert!(!is_direct(host, 443), "{host}");
        }
        assert!(is_direct("d.example", 8443));
        assert_eq!(proxies.select(false, "other", 80).unwrap(), None);
        assert_eq!(Proxies { no_proxy: "*".into(), ..proxies }.select(true, "other", 443).unwrap(), None);
    }

    #[test]
    fn proxy_urls_are_parsed_or_refused_without_their_password() {
        let select = |url: &str| {
            let lookup = |name: &str| Some(if name == "http_proxy" { url.to_owned() } else { String::new() });
            Proxies::from_variables(lookup).select(false, "target", 80).map_err(|error| error.to_string())
        };
        let authorization = Some("Basic bWU6cEBzcw==".to_owned());
        assert_eq!(select("http://me:p%40ss@p:3128/"), Ok(Some(Proxy { host: "p".into(), port: 3128, authorization })));
        for url in ["socks5://me:s3cret@p", "https://p", "http://p:99999", "http://"] {
            assert_eq!(select(url).unwrap_err(), "invalid HTTP_PROXY: expected http://[user:password@]host[:port]");
        }
    }
}
