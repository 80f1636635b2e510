//! Config entries in the catalog: who may read and write them, how they are read, and how a change is committed.
//!
//! The catalog's table of intentions is the only record of intentions. A `service-intentions` entry is a view of those
//! with one destination; the table of entries has at most a header for it, with its `Meta` and its indexes.

mod access;
mod view;
mod write;

pub use access::{IntentionAccess, may_read_intentions, require, require_write};
pub use view::{EntryView, chain_reply, find, list, load};
pub use write::{change_intention, remove, store, store_if};

use http_util::Offload;

/// Reading all entries and compiling all chains takes tens of milliseconds in a cluster at the limits.
static COMPILING: Offload = Offload::new();
