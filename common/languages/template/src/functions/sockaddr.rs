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
            let mut matches = matching(context, &found, &property.to_ascii_lowercase(), value)?.into_iter();
            found.retain(|_| matches.next() == Some(*verb == "include"));
        }
        ["sort", keys] => {
            context.budget.step(keys.len() * found.len())?;
            // The sort is stable, so the first key decides if it is applied last.
            keys.rsplit(',').try_for_each(|key| sort(&mut found, &key.trim().to_ascii_lowercase()))?;
        }
        ["unique", name] => {
            let mut values = found.iter().map(|one| attribute(one, name)).collect::<Result<Vec<_>, _>>()?.into_iter();
            let mut seen = BTreeSet::new();
            found.retain(|_| seen.insert(values.next()));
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
    let first = |found: Addresses, name| found.first().map_or(Ok(String::new()), |one| attribute(one, name));
    let all = |found: Addresses, name, between: &str| {
        found.iter().map(|one| attribute(one, name)).collect::<Result<Vec<_>, _>>().map(|all| all.join(between))
    };
    match command {
        ["GetPrivateIP"] => first(filtered(context, found, &["GetPrivateInterfaces"])?, "address"),
        ["GetPublicIP"] => first(filtered(context, found, &["GetPublicInterfaces"])?, "address"),
        ["GetInterfaceIP", name] => first(in_order(filtered(context, found, &["include", "name", name])?), "address"),
        ["GetPrivateIPs"] => all(filtered(context, found, &["GetPrivateInterfaces"])?, "address", " "),
        ["GetPublicIPs"] => all(filtered(context, found, &["GetPublicInterfaces"])?, "address", " "),
        ["GetInterfaceIPs", name] => {
            let named = filtered(context, found, &["include", "name", name])?;
            all(filtered(context, named, &["sort", "type,size"])?, "address", " ")
        }
        ["attr", name] => first(found, name),
        ["join", name, between] => all(found, name, between),
        _ => Err(unsupported_command(command)),
    }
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
    match property {
        "name" | "address" => {
            let pattern = context.pattern(value)?;
            let subject = |one: &InterfaceAddress| {
                if property == "name" { one.interface.clone() } else { one.address.to_string() }
            };
            found.iter().map(|one| pattern.is_match(&subject(one), &mut context.budget)).collect()
        }
        _ => {
            let is_match = |one: &InterfaceAddress| {
                value.split('|').try_fold(false, |any, word| Ok(has_property(one.address, property, word)? || any))
            };
            found.iter().map(is_match).collect()
        }
    }
}

fn has_property(address: IpNet, property: &str, word: &str) -> Result<bool, EvalError> {
    let ip = address.addr();
    let is_in =
        |networks: &str| networks.split(' ').try_fold(false, |any, text| Ok(network(text)?.contains(&ip) || any));
    match (property, word.to_ascii_lowercase().as_str()) {
        ("network", _) => is_in(word),
        ("size", _) => Ok(address.prefix_len() == integer::<u8>(word)?),
        ("type", "ip") | ("flag" | "flags", "up") => Ok(true),
        ("type", "unix") | ("flag" | "flags", "down") => Ok(false),
        ("type", "ipv4") => Ok(ip.is_ipv4()),
        ("type", "ipv6") => Ok(ip.is_ipv6()),
        ("flag" | "flags", "loopback") => Ok(ip.is_loopback()),
        ("flag" | "flags", "forwardable" | "global unicast") => Ok(is_forwardable(ip)),
        ("flag" | "flags", "link-local unicast") => Ok(is_link_local(ip)),
        ("rfc", "1918") => is_in("10.0.0.0/8 172.16.0.0/12 192.168.0.0/16"),
        ("rfc", "3927") => is_in("169.254.0.0/16"),
        ("rfc", "4193") => is_in("fc00::/7"),
        ("rfc", "6598") => is_in("100.64.0.0/10"),
        ("rfc", "6890") => Ok(is_private(ip) || !is_forwardable(ip) || is_in(DOCUMENTATION_NETWORKS)?),
        ("type" | "flag" | "flags" | "rfc", _) => Err(EvalError::new(format!("unsupported {property} {word:?}"))),
        _ => {
            let expected = "name, address, network, size, type, flags or rfc";
            Err(EvalError::new(format!("unsupported selector {property:?}: expected {expected}")))
        }
    }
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
