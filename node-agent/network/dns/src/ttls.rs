//! The configured TTLs of instances' and nodes' records. Both are 0 by default, as in Consul.

use std::collections::BTreeMap;

/// All values are in seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ttls {
    /// By a service's name in lower case, or by a prefix that ends in `*`.
    pub services: BTreeMap<String, u32>,
    pub node: u32,
}

impl Ttls {
    /// The exact name takes precedence, then the longest prefix.
    pub(crate) fn of_service(&self, name: &str) -> u32 {
        if self.services.is_empty() {
            return 0;
        }
        let name = name.to_lowercase();
        let matches = |pattern: &str| pattern.strip_suffix('*').is_some_and(|prefix| name.starts_with(prefix));
        let by_prefix = self.services.iter().filter(|(pattern, _)| matches(pattern));
        let longest = by_prefix.max_by_key(|(pattern, _)| pattern.len()).map(|(_, ttl)| ttl);
        self.services.get(&name).or(longest).copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_entry_applies() {
        let services = [("*", 1), ("db*", 2), ("db-main", 3)].map(|(name, ttl)| (name.to_owned(), ttl)).into();
        let ttls = Ttls { services, node: 0 };
        assert_eq!(["web", "db-spare", "DB-main"].map(|name| ttls.of_service(name)), [1, 2, 3]);
    }
}
