//! Reads the start of a line, a word at a time. Branches are few, because the verifier follows each of them.

use abi::barrier_var_u64;
use abi::http::LINE_WORDS;

/// Bytes of a line that are read at once.
pub const WINDOW: usize = 8 * LINE_WORDS;
/// Longer numbers could overflow.
const DIGITS_MAX: u64 = 15;

/// [`WINDOW`] bytes as little-endian words.
pub type Window = [u64; LINE_WORDS];

/// A line of a message, or the start of a longer one.
pub struct Line {
    /// May go on beyond the line's end.
    pub window: Window,
    /// Bytes before the line feed, with the carriage return; [`WINDOW`] if there are more.
    pub len: u64,
    /// Sequence number of the first byte.
    pub seq: u32,
}

/// The digits at the start of 16 bytes.
pub struct Number {
    pub value: u64,
    pub digits: u64,
    /// The byte after the digits.
    pub terminator: u8,
}

impl Line {
    #[inline(always)]
    pub fn starts_with(&self, pattern: Pattern) -> bool {
        pattern.matches(&self.window)
    }

    #[inline(always)]
    pub fn first_byte(&self) -> u8 {
        self.window[0] as u8
    }

    #[inline(always)]
    pub fn is_empty(&self) -> bool {
        self.len == u64::from(self.first_byte() == b'\r')
    }

    /// Reads a number in base 10 or 16 that begins with this word of the window.
    #[inline(always)]
    pub fn number<const RADIX: u64>(&self, word: usize) -> Number {
        // A bit for each digit, counted from `0`.
        let letters = 0x3f << (b'A' - b'0') | 0x3f << (b'a' - b'0');
        let valid: u64 = if RADIX == 16 { 0x3ff | letters } else { 0x3ff };
        let mut low = self.window[word];
        let mut high = self.window[word + 1];
        let mut value = 0_u64;
        let mut digits = 0;
        while digits < DIGITS_MAX {
            let byte = low & 0xff;
            let index = byte.wrapping_sub(u64::from(b'0'));
            if barrier_var_u64(valid >> (index & 63) & is_zero(index >> 6)) == 0 {
                break;
            }
            // Letters have bit 6 set, and their low bits count from 1.
            value = value.wrapping_mul(RADIX).wrapping_add((byte & 0xf) + 9 * (byte >> 6));
            low = low >> 8 | high << 56;
            high >>= 8;
            digits += 1;
        }
        Number { value, digits, terminator: low as u8 }
    }
}

/// 1 if the value is zero, and 0 otherwise.
#[inline(always)]
fn is_zero(value: u64) -> u64 {
    barrier_var_u64((barrier_var_u64(value.wrapping_neg()) | value) >> 63) ^ 1
}

/// [`WINDOW`] if there is no newline.
#[inline(always)]
pub fn bytes_before_newline(window: &Window) -> u64 {
    const ONES: u64 = 0x0101_0101_0101_0101;
    let mut count = 0;
    let mut is_searching = 1;
    for word in window {
        let other = word ^ (ONES * b'\n' as u64);
        // The lowest set bit is the high bit of the first newline.
        let newlines = other.wrapping_sub(ONES) & !other & (ONES << 7);
        let before = barrier_var_u64(newlines.wrapping_sub(1)) & !newlines;
        let bytes = barrier_var_u64((before >> 7 & ONES).wrapping_mul(ONES) >> 56);
        count += bytes * is_searching;
        is_searching = barrier_var_u64(is_searching & bytes >> 3);
    }
    count
}

/// The beginning of a window. `?` stands for any byte.
#[derive(Clone, Copy)]
pub struct Pattern {
    bits: Window,
    mask: Window,
}

impl Pattern {
    pub const fn exact(text: &[u8]) -> Self {
        Self::new(text, 0xff)
    }

    pub const fn caseless(text: &[u8]) -> Self {
        Self::new(text, !0x20)
    }

    const fn new(text: &[u8], letter_mask: u8) -> Self {
        let mut pattern = Self { bits: [0; LINE_WORDS], mask: [0; LINE_WORDS] };
        let mut at = 0;
        while at < text.len() {
            let mask = match text[at] {
                b'?' => 0,
                byte if byte.is_ascii_alphabetic() => letter_mask,
                _ => 0xff,
            };
            pattern.bits[at / 8] |= ((text[at] & mask) as u64) << (at % 8 * 8);
            pattern.mask[at / 8] |= (mask as u64) << (at % 8 * 8);
            at += 1;
        }
        pattern
    }

    #[inline(always)]
    pub fn matches(&self, window: &Window) -> bool {
        let word = |at: usize| (window[at] & self.mask[at]) ^ self.bits[at];
        // The barrier keeps this a single branch.
        barrier_var_u64(word(0) | word(1) | word(2) | word(3) | word(4)) == 0
    }
}
