//! Container images for the built-in runtime: pulls them from registries, unpacks their layers for overlayfs, and removes
//! those that are no longer used.
//!
//! ```text
//! Store::fetch ── in the store, and its tag cannot have moved? ──> Lease
//!      │
//!      ├─ pull: registry ─> manifest ─> layers, in parallel ─┐
//!      └─ load: an archive of `docker save` ─────────────────┴─> digest, decompression, unpack ─> staging ─> commit
//! ```
//!
//! All coordination is by file locks, so a process that is killed leaves nothing that blocks another.

mod blob;
mod blob_store;
mod budget;
mod error;
mod fetch;
mod gc;
mod image;
mod layer;
mod load;
mod pacing;
mod pull;
mod pushed;
mod registry;
mod store;
mod tar_stream;

pub use blob_store::BlobStore;
pub use budget::Progress;
pub use error::{Error, FetchError};
pub use fetch::{Fetched, Request};
pub use gc::{Listed, Removed, Thresholds};
pub use image::{Image, RunConfig};
pub use pushed::{BlobSource, Chunks, Origin};
pub use registry::RegistrySettings;
pub use store::{Lease, Settings, Store, hold};
