//! Operator snapshots: the file format, and saving them on a schedule. Raft's own snapshots belong to `consensus`.

pub mod archive;
pub mod file;
mod local;
mod name;
mod ownership;
mod schedule;
mod store;

pub use local::keep_local_snapshots;
pub use ownership::cluster_id;
pub use schedule::SnapshotSaver;
pub use schedule::SnapshotSchedule;
pub use store::SnapshotStore;
pub use store::StoreError;
