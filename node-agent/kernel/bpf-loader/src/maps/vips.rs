//! The table of frontends from the side of its only writer. The guarantees for readers are documented
//! in `abi`, beside the key.

use std::collections::BTreeMap;

use abi::{VipKey, VipValue, maps};

use crate::{KernelError, maps::mmap::Mapped};

/// Memory of the table as 64-bit words, each of which is written atomically.
pub(crate) struct Vips {
    words: Mapped<u64>,
}

// Offsets of the fields of a `VipBucket`, in words.
const BUCKET: u32 = 8;
const WAYS: u32 = 3;
const VALUE: u32 = 3;
const OVERFLOWED: u32 = 6;
const _: () = assert!(size_of::<abi::VipBucket>() == 8 * BUCKET as usize);
const _: () = assert!(std::mem::offset_of!(abi::VipBucket, overflowed) == 8 * OVERFLOWED as usize);

impl Vips {
    /// `words` must be the whole map.
    pub fn new(words: Mapped<u64>) -> Self {
        Self { words }
    }

    /// Size in words of a map with this many buckets.
    pub const fn words(buckets: u32) -> u32 {
        buckets * BUCKET
    }

    pub fn get(&self, key: &VipKey) -> Option<VipValue> {
        self.slot_of(key).and_then(|slot| self.words.get(slot + VALUE)).map(VipValue::from_word)
    }

    pub fn contents(&self) -> BTreeMap<VipKey, VipValue> {
        let slots = (0..self.words.len() / BUCKET).flat_map(slots_of);
        let entry = |slot| {
            let key = self.words.get(slot).filter(|key| *key != 0)?;
            Some((VipKey::from_word(key), VipValue::from_word(self.words.get(slot + VALUE)?)))
        };
        slots.filter_map(entry).collect()
    }

    pub fn insert(&mut self, key: &VipKey, value: VipValue) -> Result<(), KernelError> {
        if let Some(slot) = self.slot_of(key) {
            return self.words.set(slot + VALUE, value.word());
        }
        let slot = match self.free_slot(key) {
            Some(slot) => slot,
            None => self.relocate_one(key)?,
        };
        self.put(slot, key.word(), value.word())
    }

    /// Removes a frontend, if it exists.
    pub fn remove(&mut self, key: &VipKey) -> Result<(), KernelError> {
        match self.slot_of(key) {
            Some(slot) => self.words.set(slot, 0),
            None => Ok(()),
        }
    }

    fn put(&mut self, slot: u32, key: u64, value: u64) -> Result<(), KernelError> {
        self.words.set(slot + VALUE, value)?;
        self.words.set(slot, key)
    }

    fn slot_of(&self, key: &VipKey) -> Option<u32> {
        let (first, second) = key.buckets();
        self.find(first, key.word()).or_else(|| self.find(second, key.word()))
    }

    fn find(&self, bucket: u32, key: u64) -> Option<u32> {
        slots_of(bucket).find(|slot| self.words.get(*slot) == Some(key))
    }

    /// Finds a free entry in one of the key's buckets.
    fn free_slot(&mut self, key: &VipKey) -> Option<u32> {
        let (first, second) = key.buckets();
        self.find(first, 0).or_else(|| {
            self.words.set(first * BUCKET + OVERFLOWED, 1).ok()?;
            self.find(second, 0)
        })
    }

    /// Frees an entry in the key's first bucket by moving its content to that frontend's second bucket,
    /// where readers look next.
    fn relocate_one(&mut self, key: &VipKey) -> Result<u32, KernelError> {
        let (first, _) = key.buckets();
        for slot in slots_of(first) {
            let Some((occupant, value)) = self.words.get(slot).zip(self.words.get(slot + VALUE)) else { continue };
            let (home, other) = VipKey::from_word(occupant).buckets();
            if home == first
                && other != first
                && let Some(free) = self.find(other, 0)
            {
                self.put(free, occupant, value)?;
                self.words.set(slot, 0)?;
                return Ok(slot);
            }
        }
        Err(KernelError::BucketsFull { map: maps::VIPS })
    }
}

fn slots_of(bucket: u32) -> impl Iterator<Item = u32> {
    (0..WAYS).map(move |way| bucket * BUCKET + way)
}
