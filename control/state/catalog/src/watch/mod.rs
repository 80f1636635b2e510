//! What readers need to follow the catalog: diffs between states, the event feed, and indexes for blocking queries.

pub(crate) mod changes;
pub(crate) mod feed;
pub(crate) mod modify_indexes;
pub(crate) mod removal_indexes;
