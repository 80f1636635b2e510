//! Resolves the configured servers. A DNS name or cloud query may yield several addresses, which may change over time.

use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

type Resolved = Vec<(String, std::io::Result<Vec<SocketAddr>>)>;

/// The configured servers (`host:port` or a cloud query each) with their last known addresses.
#[derive(Debug)]
pub struct ServerDiscovery {
    names: watch::Receiver<Vec<String>>,
    known: BTreeMap<String, Vec<SocketAddr>>,
    /// Names whose last resolution failed.
    unresolved: BTreeSet<String>,
    /// A resolution that outlasted its caller's time limit.
    running: Option<JoinHandle<Resolved>>,
}

impl ServerDiscovery {
    pub fn new(names: Vec<String>) -> Self {
        Self::following(watch::channel(names).1)
    }

    /// For a list of servers that may change while the agent runs.
    pub fn following(names: watch::Receiver<Vec<String>>) -> Self {
        Self { names, known: BTreeMap::new(), unresolved: BTreeSet::new(), running: None }
    }

    /// Waits until the list differs from the one that was resolved last.
    pub async fn changed(&mut self) {
        if self.names.changed().await.is_err() {
            std::future::pending().await
        }
    }

    /// Resolves all names again and returns the addresses, or the previous ones if that takes longer than `limit`.
    pub async fn resolve(&mut self, limit: Duration) -> Vec<SocketAddr> {
        let names = &mut self.names;
        let running = self.running.get_or_insert_with(|| tokio::spawn(resolve_all(names.borrow_and_update().clone())));
        if let Ok(results) = timeout(limit, running).await {
            self.running = None;
            self.apply(results.unwrap_or_default());
        }
        self.addresses()
    }

    fn apply(&mut self, results: Resolved) {
        for (name, result) in results {
            match result {
                Ok(found) => {
                    self.unresolved.remove(&name);
                    self.known.insert(name, found);
                }
                Err(error) => {
                    if self.unresolved.insert(name.clone()) {
                        let name = cloud::redact(&name);
                        tracing::warn!(name, %error, "failed to resolve server address; will retry");
                    }
                }
            }
        }
    }

    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.names.borrow().iter().filter_map(|name| self.known.get(name)).flatten().copied().collect()
    }
}

async fn resolve_all(names: Vec<String>) -> Resolved {
    join_all(names.into_iter().map(|name| async move {
        // Name servers change the order with each answer.
        let found = cloud::resolve(&name).await.map(|mut found| {
            found.sort_unstable();
            found
        });
        (name, found)
    }))
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(last: u8) -> SocketAddr {
        ([10, 0, 0, last], 4647).into()
    }

    #[tokio::test]
    async fn names_and_addresses_are_looked_up() {
        let mut discovery =
            ServerDiscovery::new(["gone.invalid:4647", "10.0.0.1:4647", "localhost:1"].map(str::to_owned).to_vec());
        let found = discovery.resolve(Duration::from_secs(60)).await;
        assert_eq!(found[0], at(1));
        assert!(found.len() > 1 && found[1..].iter().all(|found| found.ip().is_loopback() && found.port() == 1));
    }

    #[test]
    fn a_name_keeps_its_addresses_until_it_has_others() {
        let mut discovery = ServerDiscovery::new(vec!["a".to_owned(), "b".to_owned()]);
        discovery.apply(vec![("b".to_owned(), Ok(vec![at(3)])), ("a".to_owned(), Ok(vec![at(1), at(2)]))]);
        assert_eq!(discovery.addresses(), [at(1), at(2), at(3)]);
        discovery
            .apply(vec![("a".to_owned(), Err(std::io::ErrorKind::TimedOut.into())), ("b".to_owned(), Ok(vec![at(4)]))]);
        assert_eq!(discovery.addresses(), [at(1), at(2), at(4)]);
    }
}
