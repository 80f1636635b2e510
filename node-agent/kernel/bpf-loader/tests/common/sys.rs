//! System calls that tests need and aya lacks.
#![expect(unsafe_code, reason = "system calls without a wrapper")]

use std::{
    ffi::CString,
    io,
    os::{
        fd::{AsFd, AsRawFd, FromRawFd, OwnedFd},
        unix::ffi::OsStrExt,
    },
    path::{Path, PathBuf},
    ptr,
};

use aya::maps::{MapData, MapInfo, MapType};
use aya_obj::generated::{BPF_F_MMAPABLE, bpf_cmd};
use nix::{
    libc::{self, c_long},
    sys::mman::{MapFlags, ProtFlags, mmap, munmap},
};

/// A bpffs that is mounted nowhere. It vanishes with all its pins when it is dropped or the process ends.
pub struct PrivateBpffs(OwnedFd);

impl PrivateBpffs {
    pub fn new() -> Self {
        // linux/mount.h
        const CLOEXEC: c_long = 1;
        const FSCONFIG_CMD_CREATE: c_long = 6;
        const NONE: c_long = 0;
        // SAFETY: the only pointer is to a string literal, and `fsopen` and `fsmount` return new descriptors.
        unsafe {
            let context = owned(libc::syscall(libc::SYS_fsopen, c"bpf".as_ptr(), CLOEXEC));
            let context = context.as_raw_fd();
            checked(libc::syscall(libc::SYS_fsconfig, context, FSCONFIG_CMD_CREATE, NONE, NONE, NONE)).unwrap();
            Self(owned(libc::syscall(libc::SYS_fsmount, context, CLOEXEC, NONE)))
        }
    }

    pub fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }
}

/// Detaches a link at once. After its pin is removed, the kernel does so only some time later.
pub fn detach_link(pin: &Path) {
    let path = CString::new(pin.as_os_str().as_bytes()).unwrap();
    // SAFETY: the path outlives the call, which returns a new descriptor. The second command has no pointers.
    unsafe {
        let link = owned(bpf(bpf_cmd::BPF_OBJ_GET, &mut [path.as_ptr() as u64]));
        checked(bpf(bpf_cmd::BPF_LINK_DETACH, &mut [link.as_raw_fd() as u64])).unwrap();
    }
}

/// Runs a TC program, and returns its verdict and the frame. With `has_sum`, the frame comes with a card's sum over all
/// its bytes, and the run fails with `EBADMSG` unless the program keeps that right. That needs Linux 6.11.
pub fn run_tc(program: &impl AsFd, frame: &[u8], has_sum: bool) -> io::Result<(u32, Vec<u8>)> {
    const CHECKSUM_COMPLETE: u64 = 1 << 2;
    let mut out = vec![0_u8; 4096];
    let sizes = frame.len() as u64 | (out.len() as u64) << 32;
    let flags = if has_sum { CHECKSUM_COMPLETE } else { 0 };
    let program = program.as_fd().as_raw_fd() as u64;
    let mut run = [program, sizes, frame.as_ptr() as u64, out.as_mut_ptr() as u64, 0, 0, 0, 0, flags];
    // SAFETY: both buffers have the stated sizes.
    checked(unsafe { bpf(bpf_cmd::BPF_PROG_TEST_RUN, &mut run) })?;
    out.truncate((run[1] >> 32) as usize);
    Ok(((run[0] >> 32) as u32, out))
}

/// Returns a map to the state in which the kernel created it.
pub fn clear_map(pin: &Path) {
    let map = MapData::from_pin(pin).unwrap();
    let info = map.info().unwrap();
    match info.map_type().unwrap() {
        MapType::Array if info.map_flags() & BPF_F_MMAPABLE != 0 => zero_memory(&map, &info),
        MapType::Array | MapType::PerCpuArray => zero_entries(&map, &info),
        MapType::Hash | MapType::LruHash | MapType::PerCpuHash | MapType::LruPerCpuHash | MapType::LpmTrie => {
            delete_entries(&map, &info);
        }
        // The programs stay, rings are emptied by their reader, and storage goes with its socket.
        MapType::ProgramArray | MapType::RingBuf | MapType::SkStorage => {}
        other => unreachable!("cannot clear {}, a map of type {other:?}", pin.display()),
    }
}

/// Bytes that the values of an array take.
fn array_size(info: &MapInfo) -> usize {
    info.max_entries() as usize * (info.value_size() as usize).next_multiple_of(8)
}

fn zero_memory(map: &MapData, info: &MapInfo) {
    let len = array_size(info);
    let access = ProtFlags::PROT_READ | ProtFlags::PROT_WRITE;
    // SAFETY: the mapping is new and `len` bytes long. The loader's own mapping is not in use meanwhile.
    unsafe {
        let memory = mmap(None, len.try_into().unwrap(), access, MapFlags::MAP_SHARED, map.fd().as_fd(), 0).unwrap();
        ptr::write_bytes(memory.as_ptr().cast::<u8>(), 0, len);
        munmap(memory, len).unwrap();
    }
}

fn zero_entries(map: &MapData, info: &MapInfo) {
    let keys: Vec<u32> = (0..info.max_entries()).collect();
    let values = vec![0_u8; array_size(info) * aya::util::nr_cpus().unwrap().get() as usize];
    let count_and_map = u64::from(info.max_entries()) | descriptor(map) << 32;
    let mut batch = [0, 0, keys.as_ptr() as u64, values.as_ptr() as u64, count_and_map];
    // SAFETY: there is a key for each entry, and a value for each entry and CPU.
    checked(unsafe { bpf(bpf_cmd::BPF_MAP_UPDATE_BATCH, &mut batch) }).unwrap();
}

fn delete_entries(map: &MapData, info: &MapInfo) {
    let mut key = vec![0_u8; info.key_size() as usize];
    let key = key.as_mut_ptr() as u64;
    // SAFETY: both commands access only the key, which has the size of the map's keys.
    unsafe {
        while bpf(bpf_cmd::BPF_MAP_GET_NEXT_KEY, &mut [descriptor(map), 0, key]) == 0 {
            checked(bpf(bpf_cmd::BPF_MAP_DELETE_ELEM, &mut [descriptor(map), key])).unwrap();
        }
    }
    assert_eq!(io::Error::last_os_error().kind(), io::ErrorKind::NotFound);
}

fn descriptor(map: &MapData) -> u64 {
    map.fd().as_fd().as_raw_fd() as u64
}

/// `attributes` are the first little-endian words of `union bpf_attr`.
///
/// # Safety
/// The pointers among them must be valid for the command.
unsafe fn bpf(command: bpf_cmd, attributes: &mut [u64]) -> c_long {
    // SAFETY: the caller's promise.
    unsafe { libc::syscall(libc::SYS_bpf, command as c_long, attributes.as_mut_ptr(), size_of_val(attributes)) }
}

fn checked(result: c_long) -> io::Result<c_long> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

/// # Safety
/// `result` must be that of a system call which returns a new descriptor.
unsafe fn owned(result: c_long) -> OwnedFd {
    // SAFETY: the caller's promise.
    unsafe { OwnedFd::from_raw_fd(checked(result).unwrap() as i32) }
}
