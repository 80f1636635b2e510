//! An allocation as it really is on its machine, and what its agent reports of it.

use model::{
    AllocUpdate, Allocation, CheckState, ClientStatus, DesiredStatus, Health, OnUpdate, Task, TaskPhase, TaskState,
    Timestamp,
};
use std::time::Duration;

/// Longer than some jobs' `min_healthy_time`, so that an old result of a check could pass for a new one.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(4);
const FIRST_CHECK_AFTER: Duration = Duration::from_secs(2);
const CRASHES_AFTER: Duration = Duration::from_secs(1);

/// How the allocations of a broken version fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    NeverStarts,
    /// They run, and neither listen nor pass a check.
    Hangs,
    /// They serve at first, and exit a second later.
    Crashes,
}

pub(super) struct Process {
    /// As the servers have last sent it.
    pub alloc: Allocation,
    pub report: AllocUpdate,
    /// Whether the servers lack that report.
    pub has_news: bool,
    pub defect: Option<Defect>,
    /// It hangs for good, whatever its version.
    pub is_sick: bool,
    /// When it has started, or its agent has heard of another version.
    pub changed_at: Timestamp,
    listens_at: Timestamp,
    checks_at: Timestamp,
}

impl Process {
    pub fn new(alloc: Allocation, client: ClientStatus) -> Self {
        let [.., high, low] = *alloc.id.0.as_bytes();
        let state_of = |task: &Task| TaskState {
            address: task.is_container().then_some([10, 95, high, low].into()),
            ..TaskState::default()
        };
        let tasks = alloc.task_group().into_iter().flat_map(|group| &group.tasks);
        let task_states = tasks.map(|task| (task.name.clone(), state_of(task))).collect();
        let report = AllocUpdate { alloc_id: alloc.id, client, task_states, ..fixtures::alloc_update() };
        let never = Timestamp::NEVER;
        let mut process = Self {
            alloc,
            report,
            has_news: true,
            defect: None,
            is_sick: false,
            changed_at: never,
            listens_at: never,
            checks_at: never,
        };
        process.confirm_update();
        process
    }

    pub fn is_live(&self) -> bool {
        !self.report.client.is_terminal()
    }

    pub fn is_running(&self) -> bool {
        self.report.client == ClientStatus::Running
    }

    /// Whether it would answer a client.
    pub fn serves(&self, now: Timestamp) -> bool {
        self.is_running() && self.listens_at <= now && !self.is_sick && self.defect != Some(Defect::Hangs)
    }

    /// Whether its agent knows that it serves.
    pub fn is_healthy(&self) -> bool {
        self.is_running() && !self.awaits_port() && self.report.checks.values().all(|one| one.health == Health::Passing)
    }

    /// Whether each of its checks has run.
    pub fn is_checked(&self) -> bool {
        check_ids(&self.alloc).all(|id| self.report.checks.get(&id).is_some())
    }

    pub fn is_due_to_crash(&self, now: Timestamp) -> bool {
        let serves_since = self.changed_at.max(self.listens_at);
        self.is_running() && self.defect == Some(Defect::Crashes) && now.since(serves_since) >= CRASHES_AFTER
    }

    /// What its agent does next, if anything. A task needs `startup` until it listens.
    pub fn advance(&mut self, now: Timestamp, startup: Duration) {
        let has_finished = self.is_running() && self.alloc.job.kind.is_batch();
        match self.defect {
            _ if self.alloc.desired == DesiredStatus::Stop || has_finished => self.end(ClientStatus::Complete, now),
            Some(Defect::NeverStarts) if !self.is_running() => self.end(ClientStatus::Failed, now),
            _ if !self.is_running() => self.start(now, startup),
            _ if self.is_due_to_crash(now) => self.end(ClientStatus::Failed, now),
            _ => {}
        }
    }

    /// Looks at its port, and runs the checks that are due.
    pub fn observe(&mut self, now: Timestamp) {
        if self.awaits_port() && self.serves(now) {
            self.change_tasks(|state| state.change_findings(|findings| findings.set_awaited_port(None, now)));
        }
        if self.is_running() && self.checks_at <= now {
            self.checks_at = now.plus(CHECK_INTERVAL);
            self.check(now);
        }
    }

    /// An update in place.
    pub fn update(&mut self, alloc: Allocation, now: Timestamp) {
        let is_new_version = alloc.job.version != self.alloc.job.version;
        self.alloc = alloc;
        if is_new_version {
            self.changed_at = now;
            self.checks_at = now.plus(FIRST_CHECK_AFTER);
            self.confirm_update();
        }
    }

    /// The servers may also have updated an allocation before its agent heard of it.
    fn confirm_update(&mut self) {
        let version = self.alloc.job.version;
        if self.alloc.has_unconfirmed_update {
            self.change_tasks(|state| state.reload.get_or_insert_default().begin_update(version));
        }
    }

    /// Its agent starts it again after the reboot.
    pub fn lose_power(&mut self) {
        if self.is_live() {
            self.report.client = ClientStatus::Pending;
            self.report.checks = Default::default();
            self.change_tasks(|state| state.phase = TaskPhase::Pending);
        }
    }

    pub fn end(&mut self, status: ClientStatus, now: Timestamp) {
        self.report.client = status;
        self.change_tasks(|state| {
            state.phase = TaskPhase::Dead;
            state.finished_at = now;
        });
    }

    fn start(&mut self, now: Timestamp, startup: Duration) {
        self.report.client = ClientStatus::Running;
        self.changed_at = now;
        self.listens_at = now.plus(startup);
        self.checks_at = now.plus(FIRST_CHECK_AFTER);
        let awaited_port = self.alloc.unchecked_services().next().map(|_| 80);
        self.change_tasks(|state| {
            state.phase = TaskPhase::Running;
            state.started_at = now;
            state.change_findings(|findings| findings.awaited_port = awaited_port);
        });
    }

    fn check(&mut self, now: Timestamp) {
        let is_passing = self.serves(now);
        let health = if is_passing { Health::Passing } else { Health::Critical };
        let result = |id: String| {
            let unchanged = self.report.checks.get(&id).filter(|state| state.health == health).cloned();
            (id, unchanged.unwrap_or(CheckState { health, output: String::new(), changed_at: now }))
        };
        let checks = check_ids(&self.alloc).map(result).collect();
        self.has_news |= checks != self.report.checks;
        self.report.checks = checks;

        for (_, state) in self.report.task_states.iter_mut() {
            if let Some(reload) = state.reload.as_mut().filter(|reload| is_passing && !reload.is_verified()) {
                reload.verified_at = now;
                self.has_news = true;
            }
        }
    }

    fn awaits_port(&self) -> bool {
        self.report.task_states.values().any(|state| state.findings.as_ref().is_some_and(|f| f.awaited_port.is_some()))
    }

    fn change_tasks(&mut self, change: impl Fn(&mut TaskState)) {
        self.has_news = true;
        for (_, state) in self.report.task_states.iter_mut() {
            change(state);
        }
    }
}

/// The checks that an update waits for.
pub(super) fn check_ids(alloc: &Allocation) -> impl Iterator<Item = String> {
    alloc.task_group().into_iter().flat_map(|group| group.all_services()).flat_map(|service| {
        let checks = service.checks.iter().filter(|check| check.on_update != OnUpdate::Ignore);
        checks.map(|check| check.id(&service.name))
    })
}
