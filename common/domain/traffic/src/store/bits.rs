//! Bit strings, with exponential-Golomb and Rice codes for numbers.

/// The largest number that can be written.
pub(super) const NUMBER_MAX: u64 = (1 << 54) - 1;
/// A Rice code with so many leading zeros continues as an exponential-Golomb code, which bounds its length.
const RICE_ESCAPE: u32 = 10;

#[derive(Default)]
pub(super) struct BitWriter {
    bytes: Vec<u8>,
    /// Fewer than eight bits that are not in `bytes` yet, lowest first.
    pending: u64,
    pending_bits: u32,
}

/// Reads zeros past the end, so damaged input yields wrong numbers but no panic.
pub(super) struct BitReader<'a> {
    bytes: &'a [u8],
    position: usize,
}

impl BitWriter {
    /// Writes the lowest `count` bits, at most 56.
    pub fn bits(&mut self, value: u64, count: u32) {
        self.pending |= (value & mask(count)) << self.pending_bits;
        self.pending_bits += count;
        let whole = self.pending_bits / 8;
        let length = self.bytes.len();
        // Copying a whole word and cutting it back is faster than copying a varying number of bytes.
        self.bytes.extend_from_slice(&self.pending.to_le_bytes());
        self.bytes.truncate(length + whole as usize);
        self.pending >>= 8 * whole;
        self.pending_bits %= 8;
    }

    /// Writes a number in a code that suits values around 2 to the power of `order`.
    pub fn number(&mut self, value: u64, order: u32) {
        let shifted = value + (1 << order);
        let zeros = shifted.ilog2() - order;
        self.bits(1 << zeros, zeros + 1);
        self.bits(shifted, zeros + order);
    }

    /// Like [`BitWriter::number`], but shorter if few values are far from the typical one.
    pub fn rice(&mut self, value: u64, order: u32) {
        let zeros = value >> order;
        if zeros < RICE_ESCAPE.into() {
            self.bits(1 << zeros, zeros as u32 + 1);
            self.bits(value, order);
        } else {
            self.bits(0, RICE_ESCAPE);
            self.number(value, order);
        }
    }

    pub fn clear(&mut self) {
        self.bytes.clear();
        (self.pending, self.pending_bits) = (0, 0);
    }

    /// Pads to a whole byte.
    pub fn finish(&mut self) -> &[u8] {
        self.bits(0, (8 - self.pending_bits) % 8);
        &self.bytes
    }
}

/// The length of what [`BitWriter::rice`] writes.
pub(super) fn rice_bits(value: u64, order: u32) -> u32 {
    match value >> order {
        zeros if zeros < RICE_ESCAPE.into() => zeros as u32 + 1 + order,
        _ => RICE_ESCAPE + 2 * (value + (1 << order)).ilog2() - order + 1,
    }
}

impl<'a> BitReader<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, position: 0 }
    }

    pub fn bits(&mut self, count: u32) -> u64 {
        let value = self.peek() & mask(count);
        self.position += count as usize;
        value
    }

    pub fn number(&mut self, order: u32) -> u64 {
        let zeros = self.peek().trailing_zeros();
        if zeros + order > 56 {
            self.position = self.bytes.len() * 8;
            return 0;
        }
        self.position += zeros as usize + 1;
        (self.bits(zeros + order) | 1 << (zeros + order)) - (1 << order)
    }

    pub fn rice(&mut self, order: u32) -> u64 {
        let zeros = self.peek().trailing_zeros();
        if zeros >= RICE_ESCAPE {
            self.position += RICE_ESCAPE as usize;
            return self.number(order);
        }
        self.position += zeros as usize + 1;
        u64::from(zeros) << order | self.bits(order)
    }

    /// At least the next 57 bits.
    fn peek(&self) -> u64 {
        let rest = self.bytes.get(self.position / 8..).unwrap_or_default();
        let word = match rest.first_chunk() {
            Some(word) => u64::from_le_bytes(*word),
            None => rest.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte)),
        };
        word >> (self.position % 8)
    }
}

fn mask(count: u32) -> u64 {
    (1 << count) - 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_survive_in_the_predicted_length() {
        let values = [0, 1, 2, 7, 8, 255, 1 << 31, NUMBER_MAX];
        let cases: Vec<(u64, u32)> =
            values.iter().flat_map(|value| [0, 1, 5, 30].map(|order| (*value, order))).collect();
        let mut writer = BitWriter::default();
        cases.iter().for_each(|(value, order)| writer.rice(*value, *order));
        let bits: u32 = cases.iter().map(|(value, order)| rice_bits(*value, *order)).sum();
        let bytes = writer.finish();
        assert_eq!(bytes.len(), bits.div_ceil(8) as usize);
        let mut reader = BitReader::new(bytes);
        assert!(cases.iter().all(|(value, order)| reader.rice(*order) == *value));
    }
}
