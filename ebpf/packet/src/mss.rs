//! The TCP maximum segment size (MSS) option of a SYN (RFC 9293, section 3.7.1).

use abi::Be16;

use crate::{Bytes, Checksum, TCP};

/// How many options are searched for the MSS; every stack in use sends it first.
const OPTIONS_MAX: usize = 5;
const END: u8 = 0;
const NO_OPERATION: u8 = 1;
const MSS: u8 = 2;

/// The value of a segment's MSS option, and its place in the frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mss {
    pub at: usize,
    pub value: Be16,
    /// The value starts at an odd byte of the segment, so the checksum sees its bytes swapped.
    odd: bool,
}

impl Mss {
    /// The old and the new value as the segment's checksum counts them.
    #[inline(always)]
    pub const fn words(&self, new: Be16) -> (Be16, Be16) {
        (self.word(self.value), self.word(new))
    }

    #[inline(always)]
    const fn word(&self, value: Be16) -> Be16 {
        if self.odd { Be16::from_raw(value.raw().swap_bytes()) } else { value }
    }
}

/// The MSS option of the segment whose TCP header is at `at`.
#[inline(always)]
pub fn find_mss<B: Bytes + ?Sized>(frame: &B, at: usize) -> Option<Mss> {
    let [offset] = frame.get::<1>(at + 12)?;
    let end = (offset >> 4) as usize * 4;
    let mut option = TCP;
    let mut attempt = 0;
    while attempt < OPTIONS_MAX {
        if option > 56 || option + 4 > end {
            return None;
        }
        let [kind, len, high, low] = frame.get::<4>(at + option)?;
        option += match kind {
            MSS if len == 4 => {
                let value = Be16::from_bytes([high, low]);
                return Some(Mss { at: at + option + 2, value, odd: option & 1 != 0 });
            }
            NO_OPERATION => 1,
            END | MSS => return None,
            _ if len < 2 => return None,
            _ => len as usize,
        };
        attempt += 1;
    }
    None
}

/// Lowers the MSS of the SYN whose TCP header is at `at` to `max`. A SYN without the option is left alone: its sender
/// takes only the smallest segments anyway.
#[inline(always)]
pub fn clamp_mss<B: Bytes + ?Sized>(frame: &mut B, at: usize, max: u16) -> Option<()> {
    let Some(mss) = find_mss(frame, at).filter(|mss| mss.value.get() > max) else { return Some(()) };
    let (old, new) = mss.words(Be16::new(max));
    let sum = Be16::from_bytes(frame.get::<2>(at + 16)?);
    frame.put(at + 16, Checksum::unchanged().replace16(old, new).apply(sum).to_bytes())?;
    frame.put(mss.at, max.to_be_bytes())
}
