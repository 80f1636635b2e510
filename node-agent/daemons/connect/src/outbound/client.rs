//! The caller's own connection, which may still be waiting for the answer to its SYN.

use crate::net::{HeldConnection, Netns, socket};
use crate::outbound::DialError;
use bpf_loader::Redirected;
use ingress::log_failure;
use std::os::fd::AsFd;
use tokio::net::TcpStream;

pub enum Client {
    /// Its `connect` has succeeded.
    Connected(TcpStream),
    /// Its `connect` has not returned yet.
    Held(HeldConnection),
}

impl Client {
    /// Reads what the socket hooks noted when they redirected this connection. A failure is logged.
    pub(super) fn redirect(&self, netns: &Netns) -> Option<Redirected> {
        let Some(hooks) = netns.redirect_hooks() else {
            log_failure!("failed to get a connection's original destination: the data path is not attached yet");
            return None;
        };
        let found = match self {
            Self::Connected(socket) => hooks.redirect_of(socket.as_fd()),
            Self::Held(held) => hooks.redirect_of_syn(held.netns(), &held.syn),
        };
        match found {
            Ok(Some(redirect)) => return Some(redirect),
            Ok(None) => log_failure!(
                "refused a connection that has no original destination: it was not redirected, or its client has gone"
            ),
            Err(error) => log_failure!("failed to get a connection's original destination: {error}"),
        }
        None
    }

    /// Completes the handshake of a client whose connection was redirected as `redirect` says. Returns `None` if that
    /// client has gone away.
    pub(super) async fn accept(self, netns: &Netns, redirect: Option<&Redirected>) -> Option<TcpStream> {
        let held = match self {
            Self::Connected(socket) => return Some(socket),
            Self::Held(held) => held,
        };
        let hooks = netns.redirect_hooks()?;
        // A client that has given up is not waited for, because an instance's connection is open for it meanwhile.
        if !held.is_accepted() && matches!(hooks.redirect_of_syn(held.netns(), &held.syn), Ok(None)) {
            return None;
        }
        let socket = match held.accept().await {
            Ok(socket) => socket?,
            Err(error) => {
                log_failure!("failed to complete the handshake of a redirected connection: {error}");
                return None;
            }
        };
        // Another program may have got the client's port. It must not get a connection with the client's identity.
        if hooks.redirect_of(socket.as_fd()).ok().flatten().as_ref() != redirect {
            log_failure!("reset a redirected connection: its port has changed hands during the handshake");
            socket::reset_on_close(&socket);
            return None;
        }
        Some(socket)
    }

    /// Tells the client that no instance has accepted its connection.
    pub(super) fn fail(self, error: &DialError) {
        // A destination that does not answer leaves the client waiting, as it does without the mesh. The client's next
        // retransmission starts another attempt.
        if !(matches!(self, Self::Held(_)) && error.is_timeout()) {
            self.refuse();
        }
    }

    pub(super) fn refuse(self) {
        match self {
            // A reset is the only way left to tell it.
            Self::Connected(socket) => socket::reset_on_close(&socket),
            Self::Held(held) => {
                if let Err(error) = held.refuse() {
                    log_failure!("failed to refuse a redirected connection: {error}");
                }
            }
        }
    }
}
