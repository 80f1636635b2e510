//! Migrates flows when an upgrade changes the layout of a map.
//!
//! User space cannot reconstruct flow tables, so the content of the old one is copied field by field,
//! by name. The offsets of the fields are stored beside the table's pin, as the target of a symbolic
//! link. Fields that only one of the versions has are not copied.
//!
//! Flows refer to frontends and backends by number. User space assigns those numbers, and continues with
//! the ones that it finds, so the tables that define them are copied, too, before they are read.
//!
//! When a flow table grows, each element is copied to all new positions whose index has the same lower bits,
//! because its flow may belong to any of them.

use std::{collections::BTreeMap, ops::Range, path::Path};

use abi::{CacheEntry, VipKey, VipValue, maps};
use aya::maps::MapData;

use crate::{
    KernelError,
    error::on_map,
    maps::{flows, mmap::Mapped, vips_of},
};

/// Tables that user space fills and reads back.
pub(crate) const INDEX_TABLES: [&str; 4] = [maps::BACKENDS, maps::RING_SLOTS, maps::RING_HEADS, maps::VIPS];

/// Tables that the programs fill, each with the tables whose indices it contains. If those are reassigned, its entries
/// are meaningless.
pub(crate) const FLOW_TABLES: [(&str, &[&str]); 2] =
    [(maps::FLOWS, &[]), (maps::ENTRY_FLOWS, &[maps::BACKENDS, maps::VIPS])];

/// Offset and length in bytes of every number in a table's elements.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Layout {
    fields: BTreeMap<String, (usize, usize)>,
    size: usize,
    /// The encoding of the contents, where the fields do not express it. `None` if there is none, or if the version
    /// that wrote the table did not record it.
    encoding: Option<String>,
}

/// Marks the encoding in a layout's text.
const ENCODING_MARK: &str = "~";

impl Layout {
    /// The layout in this version.
    pub fn of(map: &str) -> Self {
        let mut layout = Self { encoding: abi::encoding_of(map).map(str::to_owned), ..Self::default() };
        abi::element_type(map).into_iter().for_each(|kind| layout.add("", &kind.replace("; ", "*")));
        layout
    }

    /// Adds a field. The types have no padding, so each field begins where the previous one ends.
    fn add(&mut self, name: &str, kind: &str) {
        let array = kind.strip_prefix('[').and_then(|kind| kind.strip_suffix(']')?.rsplit_once('*'));
        if let Some((item, count)) = array {
            return (0..count.parse().unwrap_or(0))
                .for_each(|number: usize| self.add(&format!("{name}.{number}"), item));
        }
        if let Some(fields) = abi::fields_of(kind) {
            let fields = fields.replace("; ", "*");
            let fields = fields.split_terminator(';').filter_map(|field| field.split_once(':'));
            return fields.for_each(|(field, kind)| self.add(&format!("{name}.{}", abi::stored_name(field)), kind));
        }
        let len = match kind {
            "u8" => 1,
            "u16" | "Be16" => 2,
            "u32" | "Be32" => 4,
            _ => 8,
        };
        self.fields.insert(name.to_owned(), (self.size, len));
        self.size += len;
    }

    pub fn text(&self) -> String {
        let fields = self.fields.iter().map(|(name, (at, len))| format!("{name}={at}+{len};"));
        fields.chain(self.encoding.iter().map(|encoding| format!("{ENCODING_MARK}{encoding};"))).collect()
    }

    pub fn parse(text: &str) -> Self {
        let field = |field: &str| {
            let (name, position) = field.split_once('=')?;
            let (at, len) = position.split_once('+')?;
            Some((name.to_owned(), (at.parse().ok()?, len.parse().ok()?)))
        };
        let fields: BTreeMap<String, (usize, usize)> = text.split_terminator(';').filter_map(field).collect();
        let size = fields.values().map(|(at, len)| at + len).max().unwrap_or(0);
        let encoding = text.split_terminator(';').find_map(|part| part.strip_prefix(ENCODING_MARK)).map(str::to_owned);
        Self { fields, size, encoding }
    }

    /// Whether a table with this layout can be copied to one with the other.
    pub fn is_readable_as(&self, other: &Self) -> bool {
        self.encoding.is_none() || self.encoding == other.encoding
    }

    /// The copies to make, as offset in this layout, offset in the other one, and length. Adjacent fields
    /// are combined.
    fn moves_to(&self, other: &Self) -> Vec<(usize, usize, usize)> {
        let same = |(name, &(at, len)): (&String, &(usize, usize))| {
            other.fields.get(name).filter(|(_, wanted)| *wanted == len).map(|(to, _)| (at, *to, len))
        };
        let mut moves: Vec<_> = self.fields.iter().filter_map(same).collect();
        moves.sort_unstable();
        moves.dedup_by(|next, last| {
            let follows = (next.0, next.1) == (last.0 + last.2, last.1 + last.2);
            last.2 += if follows { next.2 } else { 0 };
            follows
        });
        moves
    }
}

