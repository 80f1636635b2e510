//! The state that a daemon hands over to its successor.

use super::frame::{self, HAND_OVER};
use super::{connect, frame as framed};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};
use std::io::{self, IoSlice, IoSliceMut, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

/// Maximum number of file descriptors in one message on Linux (SCM_MAX_FD).
pub const SOCKETS_MAX: usize = 253;
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// What the previous daemon has handed over. That daemon continues to serve until this value is
/// dropped, and beyond that if nobody has taken over its socket.
#[derive(Debug, Default)]
pub struct Handover {
    /// Sockets in their original order, with any data waiting in them.
    pub sockets: Vec<OwnedFd>,
    /// The state that the agent had sent, as frame kinds and bodies.
    pub frames: Vec<(u8, Vec<u8>)>,
    _predecessor: Option<UnixStream>,
}

impl Handover {
    /// Requests the state of a running daemon. Empty if there is none, or if the handover fails.
    pub fn request(directory: &Path) -> Self {
        let Ok(stream) = connect(directory) else { return Self::default() };
        Self::receive(stream).unwrap_or_else(|error| {
            log_warning!("failed to take over from the previous daemon; starting without its state: {error}");
            Self::default()
        })
    }

    fn receive(mut stream: UnixStream) -> io::Result<Self> {
        stream.set_read_timeout(Some(HANDOVER_TIMEOUT))?;
        stream.write_all(&framed(HAND_OVER, &[]))?;
        let sockets = receive_sockets(&stream)?;
        let mut frames = Vec::new();
        while let Some(message) = frame::read(&mut stream)? {
            frames.push(message);
        }
        Ok(Self { sockets, frames, _predecessor: Some(stream) })
    }
}

fn receive_sockets(from: &UnixStream) -> io::Result<Vec<OwnedFd>> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(SOCKETS_MAX))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    recvmsg(from, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    let rights = control.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(sockets) => Some(sockets),
        _ => None,
    });
    Ok(rights.flatten().collect())
}

pub fn send_sockets(to: impl AsFd, sockets: &[OwnedFd]) -> io::Result<()> {
    let sockets: Vec<BorrowedFd<'_>> = sockets.iter().map(AsFd::as_fd).collect();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(SOCKETS_MAX))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !sockets.is_empty() && !control.push(SendAncillaryMessage::ScmRights(&sockets)) {
        return Err(io::Error::other("too many sockets to hand over"));
    }
    sendmsg(to, &[IoSlice::new(&[HAND_OVER])], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}
