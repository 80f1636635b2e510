//! The volumes that users register or create: CSI volumes and dynamic host volumes.

pub mod csi;
pub mod host;
pub mod relocation;
pub mod sticky_claim;
