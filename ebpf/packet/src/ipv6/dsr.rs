//! How an entry node tells a backend's node which of its own IPv6 addresses a client dialled, so that replies can go
//! straight to the client.
//!
//! The tunnel's headers have no room for such an address, and versions that know nothing of it must be able to read
//! them. So each frame carries half of it where they do not look: the option's last byte says which half, and the
//! inner MAC addresses hold it, which every receiver replaces. When a router returns the frame in an ICMP error, they
//! do not lead to the client. A flow's first packet has the first half, later ones the second.

use abi::{Be32, Ip6};

use crate::{Bytes, OUTER};

/// The halves of an address. Zero stands for a frame without any.
pub const FIRST_HALF: u8 = 1;
pub const SECOND_HALF: u8 = 2;

/// Where the frame says which half it carries.
const HALF_INDEX_AT: usize = OUTER - 1;

/// Adds half of the dialled address to a frame that is wrapped for the tunnel.
#[inline(always)]
pub fn put_dsr_half<B: Bytes + ?Sized>(frame: &mut B, dialled: Ip6, which: u8) -> Option<()> {
    let half = if which == FIRST_HALF { dialled.high } else { dialled.low };
    frame.put(HALF_INDEX_AT, [which])?;
    frame.put(OUTER, half.to_ne_bytes())?;
    frame.put(OUTER + 8, dialled.surrogate().to_bytes())
}

/// Which half a tunnelled frame carries.
#[inline(always)]
pub fn dsr_half_index<B: Bytes + ?Sized>(frame: &B) -> u8 {
    frame.get::<1>(HALF_INDEX_AT).map_or(0, |[which]| which)
}

/// The address as far as it is known after this frame, whose outer headers are gone already. `known` is what
/// earlier frames have said. A half that is not known yet is zero.
#[inline(always)]
pub fn merge_dsr_half<B: Bytes + ?Sized>(frame: &B, which: u8, known: Ip6) -> Option<Ip6> {
    let half = u64::from_ne_bytes(frame.get::<8>(0)?);
    let sum = Be32::from_bytes(frame.get::<4>(8)?);
    let (partial, merged) = if which == FIRST_HALF {
        (Ip6 { high: half, low: 0 }, Ip6 { high: half, ..known })
    } else {
        (Ip6 { high: 0, low: half }, Ip6 { low: half, ..known })
    };
    // Otherwise the other half is that of an address which the node had before.
    Some(if merged.surrogate() == sum { merged } else { partial })
}
