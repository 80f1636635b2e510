//! Consul's ACL rules for config entries and intentions.

use crate::request::params::QueryOptions;
use crate::response::HttpError;
use acl::{Permission, Verb};
use mesh_config::{Entry, Kind};
use model::acl::ConsulAclMode;
use model::federation::split_caller;
use model::namespace::split;
use model::service::connect::ANY;
use server::ServerState;

/// Decides which intentions a caller may read and write.
pub struct IntentionAccess<'a> {
    options: &'a QueryOptions,
    /// Whether the `operator` rule counts too, as it does while Consul's API has no ACL setting of its own.
    is_shared: bool,
}

impl<'a> IntentionAccess<'a> {
    pub fn new(state: &ServerState, options: &'a QueryOptions) -> Self {
        Self { options, is_shared: state.acl_enforcement().consul == ConsulAclMode::Shared }
    }

    pub fn require(&self, permission: Permission<'_>, verb: Verb) -> Result<(), HttpError> {
        let is_operator =
            self.is_shared && self.options.may(Permission::Resource { kind: acl::Kind::Operator, name: "", verb });
        if is_operator { Ok(()) } else { self.options.require(permission) }
    }

    /// The rule for the intentions of one service. For `*`, reading needs that of any service, and writing that of all.
    pub fn require_for(&self, name: &str, verb: Verb) -> Result<(), HttpError> {
        let kind = acl::Kind::Intention;
        let permission = match (name, verb) {
            (ANY, Verb::Read) => Permission::AnyResource { kind, verb },
            (ANY, _) => Permission::Prefix { kind, prefix: "", verb },
            _ => Permission::Resource { kind, name, verb },
        };
        self.require(permission, verb)
    }

    /// An intention is shown to the readers of either of its services. A service of another region has none here.
    pub fn require_read(&self, source: &str, destination: &str) -> Result<(), HttpError> {
        if split_caller(source).0.is_some() {
            return self.require_for(destination, Verb::Read);
        }
        self.require_for(source, Verb::Read).or_else(|_| self.require_for(destination, Verb::Read))
    }
}

/// The right to read an entry, or to write and delete it.
pub fn require(
    state: &ServerState,
    options: &QueryOptions,
    (kind, key): (Kind, &str),
    verb: Verb,
) -> Result<(), HttpError> {
    let access = IntentionAccess::new(state, options);
    match (kind, verb) {
        (Kind::ServiceIntentions, _) => access.require_for(key, verb),
        (Kind::Mesh | Kind::ProxyDefaults, Verb::Read) => Ok(()),
        (Kind::ExportedServices, _) => {
            access.require(Permission::Resource { kind: acl::Kind::Mesh, name: "", verb }, verb)
        }
        // A gateway opens services to others, or acts under their identities.
        (Kind::Mesh | Kind::ProxyDefaults | Kind::IngressGateway | Kind::TerminatingGateway, Verb::Write) => {
            options.require(Permission::Resource { kind: acl::Kind::Mesh, name: "", verb })
        }
        _ => access.require(Permission::Service { namespace: split(key).0, name: key, verb }, verb),
    }
}

/// Whoever sends a service's traffic to others must be able to see those.
pub fn require_write(state: &ServerState, options: &QueryOptions, entry: &Entry) -> Result<(), HttpError> {
    require(state, options, (entry.kind(), entry.key()), Verb::Write)?;
    if matches!(entry.kind(), Kind::IngressGateway | Kind::TerminatingGateway) {
        return Ok(());
    }
    for other in &entry.related_services() {
        require(state, options, (entry.kind(), other), Verb::Read)?;
    }
    Ok(())
}

/// Whether the caller may read the intentions that have this service as their destination.
pub fn may_read_intentions(state: &ServerState, options: &QueryOptions, destination: &str) -> bool {
    IntentionAccess::new(state, options).require_for(destination, Verb::Read).is_ok()
}
