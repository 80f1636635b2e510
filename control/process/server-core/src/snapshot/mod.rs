//! Operator snapshots: the file format, and saving them on a schedule. Raft's own snapshots belong to `consensus`.

pub mod archive;
pub mod file;
mod name;
mod schedule;
mod store;

pub use schedule::SnapshotSaver;
pub use schedule::SnapshotSchedule;
pub use store::SnapshotStore;
pub use store::StoreError;
