//! The rules between entries. A change is checked against all of them, so a stored set always compiles.

use crate::entry::Entry;
use crate::error::GraphError;
use crate::kind::Kind;
use crate::set::{CHAIN_KINDS, ConfigEntries};
use crate::spec::Spec;
use crate::{ChainOptions, MtlsMode};
use model::namespace::split;
use model::service::connect::ANY;
use std::collections::BTreeSet;

/// Bounds the memory of nodes, and the time for checking one change.
const ALL_CHAINS_BYTES_MAX: usize = 16 << 20;

impl ConfigEntries {
    /// The set with this entry in place of the one of its kind and name.
    pub fn with(&self, entry: Entry) -> Result<Self, GraphError> {
        self.check_permissive(&entry)?;
        let key = entry.key().to_owned();
        let mut changed = self.clone();
        changed.insert(entry);
        changed.check_since(self, Some(&key)).map(|()| changed)
    }

    pub fn without(&self, kind: Kind, key: &str) -> Result<Self, GraphError> {
        let mut changed = self.clone();
        changed.remove(kind, key);
        changed.check_since(self, None).map(|()| changed)
    }

    /// A service that is broken already, such as by entries of another release, must not block changes of others.
    fn check_since(&self, before: &Self, written: Option<&str>) -> Result<(), GraphError> {
        let kinds = CHAIN_KINDS.into_iter().chain([Kind::ServiceIntentions, Kind::IngressGateway]);
        let services: BTreeSet<&str> = kinds.flat_map(|kind| self.keys(kind)).collect();
        // The written service comes first, so that the error is about it if possible.
        let others = services.into_iter().filter(|service| Some(*service) != written);
        let mut bytes = 0;
        for service in written.into_iter().chain(others) {
            match self.check_service(service) {
                Ok(of_chain) => bytes += of_chain,
                Err(_) if Some(service) != written && before.check_service(service).is_err() => {}
                Err(error) => return Err(error),
            }
            if bytes > ALL_CHAINS_BYTES_MAX && written.is_some() {
                return Err(GraphError::TooLarge { bytes_max: ALL_CHAINS_BYTES_MAX });
            }
        }
        Ok(())
    }

    /// Returns the size of the service's chain.
    fn check_service(&self, service: &str) -> Result<usize, GraphError> {
        let options = ChainOptions::default();
        let compiled = self.compile(service, &options)?;
        if self.has_permissions(service) && !compiled.protocol.is_http() {
            return Err(GraphError::PermissionsNeedHttp { service: service.to_owned() });
        }
        let listeners = self.ingress_gateway(service).into_iter().flat_map(|gateway| &gateway.listeners);
        for (index, listener) in listeners.enumerate() {
            for listed in listener.services.iter().filter(|listed| split(&listed.service).1 != ANY) {
                let found = self.protocol(&listed.service);
                let expected = listener.protocol;
                if found != expected {
                    let gateway = service.to_owned();
                    let service = listed.service.clone();
                    return Err(GraphError::ListenerProtocol { gateway, listener: index, service, found, expected });
                }
            }
        }
        Ok(compiled.bytes)
    }

    /// The owner of a service may weaken its encryption only if the operator allows that.
    fn check_permissive(&self, entry: &Entry) -> Result<(), GraphError> {
        let is_permissive = |entry: &Entry| match entry.spec() {
            Spec::Defaults(defaults) => defaults.mtls_mode() == Some(MtlsMode::Permissive),
            _ => false,
        };
        let mesh = Kind::Mesh.only_name().and_then(|name| self.get(Kind::Mesh, name));
        let is_allowed = mesh.is_some_and(|entry| matches!(entry.spec(), Spec::Mesh(mesh) if mesh.allows_permissive));
        if is_allowed || !is_permissive(entry) || self.get(entry.kind(), entry.key()).is_some_and(is_permissive) {
            return Ok(());
        }
        Err(GraphError::PermissiveNotAllowed { kind: entry.kind(), name: entry.name().to_owned() })
    }
}
