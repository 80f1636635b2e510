//! System calls for isolating tasks.

use super::request_for;
use nix::libc;
use std::io;
use std::os::fd::{AsFd, AsRawFd};

// Flags for `set_mount_attributes`, from linux/mount.h.
pub const MOUNT_READ_ONLY: u64 = 1;
pub const MOUNT_NO_SUID: u64 = 2;
pub const MOUNT_NO_DEVICES: u64 = 4;
pub const MOUNT_NO_EXEC: u64 = 8;

/// `struct mount_attr`.
#[repr(C)]
#[derive(Default)]
struct MountAttributes {
    set: u64,
    clear: u64,
    propagation: u64,
    user_namespace: u64,
}

/// Adds flags to a mount and all mounts below it. `propagation` is a flag of `mount(2)` such as `MS_PRIVATE`, or 0 to
/// keep it. Requires Linux 5.12.
pub fn set_mount_attributes(mount: impl AsFd, flags: u64, propagation: u64) -> io::Result<()> {
    let attributes = MountAttributes { set: flags, propagation, ..MountAttributes::default() };
    let scope = libc::AT_EMPTY_PATH | libc::AT_RECURSIVE;
    let fd = mount.as_fd().as_raw_fd();
    // SAFETY: the path is a C string, and the attributes have the stated size. The kernel only reads them.
    check(unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            fd,
            c"".as_ptr(),
            scope,
            &raw const attributes,
            size_of::<MountAttributes>(),
        )
    })
}

/// Whether the kernel has `mount_setattr(2)`.
pub fn has_mount_attributes() -> bool {
    // SAFETY: the kernel refuses the size of 0 before it reads any pointer.
    let probed = check(unsafe { libc::syscall(libc::SYS_mount_setattr, -1, 0, 0, 0, 0) });
    !probed.is_err_and(|error| error.raw_os_error() == Some(libc::ENOSYS))
}

/// Adds a seccomp filter to the calling thread, which needs `no_new_privs` or `CAP_SYS_ADMIN`. Libraries for this set
/// `no_new_privs` themselves.
pub fn install_seccomp_filter(instructions: &[libc::sock_filter]) -> io::Result<()> {
    let len = instructions.len().try_into().map_err(io::Error::other)?;
    let program = libc::sock_fprog { len, filter: instructions.as_ptr().cast_mut() };
    // SAFETY: the program points to `len` instructions, which the kernel only copies.
    check(unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, 0, &raw const program) })
}

/// Gives the two signals that glibc keeps for its threads their default action. Its `posix_spawn` leaves them ignored, and
/// its `sigaction` refuses them. Only for a process with one thread.
pub fn reset_reserved_signals() -> io::Result<()> {
    // The kernel's `struct sigaction` with `SIG_DFL`, no flags and an empty mask.
    let default = [0_u64; 4];
    [32, 33].into_iter().try_for_each(|signal: i32| {
        // SAFETY: the kernel only reads the action, which is as long as it expects, and the old one is not asked for.
        check(unsafe { libc::syscall(libc::SYS_rt_sigaction, signal, &raw const default, 0_usize, size_of::<u64>()) })
    })
}

/// Brings up the loopback interface of the socket's network namespace.
pub fn set_loopback_up(socket: impl AsFd) -> io::Result<()> {
    let mut request = request_for("lo")?;
    request.ifr_ifru.ifru_flags = (libc::IFF_UP | libc::IFF_LOOPBACK) as libc::c_short;
    // SAFETY: the request lives across the call.
    check(
        unsafe { libc::ioctl(socket.as_fd().as_raw_fd(), libc::SIOCSIFFLAGS as libc::Ioctl, &raw const request) }
            .into(),
    )
}

/// Makes others wait in open(2) until this file is closed, or for `fs.lease-break-time`. Nobody else may have it open.
pub fn hold_back_readers(file: impl AsFd) -> io::Result<()> {
    const F_SETSIG: libc::c_int = 10;
    // The kernel tells of a reader by SIGIO, which would end the process. SIGURG is ignored.
    for (command, argument) in [(F_SETSIG, libc::SIGURG), (libc::F_SETLEASE, libc::F_WRLCK)] {
        // SAFETY: no memory is involved.
        check(unsafe { libc::fcntl(file.as_fd().as_raw_fd(), command, argument) }.into())?;
    }
    Ok(())
}

/// Sends a signal by its number. The libraries have no names for real-time signals.
pub fn send_signal(pid: i32, signal: i32) -> io::Result<()> {
    // SAFETY: no memory is involved.
    check(unsafe { libc::kill(pid, signal) }.into())
}

fn check(result: libc::c_long) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
