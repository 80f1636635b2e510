//! A bzip2 decoder. The crates that decode concatenated streams, as `pbzip2` writes them, have a licence that
//! `deny.toml` does not allow.
//!
//! ```text
//!  bits ─Huffman─► symbols ─zero runs, move-to-front─► block ─inverse Burrows-Wheeler─► run lengths ─► bytes
//! ```
//!
//! Memory is bounded by the largest block, about 6 MB with its index.

use std::io::{self, BufRead, Read};

const BLOCK_MAGIC: u64 = 0x3141_5926_5359;
const END_MAGIC: u64 = 0x1772_4538_5090;
const CODE_BITS_MAX: usize = 20;
/// The Huffman table may change after this many symbols.
const GROUP_SYMBOLS: usize = 50;
/// After this many equal bytes, the next one counts further repetitions.
const RUN_BYTES: u8 = 4;

pub struct Decoder<R> {
    bits: Bits<R>,
    /// The current stream's limit; `None` between streams.
    block_bytes_max: Option<usize>,
    has_started: bool,
    stream_crc: u32,
    block: Block,
}

impl<R: BufRead> Decoder<R> {
    pub fn new(from: R) -> Self {
        let bits = Bits { from, buffer: 0, count: 0 };
        Self { bits, block_bytes_max: None, has_started: false, stream_crc: 0, block: Block::default() }
    }

    /// Loads the next block; `false` at the end of the last stream.
    fn next_block(&mut self) -> io::Result<bool> {
        loop {
            let bytes_max = match self.block_bytes_max {
                Some(bytes_max) => bytes_max,
                None if self.has_started && self.bits.from.fill_buf()?.is_empty() => return Ok(false),
                None => self.stream_header()?,
            };
            let (magic, crc) = (self.bits.take(48)?, self.bits.take(32)? as u32);
            match magic {
                BLOCK_MAGIC => {
                    self.stream_crc = self.stream_crc.rotate_left(1) ^ crc;
                    let encoded = read_block(&mut self.bits, bytes_max)?;
                    self.block = Block { encoded: encoded.into_iter(), expected_crc: crc, ..Block::default() };
                    return Ok(true);
                }
                // A stream is padded to whole bytes.
                END_MAGIC if crc == self.stream_crc => (self.block_bytes_max, self.bits.count) = (None, 0),
                END_MAGIC => return Err(corrupt("stream checksum mismatch")),
                _ => return Err(corrupt("invalid block header")),
            }
        }
    }

    fn stream_header(&mut self) -> io::Result<usize> {
        let [b'B', b'Z', b'h', level @ b'1'..=b'9'] = (self.bits.take(32)? as u32).to_be_bytes() else {
            return Err(corrupt("invalid stream header"));
        };
        (self.has_started, self.stream_crc) = (true, 0);
        Ok(*self.block_bytes_max.insert(usize::from(level - b'0') * 100_000))
    }
}

impl<R: BufRead> Read for Decoder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let count = buffer.iter_mut().zip(&mut self.block).map(|(slot, byte)| *slot = byte).count();
            if count > 0 || buffer.is_empty() {
                return Ok(count);
            }
            if self.block.crc != self.block.expected_crc {
                return Err(corrupt("block checksum mismatch"));
            }
            if !self.next_block()? {
                return Ok(0);
            }
        }
    }
}

/// The bytes of a block. Runs are expanded while they are read, because they can make it 50 times as large.
#[derive(Default)]
struct Block {
    encoded: std::vec::IntoIter<u8>,
    last: u8,
    equal: u8,
    repeats: u8,
    crc: u32,
    expected_crc: u32,
}

impl Iterator for Block {
    type Item = u8;

    fn next(&mut self) -> Option<u8> {
        if self.equal == RUN_BYTES {
            (self.repeats, self.equal) = (self.encoded.next()?, 0);
        }
        if self.repeats > 0 {
            self.repeats -= 1;
        } else {
            let byte = self.encoded.next()?;
            self.equal = if byte == self.last { self.equal + 1 } else { 1 };
            self.last = byte;
        }
        let state = !self.crc;
        self.crc = !(state << 8 ^ CRC_TABLE[usize::from((state >> 24) as u8 ^ self.last)]);
        Some(self.last)
    }
}

/// CRC-32 with the most significant bit first, unlike gzip's.
static CRC_TABLE: [u32; 256] = {
    let (mut table, mut step) = ([0; 256], 0);
    while step < 256 * 8 {
        let crc = if step % 8 == 0 { (step as u32 / 8) << 24 } else { table[step / 8] };
        table[step / 8] = crc << 1 ^ if crc >> 31 == 1 { 0x04c1_1db7 } else { 0 };
        step += 1;
    }
    table
};

fn read_block(bits: &mut Bits<impl BufRead>, bytes_max: usize) -> io::Result<Vec<u8>> {
    if bits.flag()? {
        return Err(corrupt("randomized blocks of bzip2 0.9.0 are not supported"));
    }
    let origin = bits.take(24)? as usize;
    let alphabet = read_alphabet(bits)?;
    let table_count = bits.take(3)? as usize;
    if alphabet.is_empty() || !(2..=6).contains(&table_count) {
        return Err(corrupt("invalid block header"));
    }
    let selectors = read_selectors(bits, table_count)?;
    let tables = (0..table_count).map(|_| Huffman::read(bits, alphabet.len() + 2)).collect::<io::Result<Vec<_>>>()?;
    let table_of_symbols = selectors.iter().flat_map(|index| std::iter::repeat_n(&tables[*index], GROUP_SYMBOLS));
    inverse_bwt(&read_symbols(bits, table_of_symbols, alphabet, bytes_max)?, origin)
}

