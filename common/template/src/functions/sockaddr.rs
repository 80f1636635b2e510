//! `sockaddr "…"`: addresses of the node, chosen by a pipeline in go-sockaddr's language. Its most common functions
//! work.

use super::args::{string, text};
use super::{Cost, MANY, Outcome, Table};
use crate::data::{Content, Dependency, InterfaceAddress};
use crate::eval::context::{Context, EvalError};
use crate::eval::value::Value;
use crate::syntax::literal::unescape;
use ipnet::IpNet;
use std::net::IpAddr;

pub const TABLES: &[Table] = &[(Cost::Query, &[("sockaddr", 1, MANY, sockaddr)])];

type Addresses = Vec<InterfaceAddress>;

fn sockaddr(context: &mut Context<'_>, args: &[Value]) -> Outcome {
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
    let (mut commands, mut command) = (Vec::new(), Vec::new());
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
            let mut matches = matching(context, &found, property, value)?.into_iter();
            found.retain(|_| matches.next() == Some(*verb == "include"));
        }
        _ => return Err(unsupported_command(command)),
    }
    Ok(found)
}

/// The output of a pipeline's last command.
fn shown(context: &mut Context<'_>, found: Addresses, command: &[&str]) -> Result<String, EvalError> {
    let first = |found: Addresses, name| found.first().map_or(Ok(String::new()), |one| attribute(one, name));
    match command {
        ["GetPrivateIP"] => first(filtered(context, found, &["GetPrivateInterfaces"])?, "address"),
        ["GetPublicIP"] => first(filtered(context, found, &["GetPublicInterfaces"])?, "address"),
        ["GetInterfaceIP", name] => first(in_order(filtered(context, found, &["include", "name", name])?), "address"),
        ["attr", name] => first(found, name),
        ["join", name, between] => {
            let all = found.iter().map(|one| attribute(one, name)).collect::<Result<Vec<_>, _>>()?;
            Ok(all.join(*between))
        }
        _ => Err(unsupported_command(command)),
    }
}

fn unsupported_command(command: &[&str]) -> EvalError {
    EvalError::new(format!(
        "{:?} is not supported; write GetPrivateIP, GetPublicIP, GetInterfaceIP \"eth0\", or a list such as \
         GetPrivateInterfaces, then include or exclude, and at the end attr or join",
        command.join(" ")
    ))
}

/// Leaves out loopback and link-local addresses. Those of the default route come first, then IPv4, then large networks.
fn in_order(mut found: Vec<InterfaceAddress>) -> Vec<InterfaceAddress> {
    found.retain(|one| match one.address.addr() {
        IpAddr::V4(address) => !address.is_loopback() && !address.is_link_local(),
        IpAddr::V6(address) => !address.is_loopback() && !address.is_unicast_link_local(),
    });
    found.sort_by_key(|one| (!one.is_default, one.address.addr().is_ipv6(), one.address.prefix_len()));
    found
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
        "network" => {
            let networks = value.split('|').map(network).collect::<Result<Vec<_>, _>>()?;
            Ok(found.iter().map(|one| networks.iter().any(|network| network.contains(&one.address.addr()))).collect())
        }
        other => Err(EvalError::new(format!("unsupported selector {other:?}: expected name, address or network"))),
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
        "mask_bits" => Ok(one.address.prefix_len().to_string()),
        other => Err(EvalError::new(format!(
            "unsupported attribute {other:?}: expected name, address, network, netmask or mask_bits"
        ))),
    }
}
