//! How many allocations may be replaced now: the rules of `max_parallel`, with its lower bound on healthy allocations.

/// The state of a group during a deployment. Every slot counts once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SlotCounts {
    pub(crate) slots: usize,
    /// Slots with a healthy allocation of any version.
    pub(crate) healthy: usize,
    /// Slots that are empty or whose newest allocation is not yet known to be healthy.
    pub(crate) in_flight: usize,
}

/// How many unhealthy and how many healthy allocations may be replaced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReplaceLimit {
    pub(crate) unhealthy: usize,
    pub(crate) healthy: usize,
}

impl SlotCounts {
    /// Computes how many may be replaced so that at most `max_parallel` slots are in flight, and at least `slots -
    /// max_parallel` stay healthy, as far as the update controls that.
    pub(crate) fn replace_limit(&self, max_parallel: usize, unhealthy: usize) -> ReplaceLimit {
        // Unhealthy allocations go first. Replacing them does not lower the number of healthy slots.
        let free = max_parallel.saturating_sub(self.in_flight);
        let unhealthy = unhealthy.min(free);
        let above_floor = self.healthy.saturating_sub(self.slots.saturating_sub(max_parallel));
        ReplaceLimit { unhealthy, healthy: above_floor.min(free - unhealthy) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(counts: (usize, usize, usize), max_parallel: usize, unhealthy: usize, expected: (usize, usize)) {
        let counts = SlotCounts { slots: counts.0, healthy: counts.1, in_flight: counts.2 };
        assert_eq!(
            counts.replace_limit(max_parallel, unhealthy),
            ReplaceLimit { unhealthy: expected.0, healthy: expected.1 }
        );
    }

    #[test]
    fn healthy_allocations_are_replaced_down_to_the_floor() {
        check((6, 6, 0), 2, 0, (0, 2));
        check((6, 5, 1), 2, 0, (0, 1));
        check((6, 4, 2), 2, 0, (0, 0));
        check((2, 2, 0), 5, 0, (0, 2));
    }

    #[test]
    fn unhealthy_allocations_are_replaced_first() {
        check((6, 3, 0), 2, 3, (2, 0));
        check((6, 5, 0), 2, 1, (1, 1));
        check((6, 4, 0), 1, 2, (1, 0));
    }
}
