//! `sockaddr "…"`: addresses of the node, chosen by a pipeline in go-sockaddr's language. The data source lists only
//! interfaces that are up.

use super::args::{string, text};
use super::{CallResult, Cost, MANY, Table};
use crate::data::{Content, Dependency, InterfaceAddress};
use crate::eval::context::{Context, EvalError};
use crate::eval::value::Value;
use crate::syntax::literal::unescape;
use ipnet::IpNet;
use ordered::SharedSort;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

pub const TABLES: &[Table] = &[(Cost::Query, &[("sockaddr", 1, MANY, sockaddr)])];

const DOCUMENTATION_NETWORKS: &str = "192.0.2.0/24 198.51.100.0/24 203.0.113.0/24 2001:db8::/32";

type Addresses = Vec<InterfaceAddress>;

fn sockaddr(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let words = args.iter().map(string).collect::<Result<Vec<_>, _>>()?;
    let mut found = match context.fetch(&Dependency::Addresses)? {
        Some(Content::Addresses(found)) => found,
        Some(_) => return Err(EvalError::unexpected_content()),
        None => Vec::new(),
    };
    let pipeline = words.join(" ");
    context.budget.step(pipeline.len() * (2 + found.len()))?;
    let commands = commands(&pipeline).ok_or_else(|| EvalError::new("invalid quoted string in the pipeline"))?;
    let mut commands: Vec<Vec<&str>> =
        commands.iter().map(|words| words.iter().map(String::as_str).collect()).collect();
    let last = commands.pop().unwrap_or_default();
    for command in commands {
        found = filtered(context, found, &command)?;
    }
    text(shown(context, found, &last)?)
}

/// The commands of a pipeline, each with its arguments.
fn commands(mut rest: &str) -> Option<Vec<Vec<String>>> {
    let mut commands = Vec::new();
    let mut command = Vec::new();
    loop {
        rest = rest.trim_start();
        let Some(first) = rest.chars().next() else { break };
        let (word, after) = match first {
            '|' => {
                commands.push(std::mem::take(&mut command));
                rest = &rest[1..];
                continue;
            }
            '"' | '`' => rest[1..].split_once(first)?,
            _ => rest.split_at(rest.find(|c: char| c.is_whitespace() || c == '|').unwrap_or(rest.len())),
        };
        // Go refuses an unknown escape such as `\d`, which can only be meant for a regular expression.
        let unescaped = if first == '"' { unescape(word, first) } else { None };
        command.push(unescaped.map_or(Some(word.to_owned()), |bytes| String::from_utf8(bytes).ok())?);
        rest = after;
    }
    commands.push(command);
    Some(commands)
}

fn filtered(context: &mut Context<'_>, mut found: Addresses, command: &[&str]) -> Result<Addresses, EvalError> {
    match command {
        ["GetAllInterfaces"] => {}
        ["GetDefaultInterfaces"] => found.retain(|one| one.is_default),
        ["GetPrivateInterfaces"] => {
            found = in_order(found);
            found.retain(|one| is_private(one.address.addr()));
        }
        ["GetPublicInterfaces"] => {
            found = in_order(found);
            found.retain(|one| !is_private(one.address.addr()));
        }
        [verb @ ("include" | "exclude"), property, value] => {
            let matches = matching(context, &found, &property.to_ascii_lowercase(), value)?;
            let keeps_matches = *verb == "include";
            for (one, is_match) in std::mem::take(&mut found).into_iter().zip(matches) {
                if is_match == keeps_matches {
                    found.push(one);
                }
            }
        }
        ["sort", keys] => {
            context.budget.step(keys.len() * found.len())?;
            // The sort is stable, so the first key decides if it is applied last.
            for key in keys.rsplit(',') {
                sort(&mut found, &key.trim().to_ascii_lowercase())?;
            }
        }
        ["unique", name] => {
            let mut seen = BTreeSet::new();
            for one in std::mem::take(&mut found) {
                if seen.insert(attribute(&one, name)?) {
                    found.push(one);
                }
            }
        }
        ["limit", count] => found.truncate(integer(count)?),
        ["offset", count] => {
            let count: isize = integer(count)?;
            let start = if count < 0 { found.len().saturating_add_signed(count) } else { count.unsigned_abs() };
            found.drain(..start.min(found.len()));
        }
        ["math", base, offset] => {
            for one in &mut found {
                one.address = moved(one.address, base, integer(offset)?)?;
            }
        }
        _ => return Err(unsupported_command(command)),
    }
    Ok(found)
}

