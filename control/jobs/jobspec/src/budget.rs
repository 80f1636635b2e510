//! The total time and memory that reading one job file may take.
//!
//! Time is counted in work units, so that a file is accepted or rejected alike on every machine. A unit is roughly a
//! nanosecond. Whatever a file can repeat or multiply is charged: expressions, loop iterations, functions, regular
//! expressions, generated blocks, and what groups and tasks inherit. Once a limit is exceeded, every later charge
//! fails, so `try` cannot hide it.

use thiserror::Error;

/// Maximum total size of all values of a file.
pub(crate) const BYTES_MAX: usize = 8 << 20;
/// Maximum work for a file.
const WORK_MAX: usize = 100_000_000;
/// The work of evaluating one expression, or of copying one syntax node or map entry.
pub(crate) const STEP: usize = 200;

/// The work of comparing each of so many keys with all earlier ones.
pub(crate) fn comparison_work(keys: usize) -> usize {
    keys.saturating_mul(keys)
}

/// The limit that a file has exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub(crate) enum BudgetExceeded {
    #[error("the file's values add up to more than {BYTES_MAX} bytes")]
    Bytes,
    #[error(
        "evaluating the file exceeds the limit of {WORK_MAX} work units; use fewer loops, \
         generated blocks, map keys or regular expressions"
    )]
    Work,
}

#[derive(Debug, Default)]
pub(crate) struct Budget {
    bytes: usize,
    work: usize,
}

impl Budget {
    pub(crate) fn charge(&mut self, work: usize) -> Result<(), BudgetExceeded> {
        self.work = self.work.saturating_add(work);
        self.check()
    }

    pub(crate) fn charge_bytes(&mut self, bytes: usize) -> Result<(), BudgetExceeded> {
        self.bytes = self.bytes.saturating_add(bytes);
        self.check()
    }

    pub(crate) fn check(&self) -> Result<(), BudgetExceeded> {
        if self.bytes > BYTES_MAX {
            Err(BudgetExceeded::Bytes)
        } else if self.work > WORK_MAX {
            Err(BudgetExceeded::Work)
        } else {
            Ok(())
        }
    }
}