/// How often to retry reading an element that a program is writing. Writing takes less time than
/// reading.
const READ_RETRIES: u32 = 100;

/// Detects and clears traces of unfinished writes. In a table that no program writes any more, such an
/// element would stay locked forever.
impl Layout {
    fn is_locked(&self, bytes: &[u8]) -> bool {
        self.has_odd_sequence(bytes) || self.busy_ways(bytes).next().is_some()
    }

    fn has_odd_sequence(&self, bytes: &[u8]) -> bool {
        self.fields.get(".sequence").is_some_and(|(at, _)| bytes[*at] & 1 != 0)
    }

    /// Positions of entries whose key marks them as being written.
    fn busy_ways<'a>(&'a self, bytes: &'a [u8]) -> impl Iterator<Item = (usize, usize)> + 'a {
        let ways = self.fields.iter().filter_map(|(name, position)| Some((name.strip_suffix(".key")?, *position)));
        let is_busy = |(_, (at, len)): &(&str, (usize, usize))| bytes[*at..at + len] == CacheEntry::BUSY.to_ne_bytes();
        ways.filter(is_busy)
            .flat_map(|(way, key)| [Some(key), self.fields.get(&format!("{way}.held")).copied()])
            .flatten()
    }

    /// Clears unfinished writes. In a bucket of the flow table, the affected flow is unknown, so all are cleared; they
    /// return with their next packets. In the backend cache, only the marked entries are cleared.
    fn clear_unfinished(&self, bytes: &mut [u8]) {
        if self.has_odd_sequence(bytes) {
            bytes.fill(0);
        }
        let busy: Vec<_> = self.busy_ways(bytes).collect();
        busy.into_iter().for_each(|(at, len)| bytes[at..at + len].fill(0));
    }
}

/// An array map as 64-bit words, independent of the element type.
struct Table {
    words: Mapped<u64>,
    /// Words per element.
    stride: u32,
    elements: u32,
}

impl Table {
    fn open(map: &'static str, pin: &Path) -> Result<Self, KernelError> {
        let data = MapData::from_pin(pin).map_err(on_map(map))?;
        let info = data.info().map_err(on_map(map))?;
        let stride = info.value_size().div_ceil(8);
        let elements = info.max_entries();
        Ok(Self { words: Mapped::new(map, data.fd(), stride * elements)?, stride, elements })
    }

    /// Whether the element is all zeroes, as most of a table is.
    fn is_free(&self, element: u32) -> bool {
        self.words_of(element).all(|word| self.words.get(word) == Some(0))
    }

    fn words_of(&self, element: u32) -> Range<u32> {
        element * self.stride..(element + 1) * self.stride
    }

    fn get(&self, element: u32) -> Vec<u8> {
        self.words_of(element).flat_map(|word| self.words.get(word).unwrap_or_default().to_ne_bytes()).collect()
    }

    /// A consistent copy of an element. If it is still being written after all retries, without the
    /// unfinished part.
    fn read_consistent(&self, element: u32, layout: &Layout) -> Vec<u8> {
        let is_settled = |bytes: &Vec<u8>| !layout.is_locked(bytes) && self.get(element) == *bytes;
        (0..READ_RETRIES).map(|_| self.get(element)).find(is_settled).unwrap_or_else(|| {
            let mut bytes = self.get(element);
            layout.clear_unfinished(&mut bytes);
            bytes
        })
    }

    fn set(&mut self, element: u32, bytes: &[u8]) -> Result<(), KernelError> {
        let words = bytes.as_chunks::<8>().0.iter().copied().map(u64::from_ne_bytes);
        (element * self.stride..).zip(words).try_for_each(|(at, word)| self.words.set(at, word))
    }
}

/// Copies the table pinned at `old`, whose layout is `old_layout`, to the one pinned at `new`. No program may use the
/// new one yet.
pub(crate) fn migrate(map: &'static str, old: &Path, old_layout: &Layout, new: &Path) -> Result<(), KernelError> {
    let from = Table::open(map, old)?;
    let mut to = Table::open(map, new)?;
    if old_layout.size > from.stride as usize * 8 {
        return Ok(()); // the layout is that of another table
    }
    if map == maps::VIPS {
        return migrate_vips(&from, old_layout, new);
    }
    let is_flow_table = FLOW_TABLES.iter().any(|(name, _)| *name == map);
    let moves = old_layout.moves_to(&Layout::of(map));
    let elements = if is_flow_table { to.elements } else { to.elements.min(from.elements) };
    for element in (0..elements).filter(|element| !from.is_free(element % from.elements)) {
        let bytes = from.read_consistent(element % from.elements, old_layout);
        to.set(element, &apply_moves(&moves, &bytes, to.stride as usize * 8))?;
    }
    if !is_flow_table || to.elements == from.elements {
        return Ok(());
    }
    let data = MapData::from_pin(new).map_err(on_map(map))?;
    match map {
        maps::FLOWS => flows::remove_misplaced(&mut Mapped::new(map, data.fd(), to.elements)?),
        _ => flows::mark_unconfirmed(&mut Mapped::new(map, data.fd(), to.elements)?),
    }
}

