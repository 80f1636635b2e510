//! DSR over IPv6: how the entry node passes the original destination to the backend's node, so that replies can go
//! directly to the client.
//!
//! The tunnel headers have no space for an IPv6 address, and older releases must still be able to parse them. So each
//! frame carries half of it in bytes that they ignore: the option's last byte says which half, and the inner MAC
//! addresses, which every receiver overwrites, hold it. When a router returns such a frame in an ICMP error, those MAC
//! addresses are therefore not the client's. A flow's first packet has the first half, later ones the second.

use abi::{Be32, Ip6};

use crate::{Bytes, OUTER};

/// The halves of an address. Zero means that the frame carries none.
pub const FIRST_HALF: u8 = 1;
pub const SECOND_HALF: u8 = 2;

/// Where the frame says which half it carries.
const HALF_INDEX_AT: usize = OUTER - 1;

/// Adds half of the original destination to a frame that is wrapped for the tunnel.
#[inline(always)]
pub fn put_dsr_half<B: Bytes + ?Sized>(frame: &mut B, original_dst: Ip6, which: u8) -> Option<()> {
    let half = if which == FIRST_HALF { original_dst.high } else { original_dst.low };
    frame.put(HALF_INDEX_AT, [which])?;
    frame.put(OUTER, half.to_ne_bytes())?;
    frame.put(OUTER + 8, original_dst.surrogate().to_bytes())
}

/// Which half a tunnelled frame carries.
#[inline(always)]
pub fn dsr_half_index<B: Bytes + ?Sized>(frame: &B) -> u8 {
    frame.get::<1>(HALF_INDEX_AT).map_or(0, |[which]| which)
}

/// Merges the half in this decapsulated frame into `known`, the result of earlier frames. A half that is not known yet
/// is zero.
#[inline(always)]
pub fn merge_dsr_half<B: Bytes + ?Sized>(frame: &B, which: u8, known: Ip6) -> Option<Ip6> {
    let half = u64::from_ne_bytes(frame.get::<8>(0)?);
    let sum = Be32::from_bytes(frame.get::<4>(8)?);
    let (partial, merged) = if which == FIRST_HALF {
        (Ip6 { high: half, low: 0 }, Ip6 { high: half, ..known })
    } else {
        (Ip6 { high: 0, low: half }, Ip6 { low: half, ..known })
    };
    // If the surrogate does not match, the other half belongs to an address that the node had before.
    Some(if merged.surrogate() == sum { merged } else { partial })
}
