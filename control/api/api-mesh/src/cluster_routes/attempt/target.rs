//! What the user wants to call: a URL, or a name with or without a port.

use nomad_api::routes::attempt::Call;
use route_tags::UrlRequest;
use std::net::{IpAddr, SocketAddr};

const BYTES_MAX: usize = 8 << 10;
/// These would change where the request goes, or where it ends.
const OWN_HEADERS: [&str; 5] = ["host", "connection", "content-length", "transfer-encoding", "dsthost"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheme {
    Tcp,
    Http,
    Https,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    pub scheme: Scheme,
    /// Then the scheme is that for a name with a port.
    pub is_udp: bool,
    /// The host and port as they were written.
    pub authority: String,
    /// In lower case, and without brackets.
    pub host: String,
    pub port: Option<u16>,
    /// With the query.
    pub path: String,
    headers: String,
}

impl Target {
    pub fn parse(text: &str, headers: &[String]) -> Result<Self, String> {
        let invalid = || "invalid target: expected a URL such as http://shop.test/, or NAME:PORT".to_owned();
        if text.is_empty() || text.len() > BYTES_MAX || !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(invalid());
        }
        let text = text.split('#').next().unwrap_or(text);
        let (scheme, rest) = match text.split_once("://").map(|(scheme, rest)| (scheme.to_ascii_lowercase(), rest)) {
            Some((scheme, rest)) if scheme == "http" => (Scheme::Http, rest),
            Some((scheme, rest)) if scheme == "https" => (Scheme::Https, rest),
            Some((scheme, rest)) if scheme == "tcp" || scheme == "udp" => (Scheme::Tcp, rest),
            Some(_) => return Err(invalid()),
            None if text.contains('/') => (Scheme::Http, text),
            None => (Scheme::Tcp, text),
        };
        let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let (host, port) = match authority.rsplit_once(':').filter(|_| !authority.ends_with(']')) {
            Some((host, port)) => (host, Some(port.parse().ok().filter(|port| *port != 0).ok_or_else(invalid)?)),
            None => (authority, None),
        };
        if (host.is_empty() && port.is_none()) || (host.contains('@') && scheme != Scheme::Tcp) {
            return Err(invalid());
        }

        let mut checked = UrlRequest::parse("http://host/").map_err(|error| error.to_string())?;
        for line in headers {
            checked.add_header(line).map_err(|error| error.to_string())?;
            let name = line.split(':').next().unwrap_or_default().trim().to_ascii_lowercase();
            if OWN_HEADERS.contains(&name.as_str()) || line.contains(['\r', '\n']) {
                return Err(format!(
                    "the header `{name}` cannot be set; put the host into the URL, and choose a node with -node"
                ));
            }
            if scheme == Scheme::Tcp {
                return Err("a header needs a URL, such as http://web.cluster:8080/".to_owned());
            }
        }
        Ok(Self {
            scheme,
            is_udp: text.to_ascii_lowercase().starts_with("udp://"),
            authority: authority.to_owned(),
            host: host.trim_matches(['[', ']']).trim_end_matches('.').to_ascii_lowercase(),
            port,
            path: format!("/{}", path.strip_prefix('/').unwrap_or(path)),
            headers: headers.iter().map(|line| format!("{}\r\n", line.trim())).collect(),
        })
    }

    pub fn address(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }

    pub fn port_or_default(&self) -> Option<u16> {
        self.port.or(match self.scheme {
            Scheme::Tcp => None,
            Scheme::Http => Some(80),
            Scheme::Https => Some(443),
        })
    }

    pub fn url(&self) -> String {
        format!("{}://{}{}", if self.scheme == Scheme::Https { "https" } else { "http" }, self.authority, self.path)
    }

    /// The call as a client makes it.
    pub fn call(&self, address: SocketAddr) -> Call {
        Call {
            address,
            tls_name: (self.scheme == Scheme::Https).then(|| self.host.clone()),
            checks_name: true,
            request: (self.scheme != Scheme::Tcp).then(|| self.request(&self.authority, &self.path)),
        }
    }

    pub fn request(&self, host: &str, path: &str) -> String {
        format!(
            "GET {path} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: meshctl-trace\r\nConnection: close\r\n{}\r\n",
            self.headers
        )
    }
}

/// A connection on which nothing is sent.
pub fn bare_call(address: SocketAddr) -> Call {
    Call { address, tls_name: None, checks_name: false, request: None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_and_names_are_read() {
        for (text, scheme, host, port, path) in [
            ("HTTPS://Shop.test.?a#b", Scheme::Https, "shop.test", Some(443), "/?a"),
            ("shop.test/cart", Scheme::Http, "shop.test", Some(80), "/cart"),
            ("http://[fd00::1]:81/", Scheme::Http, "fd00::1", Some(81), "/"),
            ("db@shop", Scheme::Tcp, "db@shop", None, "/"),
            (":5432", Scheme::Tcp, "", Some(5432), "/"),
        ] {
            let target = Target::parse(text, &[]).unwrap();
            assert_eq!(
                (target.scheme, &*target.host, target.port_or_default(), &*target.path),
                (scheme, host, port, path)
            );
        }
    }

    #[test]
    fn nothing_can_add_a_second_request_or_change_the_host() {
        for text in ["", "ftp://a:1", "a:0", "a:x", "http://a/ HTTP/1.1\r\n\r\nPUT /", "http://a@b/", "http:///"] {
            assert!(Target::parse(text, &[]).is_err(), "{text}");
        }
        for header in ["HOST: b", "A: 1\r\n\r\nPUT /", "Content-Length: 5", "no colon"] {
            assert!(Target::parse("http://a/", &[header.to_owned()]).is_err(), "{header}");
        }
    }
}
