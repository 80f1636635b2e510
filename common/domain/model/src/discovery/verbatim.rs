//! What a registration says beyond what routing needs, kept so that Consul's API returns it as it was given.
//!
//! A service with a [`Verbatim`] may have an address that nothing can route to, such as a host name or another
//! machine's loopback address. Its instance is then listed, but has no port, so that no data path or proxy uses it.

/// Limit for the texts of a [`Verbatim`].
pub const VERBATIM_BYTES_MAX: usize = 16 << 10;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verbatim {
    /// Any text. Empty: the service is at its node's address.
    pub address: String,
    /// Writes to the catalog may replace the tags that the service's agent reports.
    pub enable_tag_override: bool,
    /// The tags that the agent reports, if the catalog has replaced them.
    pub overridden_tags: Option<Vec<String>>,
    /// Fields that only Consul's clients read, such as `Locality`, as a JSON object. Empty for none.
    pub extras: String,
}

impl Verbatim {
    pub fn bytes(&self) -> usize {
        self.address.len() + self.extras.len() + self.overridden_tags.iter().flatten().map(String::len).sum::<usize>()
    }
}
