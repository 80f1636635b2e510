//! Changes of the headers of requests and responses.

use ordered::CollectMap;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Names and values are valid, and no name is that of a header that frames or addresses a message.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HeaderModifiers {
    /// Added to the values that the header has.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub add: BTreeMap<String, String>,
    /// Replaces them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub set: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub remove: Vec<String>,
}

impl HeaderModifiers {
    pub fn is_empty(&self) -> bool {
        self.add.is_empty() && self.set.is_empty() && self.remove.is_empty()
    }

    /// Both sets of changes. For the same header, `inner` wins.
    pub(crate) fn merged(&self, inner: &Self) -> Self {
        let merge = |outer: &BTreeMap<String, String>, inner: &BTreeMap<String, String>| {
            let kept = outer.iter().filter(|(name, _)| !inner.keys().any(|other| other.eq_ignore_ascii_case(name)));
            kept.chain(inner).map(|(name, value)| (name.clone(), value.clone())).collect_map()
        };
        let remove = self.remove.iter().chain(&inner.remove).cloned().collect();
        Self { add: merge(&self.add, &inner.add), set: merge(&self.set, &inner.set), remove }
    }

    /// About how much memory a copy takes.
    pub(crate) fn bytes(&self) -> usize {
        let texts = self.add.iter().chain(&self.set).flat_map(|(name, value)| [name, value]).chain(&self.remove);
        texts.map(|text| size_of::<String>() + text.len()).sum()
    }
}
