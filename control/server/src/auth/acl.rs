//! ACL authentication: resolves a token to its caller and rights.
//!
//! The rights of a token are computed from its policies and roles when it is first used, and cached until any token,
//! policy or role changes. Expired tokens are rejected at once, and some time later deleted by the leader. Tasks
//! present their identities as tokens, which the servers do not store.

use super::task_identity::{IdentityError, TaskIdentity, is_identity};
use crate::clock;
use crate::raft::Replica;
use acl::{Acl, Permission};
use catalog::Catalog;
use http_util::RootKey;
use model::acl::{AclChange, AclPolicy, AclToken};
use model::{AccessorId, Command, Index, Table, Timestamp};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Secrets of valid tokens are never longer than this.
const SECRET_BYTES_MAX: usize = 256;
/// Maximum number of cached callers; beyond it the cache is cleared.
const CACHE_MAX: usize = 1 << 14;
const EXPIRY_TICK: Duration = Duration::from_secs(1);
/// How long a token must have been expired, by the monotonic clock, before it is deleted. If the
/// wall clock was wrong, the token becomes valid again when the clock is corrected.
const EXPIRED_RETENTION: Duration = Duration::from_secs(24 * 3600);
/// Maximum number of expired tokens that are kept for that time.
const EXPIRED_MAX: usize = 1 << 14;
/// Maximum number of tokens that one command deletes.
const DELETES_MAX: usize = 1 << 14;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Principal {
    /// A caller without a token.
    Anonymous,
    /// Any caller, because access control is off.
    Unrestricted,
    /// The root user of this server's machine.
    Root,
    Token(Arc<AclToken>),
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
    /// `None` if access control is off.
    root: Option<Option<RootKey>>,
    cache: Mutex<Cache>,
}

/// Cached callers, valid for one state of tokens, policies and roles.
#[derive(Default)]
struct Cache {
    index: Index,
    by_digest: HashMap<[u8; 32], Arc<Caller>>,
}

impl Caller {
    pub fn anonymous() -> Self {
        Self { principal: Principal::Anonymous, rights: Acl::default() }
    }

    pub fn may(&self, ask: Permission<'_>) -> bool {
        match self.task() {
            Some(_) if TaskIdentity::is_barred_from(ask) => false,
            task => self.rights.may(ask) || task.is_some_and(|task| task.may(ask)),
        }
    }

    /// Time until the caller's token expires.
    pub fn expires_in(&self) -> Duration {
        let expires_at = match &self.principal {
            Principal::Token(token) => token.expires_at,
            Principal::Task(task) => task.expires_at,
            Principal::Anonymous | Principal::Unrestricted | Principal::Root => Timestamp::NEVER,
        };
        if expires_at == Timestamp::NEVER { Duration::MAX } else { expires_at.since(clock::now()) }
    }

