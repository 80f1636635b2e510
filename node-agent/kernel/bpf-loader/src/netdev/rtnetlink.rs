//! Requests to an interface's driver by rtnetlink(7): its type, its XDP mode, its MTU, and why it refuses an XDP program.
//!
//! Attaching by a link returns only an error number, which has many possible reasons. The older
//! rtnetlink interface fails in the same way, but also returns the driver's message.

use std::{
    io,
    os::fd::{AsRawFd, BorrowedFd},
};

use netlink_message::{ACK, ERROR, HEADER, NESTED, REQUEST, Socket, attribute, check_ack, find, message, messages_in};

use crate::netdev::nic::{LinkType, XdpMode};

// linux/rtnetlink.h, linux/if_link.h, linux/netlink.h
const GET_LINK: u16 = 18;
const SET_LINK: u16 = 19;
const MTU: u16 = 4;
const XDP: u16 = 43;
const GRO_SIZES_MAX: [u16; 2] = [58, 64];
const XDP_FD: u16 = 1;
const XDP_ATTACHED: u16 = 2;
const XDP_FLAGS: u16 = 3;
const ATTACHED_NONE: u8 = 0;
const ATTACHED_GENERIC: u8 = 2;
const IN_DRIVER: u32 = 1 << 2;
/// Do not replace another program.
const IF_FREE: u32 = 1;
const ERROR_MESSAGE: u16 = 1;
/// Length of an error response's header: the error number and the request's header.
const ERROR_HEADER: usize = 4 + HEADER;
/// Length of `struct ifinfomsg`.
const LINK_HEADER: usize = 16;

/// A request that the kernel has refused.
struct Failure {
    error: io::Error,
    /// The driver's or the kernel's explanation.
    message: Option<String>,
}

impl<E: Into<io::Error>> From<E> for Failure {
    fn from(error: E) -> Self {
        Self { error: error.into(), message: None }
    }
}

impl Failure {
    fn into_error(self) -> io::Error {
        match self.message {
            Some(message) => io::Error::new(self.error.kind(), message),
            None => self.error,
        }
    }
}

/// The driver's message. `None` if it has none, or now accepts the program.
pub(crate) fn native_xdp_error(ifindex: u32, program: BorrowedFd<'_>) -> Option<String> {
    match set_program(ifindex, program.as_raw_fd()) {
        Ok(()) => {
            let _ = set_program(ifindex, -1);
            None
        }
        Err(failure) => failure.message,
    }
}

pub(crate) fn set_mtu(ifindex: u32, mtu: u32) -> io::Result<()> {
    request(SET_LINK, REQUEST | ACK, ifindex, &attribute(MTU, &mtu.to_ne_bytes()))
        .map(drop)
        .map_err(Failure::into_error)
}

pub(crate) fn link_type(ifindex: u32) -> io::Result<LinkType> {
    let link = request(GET_LINK, REQUEST, ifindex, &[]).map_err(Failure::into_error)?;
    let &[_, _, first, second] = link.first_chunk().ok_or(io::ErrorKind::InvalidData)?;
    Ok(match u16::from_ne_bytes([first, second]) {
        nix::libc::ARPHRD_ETHER => LinkType::Ethernet,
        nix::libc::ARPHRD_NONE => LinkType::Layer3,
        _ => LinkType::Unsupported,
    })
}

/// The length to which GRO may merge packets of either family. Zero if the kernel has no such setting.
pub(crate) fn gro_size_max(ifindex: u32) -> io::Result<u32> {
    let link = request(GET_LINK, REQUEST, ifindex, &[]).map_err(Failure::into_error)?;
    let attributes = link.get(LINK_HEADER..).unwrap_or_default();
    let sizes = GRO_SIZES_MAX.into_iter().filter_map(|kind| find(attributes, kind)?.first_chunk());
    Ok(sizes.map(|size| u32::from_ne_bytes(*size)).max().unwrap_or(0))
}

pub(crate) fn xdp_mode(ifindex: u32) -> io::Result<Option<XdpMode>> {
    let link = request(GET_LINK, REQUEST, ifindex, &[]).map_err(Failure::into_error)?;
    let attached = link.get(LINK_HEADER..).and_then(|attributes| find(find(attributes, XDP)?, XDP_ATTACHED));
    Ok(match attached {
        None | Some([ATTACHED_NONE]) => None,
        Some([ATTACHED_GENERIC]) => Some(XdpMode::Generic),
        Some(_) => Some(XdpMode::Native),
    })
}

/// Sets the native program of an interface; -1 removes it.
fn set_program(ifindex: u32, program: i32) -> Result<(), Failure> {
    let flags = if program < 0 { IN_DRIVER } else { IN_DRIVER | IF_FREE };
    let xdp = [attribute(XDP_FD, &program.to_ne_bytes()), attribute(XDP_FLAGS, &flags.to_ne_bytes())].concat();
    request(SET_LINK, REQUEST | ACK, ifindex, &attribute(XDP | NESTED, &xdp)).map(drop)
}

/// Sends a request about an interface, and returns the response without its netlink header.
fn request(kind: u16, flags: u16, ifindex: u32, attributes: &[u8]) -> Result<Vec<u8>, Failure> {
    let netlink = Socket::new(nix::libc::NETLINK_ROUTE)?;
    // Errors are to have the driver's message, but no copy of the request.
    netlink.set_ext_ack(true)?;
    netlink.set_cap_ack(true)?;
    // `struct ifinfomsg`, of which only the interface index is used.
    let interface = [[0; 4], ifindex.to_ne_bytes(), [0; 4], [0; 4]].concat();
    netlink.send(&message(kind, flags, &[&interface, attributes]), 0)?;
    let (datagram, _) = netlink.recv_from_full()?;
    let response = messages_in(&datagram).next().ok_or(io::ErrorKind::InvalidData)??;
    if response.message_type() == ERROR {
        check_ack(response.payload()).map_err(|error| Failure { error, message: error_message(response.payload()) })?;
    }
    Ok(response.payload().to_vec())
}

fn error_message(body: &[u8]) -> Option<String> {
    let message =
        String::from_utf8_lossy(find(body.get(ERROR_HEADER..)?, ERROR_MESSAGE)?).trim_matches('\0').to_owned();
    (!message.is_empty()).then_some(message)
}
