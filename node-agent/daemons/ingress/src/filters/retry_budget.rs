//! Limits a route's retries to a share of its recent requests, so that failing instances do not get a multiple of the
//! load that they already cannot bear.

use std::time::Duration;

const WINDOW_SECS: usize = 10;
/// Retries that are allowed in any window. Without them, a quiet route could not retry at all.
const RETRIES_MIN: u64 = 10;

#[derive(Default)]
pub struct RetryBudget {
    /// A ring with a slot for each second of the window.
    slots: [Slot; WINDOW_SECS],
}

#[derive(Clone, Copy, Default)]
struct Slot {
    second: u64,
    requests: u64,
    retries: u64,
}

impl RetryBudget {
    pub fn on_request(&mut self, now: Duration) {
        self.slot(now).requests += 1;
    }

    /// Counts a retry if the budget has room for it.
    pub fn try_retry(&mut self, percent: u8, now: Duration) -> bool {
        let recent = self.slots.iter().filter(|slot| slot.second + WINDOW_SECS as u64 > now.as_secs());
        let requests: u64 = recent.clone().map(|slot| slot.requests).sum();
        let retries: u64 = recent.map(|slot| slot.retries).sum();
        let is_allowed = retries < RETRIES_MIN.max(requests * u64::from(percent) / 100);
        self.slot(now).retries += u64::from(is_allowed);
        is_allowed
    }

    fn slot(&mut self, now: Duration) -> &mut Slot {
        let second = now.as_secs();
        let slot = &mut self.slots[second as usize % WINDOW_SECS];
        if slot.second != second {
            *slot = Slot { second, ..Slot::default() };
        }
        slot
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the requests, and returns how many retries are then allowed at 20 %.
    fn retries(budget: &mut RetryBudget, requests: usize, second: u64) -> usize {
        let now = Duration::from_secs(second);
        for _ in 0..requests {
            budget.on_request(now);
        }
        (0..1000).filter(|_| budget.try_retry(20, now)).count()
    }

    #[test]
    fn retries_are_a_share_of_the_requests() {
        let budget = &mut RetryBudget::default();
        assert_eq!([retries(budget, 500, 0), retries(budget, 4, 1), retries(budget, 46, 9)], [100, 0, 10]);
    }

    #[test]
    fn a_quiet_route_has_a_few_retries_in_each_window() {
        let budget = &mut RetryBudget::default();
        assert_eq!([0, 9, 10].map(|second| retries(budget, 1, second)), [10, 0, 10]);
    }

    #[test]
    fn an_unused_budget_expires() {
        let budget = &mut RetryBudget::default();
        for _ in 0..5000 {
            budget.on_request(Duration::from_secs(3));
        }
        assert_eq!(retries(budget, 0, 14), 10);
    }
}
