//! The internet checksum: computed in full (RFC 1071) and updated incrementally (RFC 1624, equation 3).

use abi::{Be16, Be32, Ip6};

/// The difference that replaced words make to a checksum.
///
/// Words are summed in memory order. The one's complement sum does not depend on byte order, as long as the
/// result is stored in the same order (RFC 1071, section 2 (B)).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Checksum(u32);

impl Checksum {
    #[inline(always)]
    pub const fn unchanged() -> Self {
        Self(0)
    }

    /// Accounts for a replaced 16-bit word.
    #[inline(always)]
    pub const fn replace16(self, old: Be16, new: Be16) -> Self {
        Self(self.0 + !old.raw() as u32 + new.raw() as u32)
    }

    /// Accounts for a replaced 32-bit word.
    #[inline(always)]
    pub const fn replace32(self, old: Be32, new: Be32) -> Self {
        let old = old.raw();
        let new = new.raw();
        Self(self.0 + !old as u16 as u32 + (!old >> 16) + new as u16 as u32 + (new >> 16))
    }

    /// Accounts for a replaced IPv6 address.
    #[inline(always)]
    pub const fn replace_ip6(self, old: Ip6, new: Ip6) -> Self {
        Self(self.0 + words(!old.high) + words(!old.low) + words(new.high) + words(new.low))
    }

    /// The difference alone, in the form that kernel helpers take.
    #[inline(always)]
    pub const fn sum(self) -> u32 {
        self.0
    }

    /// The new value of a checksum field.
    #[inline(always)]
    pub const fn apply(self, field: Be16) -> Be16 {
        Be16::from_raw(!folded(self.0 + !field.raw() as u32))
    }
}

/// What the checksum field of a TCP segment or UDP datagram of `len` bytes holds while a network card is yet to complete
/// it: the sum of the pseudo header.
#[inline(always)]
pub const fn partial_checksum(src: Be32, dst: Be32, proto: u8, len: u16) -> Be16 {
    pseudo_header(words((src.raw() as u64) << 32 | dst.raw() as u64), proto, len)
}

/// As [`partial_checksum`], behind an IPv6 header.
#[inline(always)]
pub const fn partial_checksum_v6(src: Ip6, dst: Ip6, proto: u8, len: u16) -> Be16 {
    pseudo_header(words(src.high) + words(src.low) + words(dst.high) + words(dst.low), proto, len)
}

#[inline(always)]
const fn pseudo_header(addresses: u32, proto: u8, len: u16) -> Be16 {
    Be16::from_raw(folded(addresses + Be16::new(proto as u16).raw() as u32 + Be16::new(len).raw() as u32))
}

/// A checksum for a UDP header without a payload that stays the same when a card completes it. `header` is the rest of
/// the header.
///
/// The card writes `-(header + field)`, so the field is half of `-header`. In one's complement, halving is a rotation.
#[inline(always)]
pub fn stable_udp_checksum(header: &[u8; 6]) -> Be16 {
    Be16::from_raw((!folded(sum(header))).rotate_right(1))
}

/// The sum of the four 16-bit words in `long`.
#[inline(always)]
pub(crate) const fn words(long: u64) -> u32 {
    const EVERY_OTHER: u64 = 0x0000_ffff_0000_ffff;
    let pairs = (long & EVERY_OTHER) + (long >> 16 & EVERY_OTHER);
    pairs as u32 + (pairs >> 32) as u32
}

/// The header checksum of an option-less IPv4 header whose checksum field is zero.
#[inline(always)]
pub(crate) fn of_ipv4(header: &[u8; 20]) -> Be16 {
    let mut sum = 0;
    let mut i = 0;
    while i < 20 {
        sum += u16::from_ne_bytes([header[i], header[i + 1]]) as u32;
        i += 2;
    }
    Be16::from_raw(!folded(sum))
}

/// The checksum of a TCP header without options and data, whose checksum field is zero.
#[inline(always)]
pub(crate) fn of_tcp(src: Be32, dst: Be32, header: &[u8; 20]) -> Be16 {
    let half = |address: Be32| (address.raw() & 0xffff) + (address.raw() >> 16);
    let mut sum = half(src) + half(dst) + Be16::new(6).raw() as u32 + Be16::new(20).raw() as u32;
    let mut i = 0;
    while i < 20 {
        sum += u16::from_ne_bytes([header[i], header[i + 1]]) as u32;
        i += 2;
    }
    Be16::from_raw(!folded(sum))
}

/// The checksum of an IPv6 packet's payload whose checksum field is zero (RFC 8200, section 8.1). `body` is
/// the first part of the payload; `more` is the sum of the rest, plus the length of the rest.
#[inline(always)]
pub(crate) fn of_ipv6<const N: usize>(src: Ip6, dst: Ip6, proto: u8, body: &[u8; N], more: u32) -> Be16 {
    let ends = words(src.high) + words(src.low) + words(dst.high) + words(dst.low);
    let length = Be16::new(N as u16).raw() as u32;
    Be16::from_raw(!folded(ends + length + Be16::new(proto as u16).raw() as u32 + more + sum(body)))
}

/// The sum of an even number of bytes, not folded.
#[inline(always)]
pub(crate) fn sum<const N: usize>(bytes: &[u8; N]) -> u32 {
    let mut sum = 0;
    let mut i = 0;
    while i < N {
        sum += u16::from_ne_bytes([bytes[i], bytes[i + 1]]) as u32;
        i += 2;
    }
    sum
}

/// The value for a checksum field, given the sum of all words with that field as zero.
#[inline(always)]
pub(crate) const fn finish(sum: u32) -> Be16 {
    Be16::from_raw(!folded(sum))
}

// Two folds are enough for any sum of fewer than 2^16 words.
#[inline(always)]
pub(crate) const fn folded(sum: u32) -> u16 {
    let sum = (sum & 0xffff) + (sum >> 16);
    ((sum & 0xffff) + (sum >> 16)) as u16
}
