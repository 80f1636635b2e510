//! System calls that the libraries in use do not provide.
#![expect(unsafe_code, reason = "system calls")]

pub mod isolation;
pub mod nic;
pub mod probes;
pub mod scheduling;

use std::{
    ffi::CString,
    fs, io,
    os::{
        fd::{AsFd, AsRawFd, FromRawFd, OwnedFd},
        unix::ffi::OsStrExt,
    },
    path::Path,
    time::Duration,
};

use aya::Pod;
use nix::libc;

// Commands of bpf(2), from linux/bpf.h.
const BPF_MAP_LOOKUP_ELEM: libc::c_long = 1;
const BPF_MAP_UPDATE_ELEM: libc::c_long = 2;
const BPF_PROG_LOAD: libc::c_long = 5;
const BPF_OBJ_PIN: libc::c_long = 6;
const BPF_OBJ_GET: libc::c_long = 7;
const BPF_PROG_ATTACH: libc::c_long = 8;
const BPF_OBJ_GET_INFO_BY_FD: libc::c_long = 15;
const BPF_MAP_LOOKUP_BATCH: libc::c_long = 24;
const BPF_LINK_CREATE: libc::c_long = 28;
const BPF_LINK_UPDATE: libc::c_long = 29;
const BPF_LINK_DETACH: libc::c_long = 34;

/// Attach type of programs for socket lookups.
const BPF_SK_LOOKUP: u32 = 36;

/// For pinning, too.
#[repr(C)]
#[derive(Default)]
struct ObjGet {
    path: u64,
    fd: u32,
    flags: u32,
}

#[repr(C)]
#[derive(Default)]
struct InfoByFd {
    fd: u32,
    len: u32,
    info: u64,
}

#[repr(C)]
#[derive(Default)]
struct LinkCreate {
    program: u32,
    target: u32,
    kind: u32,
    flags: u32,
}

#[repr(C)]
#[derive(Default)]
struct LinkUpdate {
    link: u32,
    program: u32,
    flags: u32,
    old_program: u32,
}

/// Beginning of `struct bpf_link_info`, and of its part for XDP and tcx links.
#[repr(C)]
#[derive(Default)]
struct LinkInfo {
    kind: u32,
    id: u32,
    program: u32,
    pad: u32,
    ifindex: u32,
    attach_type: u32,
}

/// The kernel's estimate of the maximum clock error; `None` if the clock is not synchronized.
pub fn clock_error() -> Option<Duration> {
    // SAFETY: all zeroes is valid for this struct of numbers, and requests no change.
    let mut timex: libc::timex = unsafe { std::mem::zeroed() };
    // SAFETY: the kernel writes to the struct and to nothing else.
    let state = unsafe { libc::adjtimex(&raw mut timex) };
    let is_kept = (0..libc::TIME_ERROR).contains(&state) && timex.status & libc::STA_UNSYNC == 0;
    is_kept.then(|| Duration::from_micros(u64::try_from(timex.maxerror).unwrap_or(u64::MAX)))
}

/// How the process of a pidfd has ended. `None` until its parent has waited for it, and before Linux 6.15.
pub fn exit_status(pidfd: impl AsFd) -> Option<std::process::ExitStatus> {
    const PIDFD_GET_INFO: u32 = 0xc040_ff0b;
    const PIDFD_INFO_EXIT: u64 = 1 << 3;
    /// The first version of `struct pidfd_info`.
    #[repr(C)]
    #[derive(Default)]
    struct Info {
        mask: u64,
        cgroup: u64,
        ids: [u32; 11],
        status: i32,
    }
    let mut info = Info { mask: PIDFD_INFO_EXIT, ..Info::default() };
    // SAFETY: the request names the size of the struct, and the kernel writes no more than that.
    let result = unsafe { libc::ioctl(pidfd.as_fd().as_raw_fd(), PIDFD_GET_INFO as libc::Ioctl, &raw mut info) };
    (result == 0 && info.mask & PIDFD_INFO_EXIT != 0)
        .then(|| std::os::unix::process::ExitStatusExt::from_raw(info.status))
}

