//! How servers treat other regions: `server { federation {} }`.

use document::Reader;
use document::Section;
use std::net::SocketAddr;

/// Stands for every linked region in a list of regions.
const ANY_REGION: &str = "*";
/// Other regions accept no more addresses.
const ADDRESSES_MAX: usize = 16;

/// Should be the same on all servers of a region.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Federation {
    /// Whether a linked region's introduction creates a link to another one that has this setting, too.
    pub transitive: bool,
    /// Where other regions reach the servers of this one. Empty: at their RPC addresses.
    pub advertise: Vec<SocketAddr>,
    /// The region from which this one copies ACLs and namespaces.
    pub authoritative_region: Option<String>,
    /// The regions that may copy them from this one, and to which requests carry global tokens.
    pub replicas: Vec<String>,
    /// The nodes that may be gateways, by name or id. `*` in a name matches any text.
    pub gateways: Vec<String>,
}

impl Federation {
    pub fn allows_replica(&self, region: &str) -> bool {
        self.replicas.iter().any(|name| name == region || name == ANY_REGION)
    }

    /// The regions that have rights because of their names.
    pub fn privileged_regions(&self) -> impl Iterator<Item = &String> {
        self.authoritative_region.iter().chain(&self.replicas).filter(|name| *name != ANY_REGION)
    }
}

pub(crate) fn federation(server: &mut Section, reader: &mut Reader<'_>) -> Federation {
    let Some(mut section) = reader.section(server, "federation") else { return Federation::default() };
    let federation = Federation {
        transitive: reader.flag(&mut section, "transitive").unwrap_or_default(),
        advertise: advertise(&mut section, reader),
        authoritative_region: reader.parsed(&mut section, "authoritative_region", "a region's name", None, |name| {
            is_region_name(name).then(|| name.to_owned())
        }),
        replicas: reader.parsed_list(&mut section, "replicas", replica).unwrap_or_default(),
        gateways: reader.parsed_list(&mut section, "gateways", gateway).unwrap_or_default(),
    };
    reader.finish(section, &[]);
    federation
}

fn replica(name: &str) -> Result<String, String> {
    if name != ANY_REGION && !is_region_name(name) {
        return Err(format!("invalid region `{name}`: expected a region's name or `*`"));
    }
    Ok(name.to_owned())
}

fn gateway(node: &str) -> Result<String, &'static str> {
    if node.is_empty() { Err("expected a node's name or id") } else { Ok(node.to_owned()) }
}

fn advertise(section: &mut Section, reader: &mut Reader<'_>) -> Vec<SocketAddr> {
    let at = section.position_of("advertise");
    let mut addresses = reader.parsed_list(section, "advertise", advertised_address).unwrap_or_default();
    // Servers that list them in another order must not look like a change to other regions.
    addresses.sort_unstable();
    addresses.dedup();
    if addresses.len() > ADDRESSES_MAX {
        reader.problem(at, format!("`advertise`: expected at most {ADDRESSES_MAX} addresses"), None);
    }
    addresses
}

fn advertised_address(text: &str) -> Result<SocketAddr, String> {
    match text.parse::<SocketAddr>() {
        Ok(address) if !address.ip().is_unspecified() && address.port() != 0 => Ok(address),
        _ => Err(format!("invalid address `{text}`: expected IP:PORT")),
    }
}

fn is_region_name(name: &str) -> bool {
    (1..=63).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}