/// Inserts each frontend again, because another layout has different slots for them.
fn migrate_vips(from: &Table, old_layout: &Layout, new: &Path) -> Result<(), KernelError> {
    let mut vips = vips_of(&MapData::from_pin(new).map_err(on_map(maps::VIPS))?)?;
    let word = |bytes: &[u8], name: String| {
        let (at, _) = old_layout.fields.get(&name)?;
        bytes.get(*at..)?.first_chunk().copied().map(u64::from_ne_bytes)
    };
    for element in (0..from.elements).filter(|element| !from.is_free(*element)) {
        let bytes = from.get(element);
        let entry = |way| Some((word(&bytes, format!(".keys.{way}"))?, word(&bytes, format!(".values.{way}"))?));
        for (key, value) in (0..).map_while(entry).filter(|(key, _)| *key != 0) {
            vips.insert(&VipKey::from_word(key), VipValue::from_word(value))?;
        }
    }
    Ok(())
}

fn apply_moves(moves: &[(usize, usize, usize)], from: &[u8], size: usize) -> Vec<u8> {
    let mut bytes = vec![0; size];
    for &(at, to, len) in moves {
        bytes[to..to + len].copy_from_slice(&from[at..at + len]);
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_layout_is_that_of_the_type() {
        for (map, size) in
            [(maps::FLOWS, size_of::<abi::FlowBucket>()), (maps::ENTRY_FLOWS, size_of::<abi::CacheBucket>())]
        {
            let layout = Layout::of(map);
            assert_eq!((layout.size, Layout::parse(&layout.text())), (size, layout.clone()), "{map}");
            assert_eq!(layout.moves_to(&layout), [(0, 0, size)], "{map}: all of it at once");
            assert!(layout.text().len() < 4096, "{map}: no longer than a link's text may be");
        }
        assert_eq!(Layout::of(maps::FLOWS).fields[".ports.3.1"].1, 2);
        assert_eq!(Layout::of(maps::ENTRY_FLOWS).fields[".ways.1.held"], (24, 8), "fields have their stored names");
    }

    #[test]
    fn table_with_another_encoding_is_not_migrated() {
        let wanted = Layout::of(maps::RING_HEADS);
        assert!(Layout::parse(&wanted.text()).is_readable_as(&wanted));
        assert!(Layout::parse("=0+8;").is_readable_as(&wanted), "written before layouts said it");
        assert!(!Layout::parse("=0+8;~slabs=0,7;").is_readable_as(&wanted));
    }

    #[test]
    fn unfinished_writes_are_cleared() {
        let flows = Layout::of(maps::FLOWS);
        let mut bytes = vec![2; flows.size];
        assert!(!flows.is_locked(&bytes));
        bytes[flows.fields[".sequence"].0] = 3;
        assert!(flows.is_locked(&bytes));
        flows.clear_unfinished(&mut bytes);
        assert_eq!(bytes, vec![0; flows.size]);

        let choices = Layout::of(maps::ENTRY_FLOWS);
        let mut bytes = vec![3; choices.size];
        assert!(!choices.is_locked(&bytes));
        bytes[16..24].copy_from_slice(&CacheEntry::BUSY.to_ne_bytes());
        assert!(choices.is_locked(&bytes));
        choices.clear_unfinished(&mut bytes);
        assert_eq!((&bytes[..16], &bytes[16..32], &bytes[32..]), (&[3; 16][..], &[0; 16][..], &[3; 32][..]));
    }

    #[test]
    fn common_fields_move_to_their_new_offsets() {
        let old = Layout::parse(".a=0+4;.b=4+2;.c=6+2;.gone=8+8;");
        let new = Layout::parse(".fresh=0+8;.b=8+2;.c=10+2;.a=12+4;.gone=16+4;");
        let moves = old.moves_to(&new);
        assert_eq!(moves, [(0, 12, 4), (4, 8, 4)]);
        let bytes: Vec<u8> = (1..=16).collect();
        assert_eq!(apply_moves(&moves, &bytes, 24)[8..16], [5, 6, 7, 8, 1, 2, 3, 4]);
    }
}
