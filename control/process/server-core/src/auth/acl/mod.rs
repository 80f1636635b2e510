//! ACL authentication: resolves a token to its caller and its rights on one of the two APIs.
//!
//! Nomad's tokens are valid on both APIs, Consul's only on Consul's. Tasks present their identities as tokens, which the
//! servers do not store. Rights are computed when a token is first used, and cached until any token, policy or role
//! changes.

mod enforcement;
mod expiry;
mod explain;
mod rights;
#[cfg(test)]
mod tests;

pub use enforcement::Enforcement;
pub use expiry::delete_expired_tokens;
pub use explain::{AccessVerdict, RuleSource};
pub use rights::{Rules, grants_of, identity_rules, policies_of};

use super::task_identity::{IdentityError, TaskIdentity, is_identity};
use crate::clock;
use acl::{Acl, Permission};
use catalog::Catalog;
use cluster_state::Table;
use cluster_state::acl::consul::ConsulToken;
use cluster_state::acl::replication::ReplicatedObject;
use cluster_state::acl::{AclPolicy, AclToken, TaskScope};
use config::AclConfig;
use http_util::RootKey;
use model::acl::{AclSettings, Api, ConsulAclMode, SECRET_BYTES_MAX};
use model::attribution::{Actor, ActorKind};
use model::{Index, Timestamp};
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;

