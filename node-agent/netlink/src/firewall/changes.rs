//! Tells when any program has changed the rules of nf_tables.

use crate::error::Error;
use nix::errno::Errno;
use rtnetlink::sys::protocols::NETLINK_NETFILTER;
use rtnetlink::sys::{AsyncSocket, AsyncSocketExt, TokioSocket};
use std::io;

/// `NFNLGRP_NFTABLES`
const GROUP: u32 = 7;

pub struct RulesetWatch(TokioSocket);

impl RulesetWatch {
    /// Watches the calling thread's network namespace. Must be called in a Tokio runtime.
    pub fn open() -> Result<Self, Error> {
        let open = || {
            let mut socket = TokioSocket::new(NETLINK_NETFILTER)?;
            socket.socket_mut().bind_auto()?;
            socket.socket_mut().add_membership(GROUP)?;
            Ok(Self(socket))
        };
        open().map_err(Error::firewall("subscribe to changes of nf_tables"))
    }

    /// Waits for a change, and discards the reports of all that have happened. Can be canceled.
    pub async fn changed(&mut self) -> io::Result<()> {
        // The content does not matter, so each report is cut off after a byte.
        let mut received = self.0.recv(&mut &mut [0][..]).await;
        loop {
            match received {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                // Lost reports are changes, too.
                Err(error) if error.raw_os_error() != Some(Errno::ENOBUFS as i32) => return Err(error),
                _ => received = self.0.socket_ref().recv(&mut &mut [0][..], 0).map(drop),
            }
        }
    }
}

impl std::fmt::Debug for RulesetWatch {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("RulesetWatch")
    }
}
