//! Iterates over a tar archive with bounded memory. The `tar` library reads metadata that precedes an
//! entry, such as a long name, completely into memory, whatever length its header claims.

use std::cell::Cell;
use std::io::{self, Read};
use std::rc::Rc;
use tar::{Archive, Entries, Entry};

/// How many bytes of the archive may be read until its next entry.
#[derive(Clone)]
pub struct HeaderLimit {
    mib_max: u64,
    left: Rc<Cell<u64>>,
}

pub struct LimitedReader<R> {
    from: R,
    limit: HeaderLimit,
}

impl HeaderLimit {
    /// A limit for names, attributes and sparse maps.
    pub fn of_mib(mib_max: u64) -> Self {
        Self { mib_max, left: Rc::default() }
    }

    pub fn over<R: Read>(&self, from: R) -> Archive<LimitedReader<R>> {
        Archive::new(LimitedReader { from, limit: self.clone() })
    }

    /// The next entry. The size of its content is not limited here; that is up to the reader.
    pub fn next<'a, R: Read>(
        &self,
        entries: &mut Entries<'a, LimitedReader<R>>,
    ) -> Option<io::Result<Entry<'a, LimitedReader<R>>>> {
        self.left.set(self.mib_max << 20);
        let next = entries.next();
        self.left.set(u64::MAX);
        next
    }
}

impl<R: Read> Read for LimitedReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let HeaderLimit { mib_max, left: counter } = &self.limit;
        let left = counter.get();
        if left == 0 {
            return Err(io::Error::other(format!("more than {mib_max} MiB of metadata before an entry")));
        }
        let len = buffer.len().min(usize::try_from(left).unwrap_or(usize::MAX));
        let count = self.from.read(&mut buffer[..len])?;
        counter.set(left - count as u64);
        Ok(count)
    }
}
