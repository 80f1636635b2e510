//! The MTU of an interface.

use std::{io, os::unix::net::UnixDatagram};

use crate::sys;

/// The MTU of an interface in this thread's network namespace. `/sys/class/net` may show another namespace's.
pub fn interface_mtu(interface: &str) -> io::Result<u32> {
    sys::interface_mtu(UnixDatagram::unbound()?, interface).map(i32::unsigned_abs)
}
