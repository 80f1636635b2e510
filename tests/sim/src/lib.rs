//! A deterministic simulator: runs a whole group of servers in one thread and in virtual time, from one seed.
//!
//! ```text
//!  seed ─> chaos (crash, pause, cut, bad disk, clock, membership) ──> world: event queue, virtual clock
//!          network (delay, loss, duplicates, cuts)                     │ tick / message / fsync done / client
//!          disk (slow, full, broken, torn writes)                      v
//!                                             node: consensus::Core + MemoryStore + machine (catalog, feed)
//!                                                     │ after every event
//!                                                     v
//!                                             invariants + the clients' oracle, history, watchers and lockers
//! ```
//!
//! `Core`, `Catalog` and `Feed` are the real ones. [`cluster`] takes the log for granted, and has the nodes, jobs and clients.
//! `SEED=n` repeats one run, `SEEDS=n` sets the number of runs, and `cargo xtask soak` keeps running new seeds for as long as
//! it is told.

pub mod chaos;
pub mod clients;
pub mod cluster;
pub mod failover;
pub mod federation;
pub mod invariants;
pub mod network;
pub mod node;
pub mod runs;
pub mod state_machine;
pub mod world;

/// A violated invariant. Running `seed` again reproduces it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub invariant: &'static str,
    pub what: String,
}

/// The scope of a run. It is derived from the seed, so that the seed alone reproduces the run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Simulate the catalog, its watchers and its locks in addition to consensus.
    pub catalog: bool,
    /// Leaders answer reads under a lease, without asking the others.
    pub leases: bool,
    /// Servers start as the previous release and are upgraded one by one.
    pub upgrades: bool,
    pub focus: Focus,
    pub mutation: Mutation,
}

/// The kind of most faults in a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Focus {
    #[default]
    Everything,
    Membership,
    Elections,
}

impl Plan {
    /// Draws each option from bits of its own, so that every combination is run.
    pub fn of(seed: u64) -> Plan {
        let catalog = seed % 4 == 3;
        let focus = match seed / 4 % 4 {
            1 => Focus::Elections,
            2 => Focus::Membership,
            _ => Focus::Everything,
        };
        let leases = seed / 16 % 2 == 1;
        let upgrades = catalog && seed / 32 % 2 == 1;
        Plan { catalog, leases, upgrades, focus, mutation: Mutation::None }
    }

    /// A plan in which the mutation can have an effect.
    pub fn with(mutation: Mutation) -> Plan {
        let upgrades = mutation == Mutation::RaiseLevelEarly;
        let catalog =
            upgrades || matches!(mutation, Mutation::DropEvent | Mutation::TakeStaleEpoch | Mutation::EndRenewed);
        let focus = match mutation {
            Mutation::ForgetVote => Focus::Elections,
            Mutation::SkipJointQuorum => Focus::Membership,
            _ => Focus::Everything,
        };
        Plan { catalog, leases: false, upgrades, focus, mutation }
    }

    /// The same plan without the mutation, in which no violation may be found.
    pub fn without_mutation(self) -> Plan {
        Plan { mutation: Mutation::None, ..self }
    }
}

/// A deliberate bug in the servers, which the simulator must detect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mutation {
    #[default]
    None,
    /// Acknowledge a write when it is handed to the disk, before the fsync.
    AckBeforeFsync,
    /// The disk forgets the vote, but not the log. The server also skips its silence after a restart, which would
    /// hide the bug.
    ForgetVote,
    /// A leader answers reads from its own state without asking the others.
    ReadWithoutQuorum,
    /// Some server applies one in a thousand commands twice.
    ApplyTwice,
    /// One in a hundred batches of changes is not sent to watchers.
    DropEvent,
    /// Accept reports from an agent after a newer one has replaced it.
    TakeStaleEpoch,
    /// End a lock session that has run out, even if it was renewed meanwhile.
    EndRenewed,
    /// Raise the cluster's feature level although some server does not know it.
    RaiseLevelEarly,
    /// Apply several membership changes one after the other instead of jointly.
    SkipJointQuorum,
}

/// Every mutation, with the number of consecutive seeds within which it must be detected, whatever the first
/// one is. Most need a tenth of them, as `cargo xtask mutations` shows.
pub const MUTATIONS: [(Mutation, u64); 9] = [
    (Mutation::AckBeforeFsync, 200),
    (Mutation::ReadWithoutQuorum, 200),
    (Mutation::ApplyTwice, 200),
    (Mutation::DropEvent, 50),
    (Mutation::TakeStaleEpoch, 50),
    (Mutation::EndRenewed, 200),
    (Mutation::RaiseLevelEarly, 50),
    (Mutation::ForgetVote, 300),
    (Mutation::SkipJointQuorum, 300),
];
