//! Checked access to a frame's bytes: the only way in which this crate reads and writes them.

/// A frame whose length is not known in advance.
///
/// `N` is a constant so that the kernel's verifier can tie the bounds check to the access.
pub trait Bytes {
    /// The `N` bytes at `offset`. `None` if the frame ends before.
    fn get<const N: usize>(&self, offset: usize) -> Option<[u8; N]>;

    /// Overwrites `N` bytes at `offset`. `None`, with nothing written, if the frame ends before.
    fn put<const N: usize>(&mut self, offset: usize, bytes: [u8; N]) -> Option<()>;

    /// Replaces `N` bytes at `offset` by what `change` makes of them.
    #[inline(always)]
    fn change<const N: usize>(&mut self, offset: usize, change: impl FnOnce([u8; N]) -> [u8; N]) -> Option<()> {
        let bytes = self.get(offset)?;
        self.put(offset, change(bytes))
    }

    /// Whether the frame is at least `len` bytes long. Later bytes may be in other buffers, where [`Self::get`]
    /// cannot reach them.
    fn holds(&self, len: usize) -> bool;
}

impl Bytes for [u8] {
    #[inline(always)]
    fn get<const N: usize>(&self, offset: usize) -> Option<[u8; N]> {
        self.get(offset..)?.first_chunk::<N>().copied()
    }

    #[inline(always)]
    fn put<const N: usize>(&mut self, offset: usize, bytes: [u8; N]) -> Option<()> {
        *self.get_mut(offset..)?.first_chunk_mut::<N>()? = bytes;
        Some(())
    }

    #[inline(always)]
    fn holds(&self, len: usize) -> bool {
        self.len() >= len
    }
}

/// The part of an array at an offset known at compile time. Compilers load it as one word; put together from
/// single bytes, it would stay single bytes.
#[inline(always)]
pub(crate) fn part<const N: usize, const M: usize>(from: &[u8; M], at: usize) -> [u8; N] {
    match from.get(at..).and_then(|rest| rest.first_chunk::<N>()) {
        Some(part) => *part,
        None => [0; N],
    }
}

/// Overwrites a part of an array: the counterpart of [`part`].
#[inline(always)]
pub(crate) fn set<const N: usize, const M: usize>(to: &mut [u8; M], at: usize, bytes: [u8; N]) {
    if let Some(part) = to.get_mut(at..).and_then(|rest| rest.first_chunk_mut::<N>()) {
        *part = bytes;
    }
}