/// Maximum number of cached callers; beyond it the cache is cleared.
const CACHE_MAX: usize = 1 << 14;
/// How long a request with the initial management token waits for a starting server to store that token.
const SETUP_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Principal {
    /// A caller without a token.
    Anonymous,
    /// Any caller, because access control is off.
    Unrestricted,
    /// The root user of this server's machine.
    Root,
    Token(Arc<AclToken>),
    ConsulToken(Arc<ConsulToken>),
    Task(TaskIdentity),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    pub principal: Principal,
    rights: Acl,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TokenError {
    Unknown,
    Expired,
    /// It is a task's identity, but not valid.
    Identity(IdentityError),
}

/// Identifies callers by the secret they present.
pub struct Callers {
    /// This server's own.
    pub settings: AclSettings,
    /// Where Consul's policies must apply.
    datacenter: String,
    /// The key of this machine's root. Other processes know it only from `root_key_file`.
    root_key: String,
    root_key_file: OnceLock<RootKey>,
    /// The digest of Consul's initial management token, and whether the start-up has stored it.
    initial_digest: Option<[u8; 32]>,
    pub is_set_up: watch::Sender<bool>,
    cache: Mutex<Cache>,
}

/// Cached callers, valid for one state of tokens, policies and roles.
#[derive(Default)]
struct Cache {
    index: Index,
    /// By the mode of Consul's API, or none on Nomad's, and by the digest of the secret, if there is one.
    callers: HashMap<CacheKey, Arc<Caller>>,
}

type CacheKey = (Option<ConsulAclMode>, Option<[u8; 32]>);

impl Caller {
    pub fn anonymous() -> Self {
        Self { principal: Principal::Anonymous, rights: Acl::default() }
    }

    /// The caller of an API whose ACLs are disabled.
    pub fn unrestricted() -> Self {
        Self { principal: Principal::Unrestricted, rights: Acl::all() }
    }

    pub fn may(&self, ask: Permission<'_>) -> bool {
        match self.task() {
            Some(_) if TaskIdentity::is_barred_from(ask) => false,
            task => self.rights.may(ask) || task.is_some_and(|task| task.may(ask)),
        }
    }

    /// The caller's identity, as it is recorded with what the caller does.
    pub fn actor(&self) -> Actor {
        let (kind, id, name, login) = match &self.principal {
            Principal::Anonymous => return Actor::new(ActorKind::Anonymous, String::new(), ""),
            Principal::Unrestricted => return Actor::new(ActorKind::Unrestricted, String::new(), ""),
            Principal::Root => return Actor::new(ActorKind::Root, String::new(), ""),
            Principal::Task(TaskIdentity { task: TaskScope { namespace, job, group, task }, alloc_id, .. }) => {
                return Actor::new(ActorKind::Task, alloc_id.to_string(), &format!("{namespace}/{job}/{group}/{task}"));
            }
            Principal::Token(token) => (ActorKind::Token, token.accessor, &token.name, &token.login),
            Principal::ConsulToken(token) => (ActorKind::ConsulToken, token.accessor, &token.description, &token.login),
        };
        let auth_method = login.as_ref().map(|login| login.auth_method.clone()).unwrap_or_default();
        Actor { auth_method, ..Actor::new(kind, id.to_string(), login.as_ref().map_or(name, |login| &login.user)) }
    }

    /// Time until the caller's token expires.
    pub fn expires_in(&self) -> Duration {
        let expires_at = match &self.principal {
            Principal::Token(token) => token.expires_at,
            Principal::ConsulToken(token) => token.expires_at,
            Principal::Task(task) => task.expires_at,
            Principal::Anonymous | Principal::Unrestricted | Principal::Root => Timestamp::NEVER,
        };
        if expires_at == Timestamp::NEVER { Duration::MAX } else { expires_at.since(clock::now()) }
    }

    /// Names of those of Nomad's policies that the caller's rights come from.
    pub fn policies<'a>(&'a self, catalog: &'a Catalog) -> BTreeSet<&'a str> {
        match &self.principal {
            Principal::Token(token) => policies_of(catalog, token),
            Principal::Task(task) => task.policies(catalog).map(|policy| policy.name.as_str()).collect(),
            Principal::Anonymous => [AclPolicy::ANONYMOUS].into(),
            Principal::ConsulToken(_) | Principal::Unrestricted | Principal::Root => BTreeSet::new(),
        }
    }

    pub fn task(&self) -> Option<&TaskIdentity> {
        match &self.principal {
            Principal::Task(task) => Some(task),
            _ => None,
        }
    }

    fn check(&self, catalog: &Catalog, now: Timestamp) -> Result<(), TokenError> {
        match &self.principal {
            Principal::Token(token) if token.has_expired(now) => Err(TokenError::Expired),
            Principal::ConsulToken(token) if token.has_expired(now) => Err(TokenError::Expired),
            Principal::Task(task) => task.check(catalog, now).map_err(TokenError::Identity),
            _ => Ok(()),
        }
    }

    pub fn token(&self) -> Option<&AclToken> {
        match &self.principal {
            Principal::Token(token) => Some(token),
            _ => None,
        }
    }
}

impl Callers {
    /// `http` is the address at which this process serves HTTP, if it does.
    pub fn new(config: &AclConfig, datacenter: &str, http: Option<SocketAddr>) -> Self {
        let callers = Self {
            settings: AclSettings { nomad: config.nomad, consul: config.consul },
            datacenter: config.consul_datacenter.as_deref().unwrap_or(datacenter).to_owned(),
            root_key: new_secret(),
            root_key_file: OnceLock::new(),
            initial_digest: config.tokens.initial_management.as_ref().map(|secret| pki::sha256(secret.as_bytes())),
            is_set_up: watch::Sender::new(false),
            cache: Mutex::default(),
        };
        if let Some(address) = http {
            callers.publish_root_key(address);
        }
        callers
    }

    /// Publishes the key with which root on this machine uses the HTTP API at this address, unless ACLs are disabled.
    pub fn publish_root_key(&self, http: SocketAddr) {
        if self.settings.nomad == Some(false) && self.settings.consul == Some(ConsulAclMode::Disabled) {
            return;
        }
        match RootKey::publish(http, self.root_key.clone()) {
            Ok(file) => {
                let _ = self.root_key_file.set(file);
            }
            // The key is for root, and only root may publish it.
            Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
                tracing::debug!(%error, "not publishing a local root key for the HTTP API");
            }
            Err(error) => {
                tracing::warn!(%error, "failed to publish the local root key for the HTTP API; `meshctl` on this machine needs a token");
            }
        }
    }

    pub fn root_key(&self) -> &str {
        &self.root_key
    }

    pub fn enforcement(&self, catalog: &Catalog) -> Enforcement {
        Enforcement::of(self.settings, catalog)
    }

    /// Whether the secret is the key of this machine's root, or a token of this cluster that `region` does not have.
    /// `is_replica` says whether that region gets this one's global tokens.
    pub fn is_local_secret(&self, catalog: &Catalog, secret: &str, region: &str, is_replica: bool) -> bool {
        let digest = pki::sha256(secret.as_bytes());
        let nomad = catalog.acl().token_by_digest(&digest).cloned().map(ReplicatedObject::Token);
        let consul = catalog.acl().consul_token_by_digest(&digest).cloned().map(ReplicatedObject::ConsulToken);
        let is_shared = |token: ReplicatedObject| {
            is_replica && token.is_global()
                || catalog.acl().authoritative_region() == Some(region) && catalog.acl().is_replicated(&token.key())
        };
        self.is_root(secret) || !nomad.into_iter().chain(consul).all(is_shared)
    }

    pub fn find(&self, catalog: &Catalog, api: Api, secret: Option<&str>) -> Result<Arc<Caller>, TokenError> {
        if !self.enforcement(catalog).is_enabled(api) {
            return Ok(Arc::new(Caller::unrestricted()));
        }
        match secret {
            Some(secret) if self.is_root(secret) => {
                Ok(Arc::new(Caller { principal: Principal::Root, rights: Acl::all() }))
            }
            secret => self.resolve(catalog, api, secret),
        }
    }

    /// The holder of a token or an identity, also while access control is off.
    pub fn holder(&self, catalog: &Catalog, api: Api, secret: &str) -> Result<Arc<Caller>, TokenError> {
        self.resolve(catalog, api, Some(secret))
    }

    /// The rules that decide which names DNS reveals to an agent with this token; `None` if it reveals all.
    pub fn dns_rules(&self, catalog: &Catalog, secret: Option<&str>) -> Option<Rules> {
        let mode = self.enforcement(catalog).consul;
        let is_open = mode == ConsulAclMode::Shared && catalog.acl().policy(AclPolicy::ANONYMOUS).is_none();
        if mode == ConsulAclMode::Disabled || is_open {
            return None;
        }
        let Ok(caller) = self.resolve(catalog, Api::Consul, secret) else { return Some(Rules::default()) };
        let mut rules = Rules::on_consul_api(catalog, &caller.principal, mode, &self.datacenter);
        // Tasks find each other by DNS, so granting something to anonymous clients must not take any name from them.
        rules.hides_only_denied = mode == ConsulAclMode::Shared && matches!(caller.principal, Principal::Anonymous);
        (!rules.is_management).then_some(rules)
    }

    /// The digest of the configured initial management token.
    pub fn initial_digest(&self) -> Option<[u8; 32]> {
        self.initial_digest
    }

    /// If the secret is the configured initial management token, waits until this server has stored it.
    pub async fn wait_for_initial_token(&self, secret: &str) {
        if self.initial_digest == Some(pki::sha256(secret.as_bytes())) {
            let mut is_set_up = self.is_set_up.subscribe();
            let _ = tokio::time::timeout(SETUP_TIMEOUT, is_set_up.wait_for(|is_set_up| *is_set_up)).await;
        }
    }

    fn is_root(&self, secret: &str) -> bool {
        // The time that it takes to compare digests tells nothing about the key.
        pki::sha256(secret.as_bytes()) == pki::sha256(self.root_key.as_bytes())
    }

    /// The mode of Consul's API, or none on Nomad's.
    fn mode_of(&self, catalog: &Catalog, api: Api) -> Option<ConsulAclMode> {
        if api != Api::Consul {
            return None;
        }
        match self.enforcement(catalog).consul {
            // While Consul's ACLs are disabled, only a task's request gets here, and it is limited as on Nomad's API.
            ConsulAclMode::Disabled => Some(ConsulAclMode::Shared),
            mode => Some(mode),
        }
    }

    fn rules_of(&self, catalog: &Catalog, mode: Option<ConsulAclMode>, principal: &Principal) -> Rules {
        match mode {
            None => Rules::on_nomad_api(catalog, principal),
            Some(mode) => Rules::on_consul_api(catalog, principal, mode, &self.datacenter),
        }
    }

    fn resolve(&self, catalog: &Catalog, api: Api, secret: Option<&str>) -> Result<Arc<Caller>, TokenError> {
        if secret.is_some_and(|secret| secret.len() > SECRET_BYTES_MAX && !is_identity(secret)) {
            return Err(TokenError::Unknown);
        }
        let mode = self.mode_of(catalog, api);
        let key = (mode, secret.map(|secret| pki::sha256(secret.as_bytes())));
        let index = catalog.table_index(Table::Access);
        let mut cache = self.cache.lock();
        if cache.index != index || cache.callers.len() >= CACHE_MAX {
            *cache = Cache { index, callers: HashMap::new() };
        }
        let caller = match cache.callers.get(&key) {
            Some(caller) => Arc::clone(caller),
            None => {
                let principal = secret.map_or(Ok(Principal::Anonymous), |secret| principal_of(catalog, api, secret))?;
                let rules = self.rules_of(catalog, mode, &principal);
                Arc::clone(cache.callers.entry(key).or_insert(Arc::new(Caller { principal, rights: rules.to_acl() })))
            }
        };
        drop(cache);
        caller.check(catalog, clock::now())?;
        Ok(caller)
    }
}

fn principal_of(catalog: &Catalog, api: Api, secret: &str) -> Result<Principal, TokenError> {
    let digest = pki::sha256(secret.as_bytes());
    let consul_token = match api {
        Api::Nomad => None,
        Api::Consul if secret == ConsulToken::ANONYMOUS_SECRET => return Ok(Principal::Anonymous),
        Api::Consul => catalog.acl().consul_token_by_digest(&digest).cloned().map(Principal::ConsulToken),
    };
    match consul_token.or_else(|| catalog.acl().token_by_digest(&digest).cloned().map(Principal::Token)) {
        Some(principal) => Ok(principal),
        None if is_identity(secret) => {
            TaskIdentity::verify(catalog, secret).map(Principal::Task).map_err(TokenError::Identity)
        }
        None => Err(TokenError::Unknown),
    }
}

/// A new secret: 122 random bits in the UUID format that clients of Nomad and Consul expect.
pub fn new_secret() -> String {
    model::AccessorId::from_random(clock::random_bits()).to_string()
}