/// Reads a socket option. `value` contains the request and is overwritten by the result.
pub fn get_sockopt(socket: impl AsFd, level: libc::c_int, option: libc::c_int, value: &mut [u8]) -> io::Result<()> {
    let mut length = libc::socklen_t::try_from(value.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
    let socket = socket.as_fd().as_raw_fd();
    let start = value.as_mut_ptr().cast();
    let length = &raw mut length;
    // SAFETY: the kernel writes at most `length` bytes to the slice.
    match unsafe { libc::getsockopt(socket, level, option, start, length) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Length of the kernel's clock tick in nanoseconds, which is the resolution of its coarse clocks.
pub fn jiffy() -> u64 {
    let mut tick = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the kernel writes only to the struct; for an unknown clock it leaves it unchanged.
    unsafe { libc::clock_getres(libc::CLOCK_MONOTONIC_COARSE, &raw mut tick) };
    u64::try_from(tick.tv_nsec).unwrap_or_default()
}

/// Seconds of the clock that the programs read.
pub fn seconds() -> u32 {
    let mut now = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the kernel writes to the struct and to nothing else.
    unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC_COARSE, &raw mut now) };
    now.tv_sec as u32
}

/// Resets ignored signals to their default. `nohup` and shells may start this process with ignored
/// signals, and its children would inherit that. Signals used by Rust's runtime and by the C library
/// are not changed.
pub fn reset_signal_handlers() {
    let of_runtime = [libc::SIGPIPE, libc::SIGSEGV, libc::SIGBUS];
    for signal in (1..=libc::SIGRTMAX()).filter(|signal| !of_runtime.contains(signal)) {
        // SAFETY: the default disposition runs no code of ours; for numbers that have none the call fails and changes
        // nothing.
        unsafe { libc::signal(signal, libc::SIG_DFL) };
    }
}

#[repr(C)]
#[derive(Default)]
struct ProgLoad {
    kind: u32,
    len: u32,
    instructions: u64,
    license: u64,
}

#[repr(C)]
#[derive(Default)]
struct ProgAttach {
    target: u32,
    program: u32,
    kind: u32,
    flags: u32,
}

/// Loads a short BPF program.
pub fn load_program(kind: u32, instructions: &[u64]) -> io::Result<OwnedFd> {
    let len = u32::try_from(instructions.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
    let license = c"Apache-2.0".as_ptr() as u64;
    let mut attr = ProgLoad { kind, len, instructions: instructions.as_ptr() as u64, license };
    let fd = bpf(BPF_PROG_LOAD, &mut attr)?;
    // SAFETY: the call returned a new descriptor that nothing else owns.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Attaches a program to a cgroup, in addition to existing ones, until the cgroup is removed.
pub fn attach_to_cgroup(cgroup: impl AsFd, program: impl AsFd, kind: u32) -> io::Result<()> {
    const ALLOW_MULTI: u32 = 2;
    let mut attr = ProgAttach { target: raw(&cgroup), program: raw(&program), kind, flags: ALLOW_MULTI };
    bpf(BPF_PROG_ATTACH, &mut attr).map(drop)
}

/// Opens the object pinned at `path`.
pub fn pinned(path: &Path) -> io::Result<OwnedFd> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    let mut attr = ObjGet { path: path.as_ptr() as u64, ..ObjGet::default() };
    let fd = bpf(BPF_OBJ_GET, &mut attr)?;
    // SAFETY: the call returned a new descriptor that nothing else owns.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Attaches a program for socket lookups to a network namespace, by a link that is pinned at `path`. aya does not let
/// such a link be pinned.
pub fn attach_to_netns(netns: impl AsFd, program: impl AsFd, path: &Path) -> io::Result<()> {
    let mut attr = LinkCreate { program: raw(&program), target: raw(&netns), kind: BPF_SK_LOOKUP, flags: 0 };
    let fd = bpf(BPF_LINK_CREATE, &mut attr)?;
    // SAFETY: the call returned a new descriptor that nothing else owns.
    pin_link(unsafe { OwnedFd::from_raw_fd(fd) }, path)
}

pub fn pin_link(link: impl AsFd, path: &Path) -> io::Result<()> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    let mut attr = ObjGet { path: path.as_ptr() as u64, fd: raw(&link), ..ObjGet::default() };
    bpf(BPF_OBJ_PIN, &mut attr).map(drop)
}

/// Atomically replaces the program of a link.
pub fn update_link(link: impl AsFd, program: impl AsFd) -> io::Result<()> {
    let mut attr = LinkUpdate { link: raw(&link), program: raw(&program), ..LinkUpdate::default() };
    bpf(BPF_LINK_UPDATE, &mut attr).map(drop)
}

/// Detaches an XDP or tcx link immediately, even if other processes hold it.
pub fn detach_link(link: impl AsFd) -> io::Result<()> {
    bpf(BPF_LINK_DETACH, &mut raw(&link)).map(drop)
}

/// The interface that an XDP or tcx link is attached to; 0 once that interface is gone.
pub fn link_ifindex(link: impl AsFd) -> io::Result<u32> {
    link_info(link).map(|info| info.ifindex)
}

/// Id of a link's program.
pub fn link_program(link: impl AsFd) -> io::Result<u32> {
    link_info(link).map(|info| info.program)
}

fn link_info(link: impl AsFd) -> io::Result<LinkInfo> {
    let mut info = LinkInfo::default();
    let mut attr = InfoByFd { fd: raw(&link), len: size_of::<LinkInfo>() as u32, info: &raw mut info as u64 };
    bpf(BPF_OBJ_GET_INFO_BY_FD, &mut attr)?;
    Ok(info)
}

#[repr(C)]
#[derive(Default)]
struct Element {
    map: u32,
    pad: u32,
    key: u64,
    value: u64,
    flags: u64,
}

/// Reads an entry of a map whose keys and values have these types. Unlike aya's maps, this and [`map_update`] need no
/// exclusive access, so threads can share a descriptor.
pub fn map_lookup<K: Pod, V: Pod + Default>(map: impl AsFd, key: &K) -> io::Result<Option<V>> {
    let mut value = V::default();
    let mut attr =
        Element { map: raw(&map), key: &raw const *key as u64, value: &raw mut value as u64, ..Element::default() };
    match bpf(BPF_MAP_LOOKUP_ELEM, &mut attr) {
        Ok(_) => Ok(Some(value)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

pub fn map_update<K: Pod, V: Pod>(map: impl AsFd, key: &K, value: &V) -> io::Result<()> {
    let key = &raw const *key as u64;
    let value = &raw const *value as u64;
    bpf(BPF_MAP_UPDATE_ELEM, &mut Element { map: raw(&map), key, value, ..Element::default() }).map(drop)
}

#[repr(C)]
#[derive(Default)]
struct Batch {
    in_batch: u64,
    out_batch: u64,
    keys: u64,
    values: u64,
    count: u32,
    map: u32,
    flags: [u64; 2],
}

/// Reads a hash table in batches until `enough` entries were seen. Returns the number of buckets read: the kernel's
/// batch cursor is the index of the next bucket. One call for each entry would take seconds for a large table.
pub fn each_entry<K: Pod + Default, V: Pod + Default>(
    map: impl AsFd,
    enough: usize,
    mut visit: impl FnMut(K, V),
) -> io::Result<u32> {
    const BATCH_LEN: usize = 4_096;
    let mut keys = vec![K::default(); BATCH_LEN];
    let mut values = vec![V::default(); BATCH_LEN];
    let mut cursor = 0_u32;
    let mut next = 0_u32;
    let mut is_first = true;
    let mut seen = 0;
    loop {
        let mut attr = Batch {
            in_batch: if is_first { 0 } else { &raw const cursor as u64 },
            out_batch: &raw mut next as u64,
            keys: keys.as_mut_ptr() as u64,
            values: values.as_mut_ptr() as u64,
            count: BATCH_LEN as u32,
            map: raw(&map),
            ..Batch::default()
        };
        let read = bpf(BPF_MAP_LOOKUP_BATCH, &mut attr);
        let is_last = match read {
            Ok(_) => false,
            Err(error) if error.kind() == io::ErrorKind::NotFound => true,
            Err(error) => return Err(error),
        };
        keys.iter().zip(&values).take(attr.count as usize).for_each(|(key, value)| visit(*key, *value));
        seen += attr.count as usize;
        if is_last || seen >= enough {
            return Ok(next);
        }
        (cursor, is_first) = (next, false);
    }
}

fn raw(fd: &impl AsFd) -> u32 {
    fd.as_fd().as_raw_fd().cast_unsigned()
}

fn bpf<T>(command: libc::c_long, attr: &mut T) -> io::Result<i32> {
    // SAFETY: `attr` is a prefix of `union bpf_attr` of the given size; what it points to lives across the call.
    let result = unsafe { libc::syscall(libc::SYS_bpf, command, &raw mut *attr, size_of::<T>()) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result as i32) }
}

/// Effective capabilities of this thread as a bit set; empty if `/proc` cannot be read.
pub fn effective_capabilities() -> u64 {
    let status = fs::read_to_string("/proc/thread-self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    line.and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok()).unwrap_or(0)
}

/// Cookie of the network namespace that `socket` is in.
pub fn socket_netns_cookie(socket: impl AsFd) -> io::Result<u64> {
    cookie(socket, libc::SO_NETNS_COOKIE)
}

/// The number by which eBPF programs know `socket`.
pub fn socket_cookie(socket: impl AsFd) -> io::Result<u64> {
    cookie(socket, libc::SO_COOKIE)
}

fn cookie(socket: impl AsFd, option: libc::c_int) -> io::Result<u64> {
    let mut cookie = 0_u64;
    let mut len = size_of::<u64>() as libc::socklen_t;
    let fd = socket.as_fd().as_raw_fd();
    // SAFETY: the buffer is as long as `len` says.
    let result = unsafe { libc::getsockopt(fd, libc::SOL_SOCKET, option, (&raw mut cookie).cast(), &raw mut len) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(cookie) }
}

/// Sets an ethtool option that has a single value.
pub fn ethtool_set(socket: impl AsFd, interface: &str, command: u32, value: u32) -> io::Result<()> {
    #[repr(C)]
    struct Value {
        command: u32,
        value: u32,
    }
    ethtool(socket, interface, &mut Value { command, value })
}

/// Packet fields by which an interface distributes UDP flows over its queues: `RXH_` bits of
/// linux/ethtool.h.
pub fn ethtool_udp_rss_fields(socket: impl AsFd, interface: &str) -> io::Result<u64> {
    const GET_RX_FLOW_HASH: u32 = 0x29;
    const UDP_OVER_IPV4: u32 = 2;
    /// Beginning of `struct ethtool_rxnfc`, the only part that this command uses.
    #[repr(C)]
    struct RxFlowHash {
        command: u32,
        flows: u32,
        by: u64,
    }
    let mut spread = RxFlowHash { command: GET_RX_FLOW_HASH, flows: UDP_OVER_IPV4, by: 0 };
    ethtool(socket, interface, &mut spread).map(|()| spread.by)
}

/// Number of 32-bit words with an interface's offload flags.
const WORDS: usize = 2;

/// The enabled offloads of an interface as bits.
#[derive(Clone, Copy, Debug, Default)]
pub struct Offloads(pub [u32; WORDS]);

impl Offloads {
    pub fn has(&self, bit: usize) -> bool {
        self.0.get(bit / 32).is_some_and(|word| word >> (bit % 32) & 1 == 1)
    }
}

pub fn ethtool_offloads(socket: impl AsFd, interface: &str) -> io::Result<Offloads> {
    const GET_FEATURES: u32 = 0x3a;
    /// `struct ethtool_gfeatures` with all blocks of current kernels. The third word of each contains the
    /// enabled features.
    #[repr(C)]
    struct Features {
        command: u32,
        blocks: u32,
        words: [[u32; 4]; WORDS],
    }
    let mut features = Features { command: GET_FEATURES, blocks: WORDS as u32, words: [[0; 4]; WORDS] };
    ethtool(socket, interface, &mut features).map(|()| Offloads(features.words.map(|block| block[2])))
}

/// Names of the offloads, in the order of their bits.
pub fn ethtool_feature_names(socket: impl AsFd + Copy, interface: &str) -> io::Result<Vec<String>> {
    const GET_SET_INFO: u32 = 0x37;
    const GET_STRINGS: u32 = 0x1b;
    const FEATURES: u32 = 4;
    const NAMES_MAX: usize = 32 * WORDS;
    /// `struct ethtool_sset_info` for one set.
    #[repr(C)]
    struct Info {
        command: u32,
        reserved: u32,
        sets: u64,
        count: u32,
    }
    #[repr(C)]
    struct Names {
        command: u32,
        set: u32,
        count: u32,
        names: [[u8; 32]; NAMES_MAX],
    }
    let mut info = Info { command: GET_SET_INFO, reserved: 0, sets: 1 << FEATURES, count: 0 };
    ethtool(socket, interface, &mut info)?;
    // The kernel writes all names, regardless of the buffer's size.
    if info.count as usize > NAMES_MAX {
        return Err(io::ErrorKind::Unsupported.into());
    }
    let mut found = Names { command: GET_STRINGS, set: FEATURES, count: info.count, names: [[0; 32]; NAMES_MAX] };
    ethtool(socket, interface, &mut found)?;
    let text = |name: &[u8; 32]| String::from_utf8_lossy(name).trim_end_matches('\0').to_owned();
    Ok(found.names.iter().take(found.count as usize).map(text).collect())
}

/// Asks for features to be on or off, by their bits. The kernel reports success even if the driver does not allow a change.
pub fn ethtool_set_features(
    socket: impl AsFd,
    interface: &str,
    changes: impl IntoIterator<Item = (usize, bool)>,
) -> io::Result<()> {
    const SET_FEATURES: u32 = 0x3b;
    /// `struct ethtool_sfeatures`: for each block the bits to change and their new values.
    #[repr(C)]
    struct Features {
        command: u32,
        blocks: u32,
        words: [[u32; 2]; WORDS],
    }
    let mut features = Features { command: SET_FEATURES, blocks: WORDS as u32, words: [[0; 2]; WORDS] };
    for (bit, on) in changes {
        let [changed, values] = features.words.get_mut(bit / 32).ok_or(io::ErrorKind::Unsupported)?;
        *changed |= 1 << (bit % 32);
        *values |= u32::from(on) << (bit % 32);
    }
    ethtool(socket, interface, &mut features)
}

pub fn interface_mtu(socket: impl AsFd, interface: &str) -> io::Result<i32> {
    let mut of_interface = request_for(interface)?;
    // SAFETY: the request lives across the call, which fills the field that is read.
    unsafe {
        let result = libc::ioctl(socket.as_fd().as_raw_fd(), libc::SIOCGIFMTU as libc::Ioctl, &raw mut of_interface);
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(of_interface.ifr_ifru.ifru_mtu) }
    }
}

fn request_for(interface: &str) -> io::Result<libc::ifreq> {
    if interface.len() >= libc::IFNAMSIZ {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    // SAFETY: plain integers and a pointer: all zeroes is valid.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (slot, byte) in request.ifr_name.iter_mut().zip(interface.bytes()) {
        *slot = byte as libc::c_char;
    }
    Ok(request)
}

/// Sends an ethtool request. `request` must begin with the command, and have the length that it
/// requires.
fn ethtool<T>(socket: impl AsFd, interface: &str, request: &mut T) -> io::Result<()> {
    let mut of_interface = request_for(interface)?;
    of_interface.ifr_ifru.ifru_data = (&raw mut *request).cast();
    let fd = socket.as_fd().as_raw_fd();
    // SAFETY: the request and what it points to live across the call.
    let result = unsafe { libc::ioctl(fd, libc::SIOCETHTOOL as libc::Ioctl, &raw mut of_interface) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
