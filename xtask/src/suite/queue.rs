//! The jobs that are ready to run. The build adds them, and the workers take them.

use super::job::Job;
use parking_lot::{Condvar, Mutex};

#[derive(Default)]
pub(super) struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    ready: Vec<Job>,
    is_closed: bool,
}

impl Queue {
    pub fn extend(&self, jobs: Vec<Job>) {
        self.state.lock().ready.extend(jobs);
        self.changed.notify_all();
    }

    /// Waits for a job, and returns the one with the lowest rank. `None` once the queue is closed and empty.
    pub fn next(&self) -> Option<Job> {
        let mut state = self.state.lock();
        self.changed.wait_while(&mut state, |state| state.ready.is_empty() && !state.is_closed);
        let first = (0..state.ready.len()).min_by_key(|at| state.ready[*at].rank())?;
        Some(state.ready.remove(first))
    }

    /// Tells the workers that no more jobs will be added.
    pub fn close(&self) {
        self.state.lock().is_closed = true;
        self.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::suite::Program;

    fn job(source: &str) -> Job {
        let is_unit_tests = source.contains("/src/");
        let program = Program { path: source.into(), package: "a".into(), source: source.into(), is_unit_tests };
        Job { program, module: None, tests: Vec::new() }
    }

    #[test]
    fn each_job_runs_once_and_the_longest_come_first() {
        let queue = Queue::default();
        let sources = ["a/src/lib.rs", "a/tests/model.rs", "a/tests/tasks.rs", "a/tests/cluster/main.rs"];
        queue.extend(sources.map(job).into());
        queue.close();
        assert!(std::iter::from_fn(|| queue.next()).eq(sources.into_iter().rev().map(job)));
    }
}
