//! Checks whether `iptables-legacy` drops forwarded packets (linux/netfilter_ipv4/ip_tables.h). Its
//! rules are invisible to nf_tables, and can only be replaced as a whole, so changing them is left to
//! the operator.

use crate::sys::get_ip_sockopt;
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};
use std::{fs, io, ops::Range};

/// Lists the tables in use. Querying a table that does not exist would create it.
const TABLES: &str = "/proc/thread-self/net/ip_tables_names";
const TABLE: &[u8] = b"filter";

const GET_INFO: i32 = 64;
const GET_ENTRIES: i32 = 65;

/// Length of the table's name, with which both structures begin.
const NAME_SIZE: usize = 32;

/// `struct ipt_getinfo`
const INFO_SIZE: usize = NAME_SIZE + 4 * 13;
const FORWARD_POLICY: usize = NAME_SIZE + 4 * 8;
const ENTRIES_LENGTH: usize = NAME_SIZE + 4 * 12;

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

/// The chain that needs a rule to accept interfaces with this prefix, in the calling thread's network
/// namespace. `None` if forwarded packets are not dropped, or if a rule already mentions these
/// interfaces.
pub fn legacy_chain_needing_rule(prefix: &str) -> Option<&'static str> {
    let tables = fs::read(TABLES).ok()?;
    tables.split(|byte| *byte == b'\n').find(|table| *table == TABLE)?;
    let (entries, policy) =
        read().inspect_err(|error| tracing::debug!(%error, "failed to read the iptables-legacy filter table")).ok()?;
    let drops = number(&entries, policy + VERDICT) == Some(DROP);
    let chain = if contains(&entries, DOCKER_USER.as_bytes()) { DOCKER_USER } else { "FORWARD" };
    (drops && !mentions_interface(&entries, prefix.as_bytes())).then_some(chain)
}

/// Reads all entries, and the offset of the policy for forwarded packets in them.
fn read() -> io::Result<(Vec<u8>, usize)> {
    let socket = socket(AddressFamily::Inet, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::Raw)?;
    let mut info = request_buffer(INFO_SIZE);
    get_ip_sockopt(&socket, GET_INFO, &mut info)?;
    let part = |at| number(&info, at).ok_or(io::ErrorKind::UnexpectedEof);
    let policy = part(FORWARD_POLICY)?;
    let length = part(ENTRIES_LENGTH)?;
    let mut response = request_buffer(HEADER_SIZE + length as usize);
    response[NAME_SIZE..NAME_SIZE + 4].copy_from_slice(&length.to_ne_bytes());
    get_ip_sockopt(&socket, GET_ENTRIES, &mut response)?;
    Ok((response.split_off(HEADER_SIZE), policy as usize))
}

fn request_buffer(size: usize) -> Vec<u8> {
    let mut request = TABLE.to_vec();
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