fn integer<T: std::str::FromStr>(text: &str) -> Result<T, EvalError> {
    text.parse().map_err(|_| EvalError::new(format!("invalid number {text:?}")))
}

/// Sorts by one key, which a `-` before it reverses.
fn sort(found: &mut Addresses, key: &str) -> Result<(), EvalError> {
    type Compare = fn(&InterfaceAddress, &InterfaceAddress) -> std::cmp::Ordering;
    let compare: Compare = match key.trim_start_matches(['+', '-']) {
        "address" => |a, b| a.address.addr().cmp(&b.address.addr()),
        "default" => |a, b| b.is_default.cmp(&a.is_default),
        "name" => |a, b| a.interface.cmp(&b.interface),
        "private" => |a, b| is_private(b.address.addr()).cmp(&is_private(a.address.addr())),
        "size" => |a, b| a.address.prefix_len().cmp(&b.address.prefix_len()),
        "type" => |a, b| a.address.addr().is_ipv6().cmp(&b.address.addr().is_ipv6()),
        _ => {
            let expected = "address, default, name, private, size or type";
            return Err(EvalError::new(format!("unsupported sort key {key:?}: expected {expected}")));
        }
    };
    found.shared_sort_by(|a, b| if key.starts_with('-') { compare(b, a) } else { compare(a, b) });
    Ok(())
}

/// The address at an offset from `address` itself or from its network, where -1 is the last one.
fn moved(address: IpNet, base: &str, offset: i32) -> Result<IpNet, EvalError> {
    let (start, offset) = match base {
        "address" => (address.addr(), offset),
        "network" if offset < 0 => (address.broadcast(), offset + 1),
        "network" => (address.network(), offset),
        _ => return Err(EvalError::new(format!("unsupported operand {base:?}: expected address or network"))),
    };
    let moved = match start {
        IpAddr::V4(start) => IpAddr::V4(Ipv4Addr::from_bits(start.to_bits().wrapping_add_signed(offset))),
        IpAddr::V6(start) => IpAddr::V6(Ipv6Addr::from_bits(start.to_bits().wrapping_add_signed(offset.into()))),
    };
    Ok(IpNet::new(moved, address.prefix_len()).unwrap_or(address))
}

/// The output of a pipeline's last command.
fn shown(context: &mut Context<'_>, found: Addresses, command: &[&str]) -> Result<String, EvalError> {
    match command {
        ["GetPrivateIP"] => attribute_of_first(&filtered(context, found, &["GetPrivateInterfaces"])?, "address"),
        ["GetPublicIP"] => attribute_of_first(&filtered(context, found, &["GetPublicInterfaces"])?, "address"),
        ["GetInterfaceIP", name] => {
            let named = filtered(context, found, &["include", "name", name])?;
            attribute_of_first(&in_order(named), "address")
        }
        ["GetPrivateIPs"] => join_attribute(&filtered(context, found, &["GetPrivateInterfaces"])?, "address", " "),
        ["GetPublicIPs"] => join_attribute(&filtered(context, found, &["GetPublicInterfaces"])?, "address", " "),
        ["GetInterfaceIPs", name] => {
            let named = filtered(context, found, &["include", "name", name])?;
            join_attribute(&filtered(context, named, &["sort", "type,size"])?, "address", " ")
        }
        ["attr", name] => attribute_of_first(&found, name),
        ["join", name, between] => join_attribute(&found, name, between),
        _ => Err(unsupported_command(command)),
    }
}

fn attribute_of_first(found: &[InterfaceAddress], name: &str) -> Result<String, EvalError> {
    match found.first() {
        Some(first) => attribute(first, name),
        None => Ok(String::new()),
    }
}

fn join_attribute(found: &[InterfaceAddress], name: &str, between: &str) -> Result<String, EvalError> {
    let values = found.iter().map(|one| attribute(one, name)).collect::<Result<Vec<_>, _>>()?;
    Ok(values.join(between))
}

fn unsupported_command(command: &[&str]) -> EvalError {
    EvalError::new(format!(
        "{:?} is not supported; write GetPrivateIP, GetPublicIP, GetInterfaceIP \"eth0\", or a list such as \
         GetPrivateInterfaces, then include, exclude or sort, and at the end attr or join",
        command.join(" ")
    ))
}

/// Leaves out loopback and link-local addresses. Those of the default route come first, then IPv4, then large networks.
fn in_order(mut found: Vec<InterfaceAddress>) -> Vec<InterfaceAddress> {
    found.retain(|one| is_forwardable(one.address.addr()));
    found.shared_sort_by_key(|one| (!one.is_default, one.address.addr().is_ipv6(), one.address.prefix_len()));
    found
}

