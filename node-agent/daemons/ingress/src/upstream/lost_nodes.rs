//! Aborts connections to instances on nodes that the cluster has lost. Such a node sends no reset, so TCP alone would
//! keep requests waiting for minutes.

use crate::transport::{Socket, node_lost};
use ipnet::IpNet;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use tokio::net::TcpStream;
use tokio::sync::oneshot;

/// The lost nodes and the open connections of one thread.
#[derive(Default)]
pub struct LostNodes {
    /// The addresses and address blocks of the lost nodes.
    ranges: RefCell<BTreeSet<IpNet>>,
    /// The address of each open connection, and the channel that aborts it.
    connections: RefCell<Vec<(IpAddr, oneshot::Sender<()>)>>,
}

impl LostNodes {
    pub fn contains(&self, address: IpAddr) -> bool {
        self.ranges.borrow().iter().any(|range| range.contains(&address))
    }

    /// Aborts the connections to nodes that were not lost before. Later connections are left alone: an operator's route
    /// may point to a machine on which only the agent is down.
    pub fn update(&self, ranges: &BTreeSet<IpNet>) {
        if *self.ranges.borrow() == *ranges {
            return;
        }
        let before = self.ranges.replace(ranges.clone());
        let new: Vec<&IpNet> = ranges.difference(&before).collect();
        let mut connections = self.connections.borrow_mut();
        let lost = connections.extract_if(.., |(address, _)| new.iter().any(|range| range.contains(&*address)));
        for (_, abort) in lost {
            // The connection may have ended already.
            let _ = abort.send(());
        }
    }

    /// Opens a connection that fails when its node is lost.
    pub async fn connect(&self, address: SocketAddr) -> io::Result<Socket> {
        let (abort, mut aborted) = oneshot::channel();
        self.connections.borrow_mut().push((address.ip(), abort));
        let stream = tokio::select! {
            stream = TcpStream::connect(address) => stream?,
            _ = &mut aborted => return Err(node_lost()),
        };
        Ok(Socket::abortable(stream, aborted))
    }

    /// Forgets connections that have ended.
    pub fn prune(&self) {
        self.connections.borrow_mut().retain(|(_, abort)| !abort.is_closed());
    }
}
