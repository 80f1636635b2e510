//! Reads the tables of `iptables-legacy` (linux/netfilter_ipv4/ip_tables.h). Its rules are invisible to nf_tables, and
//! can only be replaced as a whole, so changing them is left to the operator.

use crate::sys::get_sockopt;
use nix::libc::{IPPROTO_IP, IPPROTO_IPV6};
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};
use port_access::iptables::LegacyTable;
use std::{fs, io, ops::Range};

/// These list the tables in use. Querying a table that does not exist would create it.
const TABLES: &str = "/proc/thread-self/net/ip_tables_names";
const TABLES_IPV6: &str = "/proc/thread-self/net/ip6_tables_names";

const GET_INFO: i32 = 64;
const GET_ENTRIES: i32 = 65;

/// Length of the table's name, with which both structures begin.
const NAME_SIZE: usize = 32;

/// `struct ipt_getinfo`
const INFO_SIZE: usize = NAME_SIZE + 4 * 13;
const VALID_HOOKS: usize = NAME_SIZE;
const FIRST_ENTRIES: usize = NAME_SIZE + 4;
const POLICIES: usize = NAME_SIZE + 4 * 6;
const ENTRIES_LENGTH: usize = NAME_SIZE + 4 * 12;
const FORWARD: usize = 2;

/// `struct ipt_get_entries` without the entries.
const HEADER_SIZE: usize = 40;

/// `struct ipt_entry`
const ENTRY_SIZE: usize = 112;
const INTERFACES: [Range<usize>; 2] = [16..32, 32..48];
const NEXT: usize = 90;
/// Offset of a standard target's verdict, after its header.
const VERDICT: usize = ENTRY_SIZE + 32;
const DROP: u32 = (-1_i32).cast_unsigned();

/// Docker's chain for user-defined rules.
const DOCKER_USER: &str = "DOCKER-USER";

/// The tables in the calling thread's network namespace, of both families.
pub fn legacy_tables() -> io::Result<Vec<LegacyTable>> {
    let mut tables = Vec::new();
    for (list, is_ipv6) in [(TABLES, false), (TABLES_IPV6, true)] {
        // The file is missing if the kernel has no such tables at all.
        for name in fs::read_to_string(list).unwrap_or_default().lines() {
            tables.push(read(name, is_ipv6)?);
        }
    }
    Ok(tables)
}

/// The chain that needs a rule to accept interfaces with this prefix, in the calling thread's network
/// namespace. `None` if forwarded packets are not dropped, or if a rule already mentions these
/// interfaces.
pub fn legacy_chain_needing_rule(prefix: &str) -> Option<&'static str> {
    let tables = legacy_tables().inspect_err(|error| tracing::debug!(%error, "failed to read iptables-legacy")).ok()?;
    let LegacyTable { entries, hooks, .. } = tables.iter().find(|table| table.name == "filter" && !table.is_ipv6)?;
    let (_, policy) = hooks[FORWARD]?;
    let drops = number(entries, policy + VERDICT) == Some(DROP);
    let chain = if contains(entries, DOCKER_USER.as_bytes()) { DOCKER_USER } else { "FORWARD" };
    (drops && !mentions_interface(entries, prefix.as_bytes())).then_some(chain)
}

fn read(name: &str, is_ipv6: bool) -> io::Result<LegacyTable> {
    let (family, level) =
        if is_ipv6 { (AddressFamily::Inet6, IPPROTO_IPV6) } else { (AddressFamily::Inet, IPPROTO_IP) };
    let socket = socket(family, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::Raw)?;
    let mut info = request_buffer(name, INFO_SIZE);
    get_sockopt(&socket, level, GET_INFO, &mut info)?;
    let part = |at| number(&info, at).unwrap_or_default();
    let hooks = std::array::from_fn(|hook| {
        let offsets = (part(FIRST_ENTRIES + 4 * hook) as usize, part(POLICIES + 4 * hook) as usize);
        (part(VALID_HOOKS) & 1 << hook != 0).then_some(offsets)
    });

    let length = part(ENTRIES_LENGTH);
    let mut response = request_buffer(name, HEADER_SIZE + length as usize);
    response[NAME_SIZE..NAME_SIZE + 4].copy_from_slice(&length.to_ne_bytes());
    get_sockopt(&socket, level, GET_ENTRIES, &mut response)?;
    Ok(LegacyTable { name: name.to_owned(), is_ipv6, hooks, entries: response.split_off(HEADER_SIZE) })
}

fn request_buffer(table: &str, size: usize) -> Vec<u8> {
    let mut request = table.as_bytes().to_vec();
    request.resize(size, 0);
    request
}

fn mentions_interface(entries: &[u8], prefix: &[u8]) -> bool {
    let mut left = entries;
    while left.len() >= ENTRY_SIZE {
        if INTERFACES.iter().any(|name| left[name.clone()].starts_with(prefix)) {
            return true;
        }
        let next = u16::from_ne_bytes([left[NEXT], left[NEXT + 1]]);
        left = left.get(usize::from(next).max(ENTRY_SIZE)..).unwrap_or_default();
    }
    false
}

fn contains(entries: &[u8], name: &[u8]) -> bool {
    entries.windows(name.len()).any(|window| window == name)
}

fn number(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..)?.first_chunk().map(|bytes| u32::from_ne_bytes(*bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::sched::{CloneFlags, unshare};
    use std::process::Command;

    #[test]
    #[ignore = "needs root, iptables"]
    fn forward_drop_policy_is_reported_until_a_rule_covers_allocations() {
        let chain_after = |commands: &str| {
            let ended = Command::new("sh").args(["-ec", commands]).status().unwrap();
            assert!(ended.success(), "{commands}");
            legacy_chain_needing_rule("mc")
        };
        let work = move || {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            assert_eq!(legacy_chain_needing_rule("mc"), None, "nobody uses it");
            assert_eq!(fs::read(TABLES).unwrap_or_default(), b"", "nor do we");
            assert_eq!(chain_after("iptables-legacy -A FORWARD -i eth0 -p tcp --dport 80 -j ACCEPT"), None);
            assert_eq!(chain_after("iptables-legacy -P FORWARD DROP"), Some("FORWARD"));
            assert_eq!(chain_after("iptables-legacy -N DOCKER-USER"), Some("DOCKER-USER"));
            assert_eq!(chain_after("iptables-legacy -I DOCKER-USER -o mc+ -j ACCEPT"), None);
        };
        std::thread::spawn(work).join().unwrap();
    }
}
