//! The services `consul` and `nomad`, under which clients look for the servers. They are derived from the list of
//! servers whenever they are asked for, and a registered service of the same name takes their place.

use crate::discovery::external::ExternalService;
use crate::ids::Index;
use crate::service::Weights;
use crate::service::check::Health;
use crate::service::instance::Instance;
use std::net::SocketAddr;

pub const CONSUL: &str = "consul";
pub const NOMAD: &str = "nomad";

/// The servers, as the routing data describes them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RoutedServers {
    /// The name and RPC address of each server.
    pub addresses: Vec<(String, SocketAddr)>,
    /// False in a cluster that is used only as Consul.
    pub serves_nomad: bool,
}

impl RoutedServers {
    /// One instance for each server, in their order; none unless `service` is a built-in one. Servers know only each
    /// other's RPC port, so `nomad` has only the tag `rpc`.
    pub fn instances(&self, service: &str, datacenter: &str, modified: Index) -> Vec<Instance> {
        let tags = match service {
            CONSUL => Vec::new(),
            NOMAD if self.serves_nomad => vec!["rpc".to_owned()],
            _ => return Vec::new(),
        };
        let instance = |(_, address): &(String, SocketAddr)| {
            let listed = ExternalService {
                service: service.to_owned(),
                address: address.ip(),
                port: address.port(),
                vip_port: address.port(),
                tags: tags.clone(),
                weights: Weights::default(),
                datacenter: datacenter.to_owned(),
                catalog_entry: None,
            };
            listed.instance(Health::Passing, modified).unrouted(&address.ip().to_string())
        };
        self.addresses.iter().map(instance).collect()
    }
}
