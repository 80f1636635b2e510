//! A variable's earlier versions, and who wrote each.

use crate::store::Variable;
use model::{Actor, Timestamp};
use std::sync::Arc;

/// Limits for the earlier versions of one variable. The bytes suffice for three of the largest.
pub const VERSIONS_MAX: usize = 10;
pub const VERSIONS_BYTES_MAX: usize = 200 << 10;
/// Variables below this path hold the ingress's private keys, of which no old ones are kept.
const INTERNAL_PREFIX: &str = "meshctl/";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VariableHistory {
    /// The number of the current version, from 0.
    pub version: u64,
    /// Who wrote it. `None`: the servers, or a release that did not record it.
    pub author: Option<Arc<Actor>>,
    /// Newest first.
    pub earlier: Vec<Arc<VariableVersion>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VariableVersion {
    pub version: u64,
    /// Encrypted like [`Variable::sealed`].
    pub sealed: Vec<u8>,
    pub written_at: Timestamp,
    pub author: Option<Arc<Actor>>,
}

impl VariableHistory {
    /// The history of a variable that `author` writes in place of `replaced`.
    pub fn after(replaced: Option<&Variable>, author: Option<Arc<Actor>>) -> Self {
        let Some(replaced) = replaced else { return Self { author, ..Self::default() } };
        let kept = if replaced.path.starts_with(INTERNAL_PREFIX) { 0 } else { VERSIONS_MAX };
        let mut bytes = 0;
        let fits = |version: &Arc<VariableVersion>| {
            bytes += version.sealed.len();
            bytes <= VERSIONS_BYTES_MAX
        };
        let earlier = replaced.versions().take(kept).take_while(fits).collect();
        Self { version: replaced.history.version.saturating_add(1), author, earlier }
    }
}

impl Variable {
    /// The current version and the earlier ones, newest first.
    pub fn versions(&self) -> impl Iterator<Item = Arc<VariableVersion>> {
        let VariableHistory { version, author, earlier } = &self.history;
        let sealed = self.sealed.clone();
        let author = author.clone();
        let current = VariableVersion { version: *version, sealed, written_at: self.modified_at, author };
        std::iter::once(Arc::new(current)).chain(earlier.iter().cloned())
    }
}
