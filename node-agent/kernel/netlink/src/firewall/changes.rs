//! Tells when any program has changed the rules of nf_tables, and whether another one has changed this node's.

use super::nftables::OWN_SEQUENCES;
use crate::Network;
use crate::error::Error;
use crate::message::{FAMILY_HEADER, attributes_in, messages_in};
use nix::errno::Errno;
use nix::libc::NETLINK_NETFILTER;
use rtnetlink::sys::{AsyncSocket, AsyncSocketExt, TokioSocket};
use std::io;

/// `NFNLGRP_NFTABLES`
const GROUP: u32 = 7;
/// `NFT_MSG_NEWGEN`, which ends the notifications of a transaction, and its attribute `NFTA_GEN_PROC_NAME`.
const NEW_GENERATION: u16 = 10 << 8 | 15;
const PROCESS_NAME: u16 = 3;
/// `NFT_MSG_DELCHAIN`, which is also sent for each chain of a deleted table.
const DELETE_CHAIN: u16 = 10 << 8 | 5;
/// The attribute that names the table, in every message about one or its contents.
const TABLE: u16 = 1;
const DATAGRAM_BYTES_MAX: usize = 16 << 10;

pub struct RulesetWatch {
    socket: TokioSocket,
    /// The beginning of the names of this node's tables, and of the comments of its rules in others.
    mark: String,
    /// The one whose notifications are being read.
    transaction: Transaction,
    changed_by: Option<String>,
}

/// What another program has changed in one step.
#[derive(Default)]
struct Transaction {
    changes_own_table: bool,
    /// One of this node's rules in another program's table.
    changes_own_rule: bool,
    deletes_chain: bool,
}

impl Transaction {
    /// A rule that goes with its chain is not needed any more.
    fn is_damage(&self) -> bool {
        self.changes_own_table || (self.changes_own_rule && !self.deletes_chain)
    }
}

impl RulesetWatch {
    /// Watches the calling thread's network namespace. Must be called in a Tokio runtime.
    pub fn open(network: &Network) -> Result<Self, Error> {
        let open = || {
            let socket = TokioSocket::new(NETLINK_NETFILTER)?;
            socket.socket_ref().bind_auto()?;
            socket.socket_ref().add_membership(GROUP)?;
            Ok(Self { socket, mark: network.table(), transaction: Transaction::default(), changed_by: None })
        };
        open().map_err(Error::firewall("subscribe to changes of nf_tables"))
    }

    /// Waits for a change, and reads the notifications of all that have happened. Can be canceled.
    pub async fn changed(&mut self) -> io::Result<()> {
        let mut datagram = vec![0; DATAGRAM_BYTES_MAX];
        let mut received = self.socket.recv(&mut datagram).await;
        loop {
            match received {
                Ok(length) => self.read(&datagram[..length]),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                // Lost notifications are changes, too.
                Err(error) if error.raw_os_error() == Some(Errno::ENOBUFS as i32) => {}
                Err(error) => return Err(error),
            }
            received = self.socket.socket_ref().recv(&mut datagram, 0);
        }
    }

    /// The name of another program that has changed this node's rules since the last call.
    pub fn take_changed_by(&mut self) -> Option<String> {
        let unnamed = std::mem::take(&mut self.transaction).is_damage().then(|| "another program".to_owned());
        self.changed_by.take().or(unnamed)
    }

    fn read(&mut self, datagram: &[u8]) {
        // A message that was cut off is too long to be about our rules.
        for message in messages_in(datagram).flatten() {
            let kind = message.message_type();
            let payload = message.payload();
            if kind == NEW_GENERATION && std::mem::take(&mut self.transaction).is_damage() {
                self.changed_by = Some(process_name(payload).unwrap_or_else(|| "another program".to_owned()));
            } else if kind != NEW_GENERATION && !OWN_SEQUENCES.contains(&message.sequence_number()) {
                let mark = self.mark.as_bytes();
                self.transaction.changes_own_table |=
                    attribute(payload, TABLE).is_some_and(|name| name.starts_with(mark));
                self.transaction.changes_own_rule |= payload.windows(mark.len()).any(|bytes| bytes == mark);
                self.transaction.deletes_chain |= kind == DELETE_CHAIN;
            }
        }
    }
}

fn attribute(payload: &[u8], kind: u16) -> Option<Vec<u8>> {
    let mut attributes = attributes_in(payload.get(FAMILY_HEADER..)?);
    Some(attributes.find(|attribute| attribute.kind_bare() == kind)?.value().to_vec())
}

fn process_name(payload: &[u8]) -> Option<String> {
    let name = attribute(payload, PROCESS_NAME)?;
    Some(format!("`{}`", String::from_utf8_lossy(&name).trim_end_matches('\0').escape_debug()))
}

impl std::fmt::Debug for RulesetWatch {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("RulesetWatch")
    }
}
