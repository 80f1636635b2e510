//! Reads the rules of iptables: its extensions, which both of its back ends use, and the tables of iptables-legacy.

mod extensions;
mod legacy;

pub use extensions::Extension;
pub use legacy::LegacyTable;

/// The kernel's structures are in the machine's byte order. What lies beyond their end is zero.
fn bytes_at<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    bytes.get(at..).and_then(<[u8]>::first_chunk).copied().unwrap_or([0; N])
}

fn u8_at(bytes: &[u8], at: usize) -> u8 {
    u8::from_ne_bytes(bytes_at(bytes, at))
}

fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_ne_bytes(bytes_at(bytes, at))
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_ne_bytes(bytes_at(bytes, at))
}

/// The offsets of the source and of the destination in the IP header, and their length.
fn address_fields(is_ipv6: bool) -> ([u32; 2], u32) {
    if is_ipv6 { ([8, 24], 16) } else { ([12, 16], 4) }
}