    /// Names of the policies that the caller's rights come from.
    pub fn policies<'a>(&'a self, catalog: &'a Catalog) -> BTreeSet<&'a str> {
        match &self.principal {
            Principal::Token(token) => policies_of(catalog, token),
            Principal::Task(task) => task.policies(catalog).map(|policy| policy.name.as_str()).collect(),
            Principal::Anonymous | Principal::Unrestricted | Principal::Root => BTreeSet::new(),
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
    pub fn new(is_acl_enabled: bool, http: Option<SocketAddr>) -> Self {
        Self { root: is_acl_enabled.then(|| http.and_then(publish_root_key)), cache: Mutex::default() }
    }

    pub fn is_acl_enabled(&self) -> bool {
        self.root.is_some()
    }

    /// Whether the secret is the key of this machine's root, or a token of this cluster.
    pub fn is_local_secret(&self, catalog: &Catalog, secret: &str) -> bool {
        self.root.iter().flatten().any(|key| key.matches(secret))
            || catalog.acl_token_by_digest(&pki::sha256(secret.as_bytes())).is_some()
    }

    pub fn find(&self, catalog: &Catalog, secret: Option<&str>) -> Result<Arc<Caller>, TokenError> {
        let all = |principal| Ok(Arc::new(Caller { principal, rights: Acl::all() }));
        let Some(root) = &self.root else { return all(Principal::Unrestricted) };
        let Some(secret) = secret else { return Ok(Arc::new(anonymous(catalog))) };
        if root.as_ref().is_some_and(|key| key.matches(secret)) {
            return all(Principal::Root);
        }
        self.holder(catalog, secret)
    }

    /// The holder of a token or an identity, also while access control is off.
    pub fn holder(&self, catalog: &Catalog, secret: &str) -> Result<Arc<Caller>, TokenError> {
        let caller = self.cache(catalog, secret)?;
        caller.check(catalog, clock::now())?;
        Ok(caller)
    }

    fn cache(&self, catalog: &Catalog, secret: &str) -> Result<Arc<Caller>, TokenError> {
        let is_identity = is_identity(secret);
        if secret.len() > SECRET_BYTES_MAX && !is_identity {
            return Err(TokenError::Unknown);
        }
        let digest = pki::sha256(secret.as_bytes());
        let index = catalog.table_index(Table::Access);
        let mut cache = self.cache.lock();
        if cache.index != index || cache.by_digest.len() >= CACHE_MAX {
            *cache = Cache { index, by_digest: HashMap::new() };
        }
        if let Some(caller) = cache.by_digest.get(&digest) {
            return Ok(Arc::clone(caller));
        }
        let caller = Arc::new(if is_identity {
            let task = TaskIdentity::verify(catalog, secret).map_err(TokenError::Identity)?;
            let rights = merged(task.policies(catalog));
            Caller { principal: Principal::Task(task), rights }
        } else {
            let token = catalog.acl_token_by_digest(&digest).ok_or(TokenError::Unknown)?;
            Caller { principal: Principal::Token(Arc::clone(token)), rights: rights_of(catalog, token) }
        });
        cache.by_digest.insert(digest, Arc::clone(&caller));
        Ok(caller)
    }
}

fn publish_root_key(http: SocketAddr) -> Option<RootKey> {
    let secret = new_secret();
    let published = RootKey::publish(http, secret);
    if let Err(error) = &published {
        tracing::warn!(%error, "failed to publish the local root key for the HTTP API; `meshctl` on this machine needs a token");
    }
    published.ok()
}

/// A new secret: 122 random bits in the UUID format that clients of Nomad and Consul expect.
pub fn new_secret() -> String {
    AccessorId::from_random(clock::random_bits()).to_string()
}

fn anonymous(catalog: &Catalog) -> Caller {
    let policy = catalog.acl_policy(AclPolicy::ANONYMOUS);
    Caller {
        principal: Principal::Anonymous,
        rights: policy.map(|policy| merged([policy.as_ref()])).unwrap_or_default(),
    }
}

fn rights_of(catalog: &Catalog, token: &AclToken) -> Acl {
    if token.is_management {
        Acl::all()
    } else {
        merged(policies_of(catalog, token).iter().filter_map(|name| catalog.acl_policy(name)).map(AsRef::as_ref))
    }
}

/// The policies of a token: its own and those of its roles.
pub fn policies_of<'a>(catalog: &'a Catalog, token: &'a AclToken) -> BTreeSet<&'a str> {
    let roles = token.roles.iter().filter_map(|id| catalog.acl_role(*id));
    token.policies.iter().chain(roles.flat_map(|role| &role.policies)).map(String::as_str).collect()
}

/// The combined rights of policies. Rules are validated before they are stored, so one that cannot
/// be read comes from a newer release. It may deny something, so nothing at all is allowed then.
fn merged<'a>(policies: impl IntoIterator<Item = &'a AclPolicy>) -> Acl {
    let mut rights = Acl::default();
    for policy in policies {
        match acl::parse_policy(&policy.rules) {
            Ok(part) => rights.add(part),
            Err(refusal) => {
                tracing::error!(policy = policy.name, %refusal, "failed to parse an ACL policy; its tokens are denied everything");
                return Acl::default();
            }
        }
    }
    rights
}

/// Deletes tokens that expired long ago. Runs while this server leads.
pub(crate) async fn delete_expired_tokens(replica: &Replica) {
    let mut since = BTreeMap::new();
    loop {
        tokio::time::sleep(EXPIRY_TICK).await;
        let deletable = long_expired(&mut since, &expired(&replica.snapshot(), clock::now()), Instant::now());
        if deletable.is_empty() {
            continue;
        }
        if let Err(error) = replica.propose(Command::ChangeAcl(AclChange::DeleteTokens(deletable))).await {
            tracing::warn!(%error, "failed to delete expired ACL tokens; will retry");
        }
    }
}

/// Returns the tokens to delete, as many as fit into one command. `since` records when each was first seen expired.
fn long_expired(
    since: &mut BTreeMap<AccessorId, Instant>,
    expired: &BTreeSet<AccessorId>,
    now: Instant,
) -> Vec<AccessorId> {
    since.retain(|accessor, _| expired.contains(accessor));
    for accessor in expired {
        since.entry(*accessor).or_insert(now);
    }
    let mut oldest: Vec<(Instant, AccessorId)> = since.iter().map(|(accessor, since)| (*since, *accessor)).collect();
    oldest.sort_unstable();
    let surplus = oldest.len().saturating_sub(EXPIRED_MAX);
    let is_over =
        |(at, (since, _)): &(usize, (Instant, AccessorId))| *at < surplus || now - *since >= EXPIRED_RETENTION;
    oldest.into_iter().enumerate().filter(is_over).map(|(_, (_, accessor))| accessor).take(DELETES_MAX).collect()
}

fn expired(catalog: &Catalog, now: Timestamp) -> BTreeSet<AccessorId> {
    catalog.acl_tokens().filter(|token| token.has_expired(now)).map(|token| token.accessor).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use acl::{Capability, Kind, Verb};
    use model::acl::{AclRecords, AclRole};
    use model::{CatalogImage, RoleId};

    fn policy(name: &str, rules: &str) -> AclPolicy {
        AclPolicy {
            name: name.to_owned(),
            description: String::new(),
            rules: rules.to_owned(),
            tasks: None,
            created_at_index: Index(1),
            modified_at_index: Index(1),
        }
    }

    fn token(secret: &str, policies: &[&str], roles: &[RoleId]) -> AclToken {
        AclToken {
            accessor: AccessorId::from_random(secret.len() as u128),
            digest: pki::sha256(secret.as_bytes()),
            name: secret.to_owned(),
            is_management: policies.is_empty() && roles.is_empty(),
            is_global: false,
            policies: policies.iter().map(|name| (*name).to_owned()).collect(),
            roles: roles.iter().copied().collect(),
            created_at: Timestamp(1),
            expires_at: Timestamp::NEVER,
            created_at_index: Index(1),
            modified_at_index: Index(1),
        }
    }

    fn catalog(index: u64, tokens: Vec<AclToken>, policies: Vec<AclPolicy>, roles: Vec<AclRole>) -> Catalog {
        let access = AclRecords { tokens, policies, roles, bootstrapped_at: Index(0) };
        let tables = vec![(Table::Access, Index(index))];
        Catalog::from_image(CatalogImage { acl: access, tables, ..CatalogImage::default() })
    }

    #[test]
    fn a_token_has_the_current_rights_of_its_policies_and_roles() {
        let callers = Callers { root: Some(None), cache: Mutex::default() };
        let jobs = Permission::Namespace { namespace: "default", capability: Capability::ReadJob };
        let nodes = Permission::Resource { kind: Kind::Node, name: "", verb: Verb::Read };
        let id = RoleId::from_random(1);
        let role = |policy: &str| AclRole {
            id,
            name: "r".to_owned(),
            description: String::new(),
            policies: [policy.to_owned()].into(),
            created_at_index: Index(1),
            modified_at_index: Index(1),
        };
        let policies = || {
            vec![policy("jobs", "namespace \"*\" { policy = \"read\" }"), policy("nodes", "node { policy = \"read\" }")]
        };
        let tokens = || vec![token("a", &["jobs"], &[id]), token("bb", &[], &[])];
        let catalog_1 = catalog(1, tokens(), policies(), vec![role("nodes")]);
        let find = |catalog: &Catalog, secret: &str| callers.find(catalog, Some(secret));
        let caller = find(&catalog_1, "a").expect("it is known");
        assert!(caller.may(jobs) && caller.may(nodes) && !caller.may(Permission::Management));
        assert!(find(&catalog_1, "bb").expect("it is known").may(Permission::Management));
        assert_eq!(find(&catalog_1, "x"), Err(TokenError::Unknown));
        assert_eq!(find(&catalog_1, &"x".repeat(1 << 20)), Err(TokenError::Unknown));
        let without_role = catalog(2, tokens(), policies(), vec![]);
        assert!(!find(&without_role, "a").expect("it is known").may(nodes));
        let gone = catalog(3, vec![], policies(), vec![]);
        assert_eq!(find(&gone, "a"), Err(TokenError::Unknown));
    }

    #[test]
    fn without_a_token_the_anonymous_policy_counts() {
        let callers = Callers { root: Some(None), cache: Mutex::default() };
        let nodes = Permission::Resource { kind: Kind::Node, name: "", verb: Verb::Read };
        let may = |policies| callers.find(&catalog(1, vec![], policies, vec![]), None).expect("nobody").may(nodes);
        assert!(!may(vec![]));
        assert!(may(vec![policy("anonymous", "node { policy = \"read\" }")]));
        assert!(
            Callers::new(false, None).find(&Catalog::default(), None).expect("anybody").may(Permission::Management)
        );
    }

    #[test]
    fn an_expired_token_is_refused_before_it_is_deleted() {
        let callers = Callers { root: Some(None), cache: Mutex::default() };
        let old = AclToken { expires_at: Timestamp(5), ..token("a", &[], &[]) };
        let catalog = catalog(1, vec![old.clone(), token("bb", &[], &[])], vec![], vec![]);
        assert_eq!(callers.find(&catalog, Some("a")), Err(TokenError::Expired));
        assert_eq!(expired(&catalog, Timestamp(5)), [old.accessor].into());
        assert_eq!(expired(&catalog, Timestamp(4)), [].into());
    }

    #[test]
    fn a_wall_clock_that_jumps_deletes_no_token() {
        let (token, began, mut since) = (AccessorId::from_random(1), Instant::now(), BTreeMap::new());
        let mut deletable =
            |expired: &[AccessorId], after| long_expired(&mut since, &expired.iter().copied().collect(), began + after);
        assert_eq!(deletable(&[token], Duration::ZERO), []);
        assert_eq!(deletable(&[], EXPIRED_RETENTION / 2), [], "the clock was set right");
        assert_eq!(deletable(&[token], EXPIRED_RETENTION), []);
        assert_eq!(deletable(&[token], EXPIRED_RETENTION * 2), [token]);
        let many: Vec<_> = (1..=EXPIRED_MAX as u128 + 2).map(AccessorId::from_random).collect();
        assert_eq!(deletable(&many, EXPIRED_RETENTION * 2).len(), 2, "the others are retained");
        assert_eq!(deletable(&many, EXPIRED_RETENTION * 3).len(), DELETES_MAX, "the others follow");
    }
}
