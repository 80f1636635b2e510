//! The time that one filter may take for the rows of a request.
//!
//! It is counted in steps, so that a filter is accepted or refused alike on every machine and under any load. A step stands
//! for about 25 ns of an optimised build. Every row earns steps, so the length of a list alone never exceeds the limit. They
//! cannot be saved beyond the limit, so a costly filter is refused as early on a long list as on a short one.

use super::FilterError;

pub(super) const STEPS_MAX: usize = 2_000_000;
/// About the time that it takes to render a large row.
pub(super) const STEPS_PER_ROW: usize = 1000;

#[derive(Debug, Default)]
pub(super) struct Budget {
    spent: usize,
}

impl Budget {
    pub fn begin_row(&mut self) {
        self.spent = self.spent.saturating_sub(STEPS_PER_ROW);
    }

    pub fn charge(&mut self, steps: usize) -> Result<(), FilterError> {
        self.spent = self.spent.saturating_add(steps);
        if self.spent <= STEPS_MAX { Ok(()) } else { Err(FilterError::StepLimit) }
    }
}
