//! System calls that concern a network card's driver: its identity, queues and statistics, and a trial XDP program.

use std::{
    io,
    os::fd::{AsFd, FromRawFd, OwnedFd},
};

use super::{BPF_LINK_CREATE, BPF_PROG_LOAD, LinkCreate, ProgLoad, bpf, ethtool, raw};

// linux/ethtool.h
const GET_DRIVER_INFO: u32 = 0x03;
const GET_STRINGS: u32 = 0x1b;
const GET_STATISTICS: u32 = 0x1d;
const GET_CHANNELS: u32 = 0x3c;
const SET_CHANNELS: u32 = 0x3d;
const STRINGS_OF_STATISTICS: u32 = 1;
const STRING_BYTES: usize = 32;

/// Buffer capacity in statistics. Most kernels write all that the driver has at that moment, whatever the buffer's
/// size, so this is several times what a NIC with the most queues has. Untouched pages cost nothing.
const STATISTICS_MAX: usize = 1 << 17;

/// `struct ethtool_drvinfo`.
#[repr(C)]
#[derive(Default)]
pub struct DriverInfo {
    command: u32,
    driver: [u8; STRING_BYTES],
    version: [u8; STRING_BYTES],
    other_versions: [[u8; STRING_BYTES]; 3],
    reserved: [u32; 4],
    statistics: u32,
    other_lengths: [u32; 3],
}

impl DriverInfo {
    pub fn read(socket: impl AsFd, interface: &str) -> io::Result<Self> {
        let mut info = Self { command: GET_DRIVER_INFO, ..Self::default() };
        ethtool(socket, interface, &mut info).map(|()| info)
    }

    pub fn driver(&self) -> String {
        text(&self.driver)
    }

    pub fn version(&self) -> String {
        text(&self.version)
    }
}

/// `struct ethtool_channels`. The counts are in the order receive, transmit, other, combined.
#[repr(C)]
#[derive(Default)]
pub struct Channels {
    command: u32,
    pub max: [u32; 4],
    pub used: [u32; 4],
}

impl Channels {
    pub fn read(socket: impl AsFd, interface: &str) -> io::Result<Self> {
        let mut channels = Self { command: GET_CHANNELS, ..Self::default() };
        ethtool(socket, interface, &mut channels).map(|()| channels)
    }

    pub fn write(self, socket: impl AsFd, interface: &str) -> io::Result<()> {
        ethtool(socket, interface, &mut Self { command: SET_CHANNELS, ..self })
    }
}

/// The driver's counters by name, as `ethtool -S` lists them.
pub fn statistics(socket: impl AsFd + Copy, interface: &str) -> io::Result<Vec<(String, u64)>> {
    match DriverInfo::read(socket, interface)?.statistics as usize {
        0 => return Ok(Vec::new()),
        count if count > STATISTICS_MAX / 2 => return Err(io::ErrorKind::Unsupported.into()),
        _ => {}
    }
    let names =
        list::<{ 12 + STATISTICS_MAX * STRING_BYTES }>(socket, interface, &[GET_STRINGS, STRINGS_OF_STATISTICS])?;
    let values = list::<{ 8 + STATISTICS_MAX * 8 }>(socket, interface, &[GET_STATISTICS])?;
    let (Some((count, names)), Some((same, values))) =
        (names[8..].split_first_chunk(), values[4..].split_first_chunk())
    else {
        return Err(io::ErrorKind::InvalidData.into());
    };
    if u32::from_ne_bytes(*count) != u32::from_ne_bytes(*same) {
        // The number of queues has changed between the two calls.
        return Err(io::ErrorKind::Interrupted.into());
    }
    let both = names.as_chunks().0.iter().zip(values.as_chunks().0).take(u32::from_ne_bytes(*count) as usize);
    Ok(both.map(|(name, value)| (text(name), u64::from_ne_bytes(*value))).collect())
}

/// Sends a request whose answer is the request's `header`, a count, and that many entries.
fn list<const BYTES: usize>(socket: impl AsFd, interface: &str, header: &[u32]) -> io::Result<Box<[u8; BYTES]>> {
    let mut buffer: Box<[u8; BYTES]> = vec![0; BYTES].try_into().map_err(|_| io::ErrorKind::InvalidInput)?;
    buffer.iter_mut().zip(header.iter().flat_map(|word| word.to_ne_bytes())).for_each(|(slot, byte)| *slot = byte);
    ethtool(socket, interface, &mut *buffer).map(|()| buffer)
}

fn text(bytes: &[u8; STRING_BYTES]) -> String {
    String::from_utf8_lossy(bytes.split(|byte| *byte == 0).next().unwrap_or_default()).into_owned()
}

/// Loads an XDP program that passes every frame. `has_frags`: it declares that it handles multi-buffer frames.
pub fn load_xdp_pass(has_frags: bool) -> io::Result<OwnedFd> {
    const TYPE_XDP: u32 = 6;
    const HAS_FRAGS: u32 = 1 << 5;
    /// `r0 = XDP_PASS; exit`
    static INSTRUCTIONS: [u64; 2] = [0x0000_0002_0000_00b7, 0x95];
    #[repr(C)]
    struct WithFlags {
        start: ProgLoad,
        log_and_kernel_version: [u32; 5],
        flags: u32,
    }
    let instructions = INSTRUCTIONS.as_ptr() as u64;
    let license = c"Apache-2.0".as_ptr() as u64;
    let start = ProgLoad { kind: TYPE_XDP, len: INSTRUCTIONS.len() as u32, instructions, license };
    let flags = if has_frags { HAS_FRAGS } else { 0 };
    let fd = bpf(BPF_PROG_LOAD, &mut WithFlags { start, log_and_kernel_version: [0; 5], flags })?;
    // SAFETY: the call returned a new descriptor that nothing else owns.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Attaches an XDP program in native mode until the returned link is closed. Never replaces another program.
pub fn link_native_xdp(ifindex: u32, program: impl AsFd) -> io::Result<OwnedFd> {
    const ATTACH_XDP: u32 = 37;
    const DRIVER_MODE: u32 = 1 << 2;
    let mut attr = LinkCreate { program: raw(&program), target: ifindex, kind: ATTACH_XDP, flags: DRIVER_MODE };
    let fd = bpf(BPF_LINK_CREATE, &mut attr)?;
    // SAFETY: the call returned a new descriptor that nothing else owns.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}