/// The byte values that occur in the block, from a bitmap of two levels.
fn read_alphabet(bits: &mut Bits<impl BufRead>) -> io::Result<Vec<u8>> {
    let set = |map: u64| (0..16_u8).filter(move |bit| map & (0x8000 >> bit) != 0);
    let mut alphabet = Vec::new();
    for high in set(bits.take(16)?) {
        alphabet.extend(set(bits.take(16)?).map(|low| high << 4 | low));
    }
    Ok(alphabet)
}

/// The table of each group of symbols.
fn read_selectors(bits: &mut Bits<impl BufRead>, table_count: usize) -> io::Result<Vec<usize>> {
    let mut recent: Vec<usize> = (0..table_count).collect();
    let mut selectors = Vec::new();
    for _ in 0..bits.take(15)? {
        let mut rank = 0;
        while bits.flag()? {
            rank += 1;
            if rank == table_count {
                return Err(corrupt("invalid table selector"));
            }
        }
        recent[..=rank].rotate_right(1);
        selectors.push(recent[0]);
    }
    Ok(selectors)
}

/// Symbols 0 and 1 are digits of the length of a run of the most recent byte, the highest one ends the block, and
/// the others are ranks in the list of recent bytes.
fn read_symbols<'a>(
    bits: &mut Bits<impl BufRead>,
    tables: impl Iterator<Item = &'a Huffman>,
    mut recent: Vec<u8>,
    bytes_max: usize,
) -> io::Result<Vec<u8>> {
    let (mut block, mut weight) = (Vec::new(), 1);
    for table in tables {
        let count = match table.decode(bits)? {
            digit @ (0 | 1) => {
                weight *= 2;
                (digit + 1) * weight / 2
            }
            symbol if symbol > recent.len() => return Ok(block),
            symbol => {
                recent[..symbol].rotate_right(1);
                weight = 1;
                1
            }
        };
        if block.len() + count > bytes_max {
            return Err(corrupt("block is too long"));
        }
        block.resize(block.len() + count, recent[0]);
    }
    Err(corrupt("block has no end"))
}

/// Restores a text from the last column of its sorted rotations, among which it is row `origin`.
fn inverse_bwt(last_column: &[u8], origin: usize) -> io::Result<Vec<u8>> {
    if origin >= last_column.len() {
        return Err(corrupt("invalid block origin"));
    }
    let mut starts = [0_usize; 256];
    last_column.iter().for_each(|byte| starts[usize::from(*byte)] += 1);
    starts.iter_mut().fold(0, |before, slot| before + std::mem::replace(slot, before));
    let mut successors = vec![0_u32; last_column.len()];
    for (row, byte) in (0..).zip(last_column) {
        successors[starts[usize::from(*byte)]] = row;
        starts[usize::from(*byte)] += 1;
    }
    let rows = std::iter::successors(Some(successors[origin]), |row| Some(successors[*row as usize]));
    Ok(rows.take(last_column.len()).map(|row| last_column[row as usize]).collect())
}

/// A canonical Huffman code.
struct Huffman {
    /// The number of codes of each length, from one bit on.
    counts: [usize; CODE_BITS_MAX],
    /// In the order of their codes.
    symbols: Vec<usize>,
}

impl Huffman {
    /// Each symbol's code length is written as steps up or down from the previous one.
    fn read(bits: &mut Bits<impl BufRead>, symbol_count: usize) -> io::Result<Self> {
        let (mut length, mut lengths, mut counts) = (bits.take(5)? as usize, Vec::new(), [0; CODE_BITS_MAX]);
        while lengths.len() < symbol_count {
            if !(1..=CODE_BITS_MAX).contains(&length) {
                return Err(corrupt("invalid code length"));
            }
            if bits.flag()? {
                length = if bits.flag()? { length - 1 } else { length + 1 };
            } else {
                lengths.push(length);
                counts[length - 1] += 1;
            }
        }
        let mut symbols: Vec<usize> = (0..symbol_count).collect();
        symbols.sort_by_key(|symbol| lengths[*symbol]);
        Ok(Self { counts, symbols })
    }

    fn decode(&self, bits: &mut Bits<impl BufRead>) -> io::Result<usize> {
        // `rank` is the code's distance from the first code of its length.
        let (mut rank, mut shorter) = (0, 0);
        for count in self.counts {
            rank = rank * 2 + usize::from(bits.flag()?);
            if rank < count {
                return Ok(self.symbols[shorter + rank]);
            }
            (rank, shorter) = (rank - count, shorter + count);
        }
        Err(corrupt("invalid code"))
    }
}

/// Reads bits, the most significant one first. Less than a byte is ever read ahead.
struct Bits<R> {
    from: R,
    buffer: u64,
    count: u32,
}

impl<R: BufRead> Bits<R> {
    fn take(&mut self, count: u32) -> io::Result<u64> {
        while self.count < count {
            let byte = *self.from.fill_buf()?.first().ok_or_else(|| corrupt("unexpected end of file"))?;
            self.from.consume(1);
            (self.buffer, self.count) = (self.buffer << 8 | u64::from(byte), self.count + 8);
        }
        self.count -= count;
        Ok(self.buffer >> self.count & ((1 << count) - 1))
    }

    fn flag(&mut self) -> io::Result<bool> {
        Ok(self.take(1)? == 1)
    }
}

fn corrupt(problem: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("bzip2: {problem}"))
}
