//! Where servers and agents listen: `addresses {}`, `ports {}` and `unix_sockets {}`.

use document::Reader;
use document::Section;
use route_tags::header::is_token;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

/// The first address of each listener.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Addresses {
    pub http: Option<IpAddr>,
    pub rpc: Option<IpAddr>,
    pub dns: Option<IpAddr>,
    pub consul: Option<IpAddr>,
    pub consul_https: Option<IpAddr>,
    pub ingress: Option<IpAddr>,
    pub ingress_tls: Option<IpAddr>,
    pub ingress_admin: Option<IpAddr>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ports {
    pub http: Option<u16>,
    pub rpc: Option<u16>,
    pub dns: Option<u16>,
    pub consul: Option<u16>,
    /// `None`: not opened.
    pub consul_https: Option<u16>,
    pub ingress: Option<u16>,
    pub ingress_tls: Option<u16>,
    pub ingress_admin: Option<u16>,
}

/// The options of listeners beyond one address and port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listeners {
    pub http: Listener,
    pub consul: Listener,
    pub consul_https: Listener,
    pub dns: Listener,
    pub unix_sockets: UnixSockets,
    /// Whether other machines may use Nomad's API without TLS, or without authentication.
    pub allow_insecure_http: bool,
    /// Added to the responses of Nomad's API.
    pub response_headers: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listener {
    /// Whether its port is -1, or it has only Unix sockets.
    pub is_disabled: bool,
    /// The addresses after the first, with the same port.
    pub more_addresses: Vec<IpAddr>,
    pub unix_sockets: Vec<PathBuf>,
}

impl Listener {
    pub fn has_tcp(&self) -> bool {
        !self.is_disabled
    }
}

/// The permissions of Unix sockets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnixSockets {
    pub mode: Option<u32>,
    /// A name or a number.
    pub user: Option<String>,
    pub group: Option<String>,
}

/// The two blocks that describe each listener.
struct Sections {
    addresses: Option<Section>,
    ports: Option<Section>,
}

pub(crate) fn listeners(top: &mut Section, reader: &mut Reader<'_>) -> (Addresses, Ports, Listeners) {
    let mut sections = Sections { addresses: reader.section(top, "addresses"), ports: reader.section(top, "ports") };
    let mut addresses = Addresses::default();
    let mut ports = Ports::default();
    let mut listeners = Listeners::default();
    (addresses.http, ports.http, listeners.http) = sections.optional(reader, "http");
    (addresses.dns, ports.dns, listeners.dns) = sections.optional(reader, "dns");
    (addresses.consul, ports.consul, listeners.consul) = sections.optional(reader, "consul");
    (addresses.consul_https, ports.consul_https, listeners.consul_https) = sections.optional(reader, "consul_https");
    (addresses.rpc, ports.rpc) = sections.single(reader, "rpc");
    (addresses.ingress, ports.ingress) = sections.single(reader, "ingress");
    (addresses.ingress_tls, ports.ingress_tls) = sections.single(reader, "ingress_tls");
    (addresses.ingress_admin, ports.ingress_admin) = sections.single(reader, "ingress_admin");
    for section in [sections.addresses, sections.ports].into_iter().flatten() {
        reader.finish(section, &[]);
    }
    listeners.unix_sockets = unix_sockets(top, reader);
    listeners.allow_insecure_http = reader.flag(top, "allow_insecure_http").unwrap_or_default();
    listeners.response_headers = response_headers(top, reader, "http_api_response_headers");
    (addresses, ports, listeners)
}

impl Sections {
    fn single(&mut self, reader: &mut Reader<'_>, key: &'static str) -> (Option<IpAddr>, Option<u16>) {
        let address = self.addresses.as_mut().and_then(|section| reader.address(section, key));
        (address, self.ports.as_mut().and_then(|section| reader.number(section, key, 1, u16::MAX)))
    }

    /// A listener that can be disabled, and can have several addresses.
    fn optional(&mut self, reader: &mut Reader<'_>, key: &'static str) -> (Option<IpAddr>, Option<u16>, Listener) {
        let addresses = match &mut self.addresses {
            Some(section) if key == "consul" => {
                reader.parsed(section, key, "IP addresses or unix:// paths", None, address_list)
            }
            Some(section) => reader.parsed(section, key, "IP addresses", None, |text| {
                address_list(text).filter(|(_, sockets)| sockets.is_empty())
            }),
            None => None,
        };
        let (mut ips, mut unix_sockets) = addresses.unwrap_or_default();
        let port = match &mut self.ports {
            Some(section) => reader.number(section, key, -1, i32::from(u16::MAX)),
            None => None,
        };
        let is_disabled = port == Some(-1) || (ips.is_empty() && !unix_sockets.is_empty());
        if port == Some(-1) {
            ips.clear();
            unix_sockets.clear();
        }
        let port = port.and_then(|port| u16::try_from(port).ok());
        let mut ips = ips.into_iter();
        let first = ips.next();
        (first, port, Listener { is_disabled, more_addresses: ips.collect(), unix_sockets })
    }
}

/// Parses addresses that are separated by spaces.
fn address_list(text: &str) -> Option<(Vec<IpAddr>, Vec<PathBuf>)> {
    let mut ips = Vec::new();
    let mut sockets = Vec::new();
    for word in text.split_whitespace() {
        match word.strip_prefix("unix://") {
            Some(path) => sockets.push(path.starts_with('/').then(|| PathBuf::from(path))?),
            None => ips.push(word.parse().ok()?),
        }
    }
    (!ips.is_empty() || !sockets.is_empty()).then_some((ips, sockets))
}

fn unix_sockets(top: &mut Section, reader: &mut Reader<'_>) -> UnixSockets {
    let Some(mut section) = reader.section(top, "unix_sockets") else { return UnixSockets::default() };
    let mode = |text: &str| u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o777);
    let sockets = UnixSockets {
        mode: reader.parsed(&mut section, "mode", "octal permissions such as \"0660\"", None, mode),
        user: reader.text(&mut section, "user"),
        group: reader.text(&mut section, "group"),
    };
    reader.finish(section, &[]);
    sockets
}

pub(crate) fn response_headers(
    parent: &mut Section,
    reader: &mut Reader<'_>,
    key: &'static str,
) -> BTreeMap<String, String> {
    let at = parent.position_of(key);
    let headers = reader.text_map(parent, key);
    for (name, _) in headers.iter().filter(|(name, value)| !is_token(name) || value.contains(char::is_control)) {
        reader.problem(at, format!("invalid header `{name}` in `{key}`"), None);
    }
    headers
}