fn is_forwardable(address: IpAddr) -> bool {
    !address.is_loopback() && !is_link_local(address)
}

fn is_link_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    }
}

fn is_private(address: IpAddr) -> bool {
    match address {
        // Beside those of RFC 1918, the ranges of carriers and of benchmarks.
        IpAddr::V4(address) => {
            address.is_private() || matches!(address.octets(), [100, 64..=127, ..] | [198, 18..=19, ..])
        }
        IpAddr::V6(address) => address.is_unique_local(),
    }
}

/// For each address, whether the selector of `include` or `exclude` matches it. Names and addresses are regular
/// expressions.
fn matching(context: &mut Context<'_>, found: &Addresses, property: &str, value: &str) -> Result<Vec<bool>, EvalError> {
    let mut matches = Vec::new();
    if matches!(property, "name" | "address") {
        let pattern = context.pattern(value)?;
        for one in found {
            let subject = if property == "name" { one.interface.clone() } else { one.address.to_string() };
            matches.push(pattern.is_match(&subject, &mut context.budget)?);
        }
    } else {
        for one in found {
            // An invalid word is an error even after one that matches.
            let mut is_match = false;
            for word in value.split('|') {
                is_match |= has_property(one.address, property, word)?;
            }
            matches.push(is_match);
        }
    }
    Ok(matches)
}

fn has_property(address: IpNet, property: &str, word: &str) -> Result<bool, EvalError> {
    let ip = address.addr();
    match (property, word.to_ascii_lowercase().as_str()) {
        ("network", _) => is_in(ip, word),
        ("size", _) => Ok(address.prefix_len() == integer::<u8>(word)?),
        ("type", "ip") | ("flag" | "flags", "up") => Ok(true),
        ("type", "unix") | ("flag" | "flags", "down") => Ok(false),
        ("type", "ipv4") => Ok(ip.is_ipv4()),
        ("type", "ipv6") => Ok(ip.is_ipv6()),
        ("flag" | "flags", "loopback") => Ok(ip.is_loopback()),
        ("flag" | "flags", "forwardable" | "global unicast") => Ok(is_forwardable(ip)),
        ("flag" | "flags", "link-local unicast") => Ok(is_link_local(ip)),
        ("rfc", "1918") => is_in(ip, "10.0.0.0/8 172.16.0.0/12 192.168.0.0/16"),
        ("rfc", "3927") => is_in(ip, "169.254.0.0/16"),
        ("rfc", "4193") => is_in(ip, "fc00::/7"),
        ("rfc", "6598") => is_in(ip, "100.64.0.0/10"),
        ("rfc", "6890") => Ok(is_private(ip) || !is_forwardable(ip) || is_in(ip, DOCUMENTATION_NETWORKS)?),
        ("type" | "flag" | "flags" | "rfc", _) => Err(EvalError::new(format!("unsupported {property} {word:?}"))),
        _ => {
            let expected = "name, address, network, size, type, flags or rfc";
            Err(EvalError::new(format!("unsupported selector {property:?}: expected {expected}")))
        }
    }
}

/// Whether one of the networks, which are separated by spaces, contains `ip`. All of them must be valid.
fn is_in(ip: IpAddr, networks: &str) -> Result<bool, EvalError> {
    let mut is_contained = false;
    for text in networks.split(' ') {
        is_contained |= network(text)?.contains(&ip);
    }
    Ok(is_contained)
}

fn network(text: &str) -> Result<IpNet, EvalError> {
    let network = text.parse::<IpNet>().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    network.map_err(|_| EvalError::new(format!("invalid network {text:?}: expected one such as \"10.0.0.0/8\"")))
}

fn attribute(one: &InterfaceAddress, name: &str) -> Result<String, EvalError> {
    match name {
        "name" => Ok(one.interface.clone()),
        "address" => Ok(one.address.addr().to_string()),
        "network" => Ok(one.address.network().to_string()),
        "netmask" => Ok(one.address.netmask().to_string()),
        "broadcast" => Ok(one.address.broadcast().to_string()),
        "string" => Ok(one.address.to_string()),
        "type" => Ok(if one.address.addr().is_ipv4() { "IPv4" } else { "IPv6" }.to_owned()),
        "mask_bits" => Ok(one.address.prefix_len().to_string()),
        other => Err(EvalError::new(format!(
            "unsupported attribute {other:?}: expected name, address, network, netmask, mask_bits, broadcast, \
             string or type"
        ))),
    }
}
