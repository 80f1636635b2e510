//! Finds out whether a TCP connection to the API comes from a given allocation.
//!
//! An allocation with a network of its own is identified by its address. One in the node's network, or in a container
//! engine's, is identified by its socket: `/proc` has the socket's inode, and one of the allocation's processes must
//! have it open.

use crate::ApiState;
use agent_core::node::data_dir::processes;
use http_util::local_peer::client_inode;
use http_util::{Endpoints, Offload};
use model::AllocId;
use ordered::CollectMap;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// Callers without a token cause these searches.
static SEARCHES: Offload = Offload::new();

pub(super) async fn is_allocation(agent: &ApiState, id: AllocId, endpoints: Endpoints) -> bool {
    let Some(address) = agent.reports.borrow().get(&id).map(|report| report.address) else { return false };
    let client = endpoints.client.ip().to_canonical();
    let is_node_address = client.is_loopback() || client == agent.description.node().address;
    if address == Some(client) && !is_node_address {
        return true;
    }
    let directory = agent.data_dir.alloc(id);
    SEARCHES.run(move || has_socket(&processes::of_alloc(&directory), endpoints)).await.unwrap_or(false)
}

/// Whether one of the processes has the client's end of the connection.
fn has_socket(pids: &BTreeSet<u32>, endpoints: Endpoints) -> bool {
    let own = client_inode(Path::new("/proc/thread-self"), endpoints);
    let Some(inode) = own.or_else(|| inode_in_containers(pids, endpoints)) else { return false };
    let socket = PathBuf::from(format!("socket:[{inode}]"));
    let mut files = pids.iter().flat_map(|pid| fs::read_dir(format!("/proc/{pid}/fd"))).flatten().flatten();
    files.any(|file| fs::read_link(file.path()).is_ok_and(|target| target == socket))
}

/// The inode of the client's socket, if that is in the network namespace of one of the processes.
fn inode_in_containers(pids: &BTreeSet<u32>, endpoints: Endpoints) -> Option<u64> {
    // Each namespace has a loopback of its own, where the same addresses mean another connection.
    if endpoints.client.ip().to_canonical().is_loopback() {
        return None;
    }
    let processes = pids.iter().map(|pid| PathBuf::from(format!("/proc/{pid}")));
    let by_namespace: BTreeMap<_, _> =
        processes.filter_map(|process| Some((fs::read_link(process.join("ns/net")).ok()?, process))).collect_map();
    by_namespace.values().find_map(|process| client_inode(process, endpoints))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::OwnedFd;
    use std::process::Command;

    #[test]
    fn a_connection_belongs_to_the_process_that_has_its_socket() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let stream = TcpStream::connect(server).unwrap();
        let endpoints = Endpoints { client: stream.local_addr().unwrap(), server };
        let own = [std::process::id()].into();
        let parent = [std::os::unix::process::parent_id()].into();
        assert!(has_socket(&own, endpoints));
        assert!(!has_socket(&parent, endpoints));
        assert!(!has_socket(&own, Endpoints { client: ([127, 0, 0, 2], endpoints.client.port()).into(), server }));
    }

    #[test]
    #[ignore = "needs root, ip"]
    fn a_connection_is_found_in_a_containers_network_unless_it_is_on_loopback() {
        for (address, is_found) in [("192.0.2.1", true), ("127.0.0.1", false)] {
            let in_container = move || {
                nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
                let set_up = "ip link set lo up && ip address add 192.0.2.1/32 dev lo";
                assert!(Command::new("sh").args(["-c", set_up]).status().unwrap().success());
                let listener = TcpListener::bind((address, 0)).unwrap();
                let server = listener.local_addr().unwrap();
                let stream = TcpStream::connect(server).unwrap();
                let endpoints = Endpoints { client: stream.local_addr().unwrap(), server };
                (Command::new("cat").stdin(OwnedFd::from(stream)).spawn().unwrap(), endpoints, listener)
            };
            let (mut process, endpoints, _listener) = std::thread::spawn(in_container).join().unwrap();
            let found = has_socket(&[process.id()].into(), endpoints);
            process.kill().unwrap();
            process.wait().unwrap();
            assert_eq!(found, is_found, "{address}");
        }
    }
}
