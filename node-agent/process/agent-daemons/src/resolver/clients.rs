//! The addresses from which the node's allocations ask the resolver, so that it can answer by their namespaces.

use model::AllocId;
use resolver::ClientNamespaces;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// An address from which an allocation asks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DnsClient {
    /// The entry ends with this network; see [`model::Allocation::network_ids`].
    pub network_id: AllocId,
    pub address: IpAddr,
    pub namespace: String,
}

#[derive(Clone, Debug, Default)]
pub struct DnsClients(BTreeMap<IpAddr, DnsClient>);

impl DnsClients {
    /// Returns whether that changes anything, as does [`Self::remove`].
    pub fn add(&mut self, client: DnsClient) -> bool {
        self.0.insert(client.address, client.clone()) != Some(client)
    }

    pub fn remove(&mut self, network_id: AllocId) -> bool {
        self.0.extract_if(.., |_, client| client.network_id == network_id).count() > 0
    }

    pub fn namespaces(&self) -> ClientNamespaces {
        ClientNamespaces(self.0.values().map(|client| (client.address, client.namespace.clone())).collect())
    }
}
