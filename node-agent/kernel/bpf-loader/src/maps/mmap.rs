//! Memory of an array map, shared with the programs.
#![expect(unsafe_code, reason = "shared memory is reached through raw pointers")]

use std::sync::atomic::{AtomicU64, Ordering, fence};
use std::{io, marker::PhantomData, num::NonZeroUsize, ops::Range, os::fd::AsFd, ptr::NonNull};

use aya::Pod;
use nix::sys::mman::{MapFlags, ProtFlags, mmap, munmap};

use crate::KernelError;

/// The kernel pads the elements of array maps to a multiple of this.
const ELEMENT: usize = 8;
/// Offsets of mappings are multiples of this: the largest page size of any arm64 or x86-64 kernel.
const PAGE: usize = 65_536;

pub(crate) struct Mapped<T> {
    map: &'static str,
    start: NonNull<std::ffi::c_void>,
    /// Bytes of the map before `start`, and length of the mapping.
    skipped: usize,
    size: usize,
    elements: Range<u32>,
    marker: PhantomData<T>,
}

// SAFETY: the memory belongs to the map and is reached through this handle's methods only.
unsafe impl<T: Send> Send for Mapped<T> {}

impl<T: Pod> Mapped<T> {
    const STRIDE: usize = size_of::<T>().next_multiple_of(ELEMENT);

    /// Maps an array of `len` elements, which must be mmapable.
    pub fn new(map: &'static str, fd: impl AsFd, len: u32) -> Result<Self, KernelError> {
        Self::part(map, fd, 0..len)
    }

    /// Maps only these elements. The kernel maps all pages at once, which takes most of a millisecond for a
    /// large array.
    pub fn part(map: &'static str, fd: impl AsFd, elements: Range<u32>) -> Result<Self, KernelError> {
        let error = |source: io::Error| KernelError::Mmap { map, source };
        let [first, end] = [elements.start, elements.end].map(|element| element as usize * Self::STRIDE);
        let skipped = first / PAGE * PAGE;
        let size = end.saturating_sub(skipped);
        let length = NonZeroUsize::new(size).ok_or_else(|| error(io::ErrorKind::InvalidInput.into()))?;
        let protection = ProtFlags::PROT_READ | ProtFlags::PROT_WRITE;
        // SAFETY: a fresh shared mapping, of no address that is in use.
        let start = unsafe { mmap(None, length, protection, MapFlags::MAP_SHARED, fd, skipped as i64) };
        let start = start.map_err(|e| error(e.into()))?;
        Ok(Self { map, start, skipped, size, elements, marker: PhantomData })
    }

    pub fn get(&self, index: u32) -> Option<T> {
        // SAFETY: `at` checked the index, and every bit pattern is a valid T (Pod).
        self.at(index).map(|p| unsafe { p.read_volatile() })
    }

    /// Writes an element, with a single store if it is a `u64`. A program that sees it also sees everything that this
    /// thread wrote before; `ebpf/programs/src/shared/barrier.rs` has the readers' half.
    pub fn set(&mut self, index: u32, value: T) -> Result<(), KernelError> {
        fence(Ordering::Release);
        self.set_unordered(index, value)
    }

    /// As [`Self::set`], without its barrier. For elements that programs reach only through a later `set`.
    pub fn set_unordered(&mut self, index: u32, value: T) -> Result<(), KernelError> {
        let first = u64::from(index);
        let end = u64::from(index) + 1;
        let slot = self.at(index).ok_or(KernelError::OutOfRange { map: self.map, first, end, len: self.len() })?;
        // SAFETY: `at` checked the index; elements are aligned to 8 bytes.
        unsafe { slot.write_volatile(value) };
        Ok(())
    }

    pub fn len(&self) -> u32 {
        self.elements.end
    }

    fn at(&self, index: u32) -> Option<*mut T> {
        let at = || index as usize * Self::STRIDE - self.skipped;
        // SAFETY: inside the mapping, which holds these elements.
        self.elements.contains(&index).then(|| unsafe { self.start.as_ptr().byte_add(at()).cast() })
    }
}

impl Mapped<u64> {
    /// For words that programs write too.
    pub fn words(&self) -> &[AtomicU64] {
        let Some(first) = self.at(self.elements.start) else { return &[] };
        // SAFETY: the mapping holds these aligned words for as long as the handle is borrowed.
        unsafe { std::slice::from_raw_parts(first.cast(), self.elements.len()) }
    }
}

impl<T> Drop for Mapped<T> {
    fn drop(&mut self) {
        // SAFETY: this handle made the mapping, and no pointer into it outlives a method.
        let _ = unsafe { munmap(self.start, self.size) };
    }
}
