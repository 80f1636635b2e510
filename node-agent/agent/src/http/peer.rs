//! Finds out whether a TCP connection to the API comes from a given allocation.
//!
//! An allocation with a network of its own is known by its address. One in the node's network is known by its socket:
//! the kernel tells the socket's inode, and one of the allocation's processes must have it open.

use crate::AgentHandle;
use crate::datadir::task_dirs;
use api::{Endpoints, Offload};
use model::AllocId;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

/// Callers without a token cause these searches.
static SEARCHES: Offload = Offload::new();

pub(super) async fn is_allocation(agent: &AgentHandle, id: AllocId, endpoints: Endpoints) -> bool {
    let Some(address) = agent.reports.borrow().get(&id).map(|report| report.address) else { return false };
    let client = endpoints.client.ip().to_canonical();
    let is_nodes = client.is_loopback() || client == agent.description.node().address;
    if address == Some(client) && !is_nodes {
        return true;
    }
    let directory = agent.data.alloc(id);
    SEARCHES.run(move || has_socket(&processes_of(&directory), endpoints)).await.unwrap_or(false)
}

/// The processes of all tasks of the allocation in this directory.
fn processes_of(alloc: &Path) -> BTreeSet<u32> {
    let mut pids = BTreeSet::new();
    for task in task_dirs(alloc) {
        let Ok(Some(state)) = drivers::State::read(&task.join("control")) else { continue };
        if matches!(state.phase, drivers::Phase::Running { .. }) {
            state.cgroup.v2.iter().chain(state.cgroup.v1.values()).for_each(|cgroup| add_processes(cgroup, &mut pids));
        }
    }
    pids
}

/// Includes cgroups below, where containers may keep their processes.
fn add_processes(cgroup: &Path, pids: &mut BTreeSet<u32>) {
    let listed = fs::read_to_string(cgroup.join("cgroup.procs")).unwrap_or_default();
    pids.extend(listed.lines().filter_map(|pid| pid.parse::<u32>().ok()));
    let entries = fs::read_dir(cgroup).into_iter().flatten().flatten();
    for child in entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())) {
        add_processes(&child.path(), pids);
    }
}

/// Whether one of the processes has the client's end of the connection.
fn has_socket(pids: &BTreeSet<u32>, endpoints: Endpoints) -> bool {
    let Some(inode) = client_inode(endpoints) else { return false };
    let socket = PathBuf::from(format!("socket:[{inode}]"));
    let mut files = pids.iter().flat_map(|pid| fs::read_dir(format!("/proc/{pid}/fd"))).flatten().flatten();
    files.any(|file| fs::read_link(file.path()).is_ok_and(|target| target == socket))
}

/// The inode of the client's socket, if that is in this network namespace.
fn client_inode(Endpoints { client, server }: Endpoints) -> Option<u64> {
    let wanted = [client, server].map(|end| Some(SocketAddr::new(end.ip().to_canonical(), end.port())));
    let tables = ["/proc/thread-self/net/tcp", "/proc/thread-self/net/tcp6"].into_iter().flat_map(File::open);
    tables.flat_map(|table| BufReader::new(table).lines().map_while(Result::ok)).find_map(|line| {
        let mut fields = line.split_whitespace().skip(1);
        let ends = [fields.next()?, fields.next()?].map(parse_address);
        // Closed connections have the inode 0.
        fields.nth(6).filter(|_| ends == wanted)?.parse().ok().filter(|inode| *inode != 0)
    })
}

/// Parses `0100007F:1226`: the address as 32-bit words in the machine's byte order, and the port.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (address, port) = text.split_once(':')?;
    let word = |at: usize| Some(u32::from_str_radix(address.get(8 * at..8 * at + 8)?, 16).ok()?.to_ne_bytes());
    let address = match address.len() {
        8 => IpAddr::from(word(0)?),
        _ => IpAddr::from(<[u8; 16]>::try_from([word(0)?, word(1)?, word(2)?, word(3)?].as_flattened()).ok()?),
    };
    Some(SocketAddr::new(address.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn a_connection_belongs_to_the_process_that_has_its_socket() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let stream = TcpStream::connect(server).unwrap();
        let endpoints = Endpoints { client: stream.local_addr().unwrap(), server };
        let (own, parent) = ([std::process::id()].into(), [std::os::unix::process::parent_id()].into());
        assert!(has_socket(&own, endpoints));
        assert!(!has_socket(&parent, endpoints));
        assert!(!has_socket(&own, Endpoints { client: ([127, 0, 0, 2], endpoints.client.port()).into(), server }));
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn addresses_are_parsed_as_the_kernel_prints_them() {
        for (text, address) in [
            ("0100007F:1226", "127.0.0.1:4646"),
            ("0000000000000000FFFF00000100007F:1226", "127.0.0.1:4646"),
            ("00000000000000000000000001000000:0050", "[::1]:80"),
        ] {
            assert_eq!(parse_address(text), address.parse().ok(), "{text}");
        }
        assert_eq!(parse_address("local_address"), None);
    }
}
