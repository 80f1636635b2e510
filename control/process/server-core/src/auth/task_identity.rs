//! Tasks as callers of the API: whether an identity token is valid here, and what its task may do.
//!
//! An identity is valid as long as its allocation lives and the key that signed it is kept.

use super::node_scope::{job_of, may_read};
use super::variables::holds_ingress_keys;
use acl::{Kind, Permission, Verb};
use catalog::Catalog;
use cluster_state::acl::{AclPolicy, TaskScope};
use model::{AllocId, Allocation, Timestamp, WorkloadIdentity};
use pki::UnverifiedToken;
use serde::Deserialize;
use std::sync::Arc;

/// Many times what our own tokens have.
const TOKEN_BYTES_MAX: usize = 16 << 10;

/// A task that has presented its identity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskIdentity {
    pub task: TaskScope,
    pub alloc_id: AllocId,
    pub issued_at: Timestamp,
    pub expires_at: Timestamp,
    key_id: String,
}

/// Why an identity is not valid here. The text is returned to the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    #[error("the token is malformed")]
    Malformed,
    #[error("unknown signing key: the key was removed, or the identity is from another cluster")]
    UnknownKey,
    #[error("invalid signature")]
    BadSignature,
    #[error(
        "wrong audience; use the token of the unnamed `identity` block, or add the audience \"{}\"",
        WorkloadIdentity::DEFAULT_AUDIENCE
    )]
    WrongAudience,
    #[error("the token has expired; read the newest one from its file")]
    Expired,
    #[error("its allocation has ended")]
    AllocTerminal,
}

#[derive(Deserialize)]
struct Header {
    kid: String,
}

#[derive(Deserialize)]
struct Claims {
    #[serde(default)]
    aud: Audience,
    #[serde(default)]
    iat: u64,
    exp: Option<u64>,
    nomad_allocation_id: String,
    nomad_task: String,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Audience {
    One(String),
    Several(Vec<String>),
}

impl Default for Audience {
    fn default() -> Self {
        Self::Several(Vec::new())
    }
}

impl Audience {
    fn includes_default(&self) -> bool {
        let named = match self {
            Self::One(name) => std::slice::from_ref(name),
            Self::Several(names) => names,
        };
        named.iter().any(|name| name == WorkloadIdentity::DEFAULT_AUDIENCE)
    }
}

/// Whether the token has the form of an identity, which no other token has.
pub fn is_identity(token: &str) -> bool {
    token.starts_with("ey") && token.bytes().filter(|byte| *byte == b'.').count() == 2
}

impl TaskIdentity {
    /// Verifies the token and finds its task. Call [`TaskIdentity::check`] at every use.
    pub fn verify(catalog: &Catalog, token: &str) -> Result<Self, IdentityError> {
        let jwt = Some(token).filter(|token| token.len() <= TOKEN_BYTES_MAX).and_then(UnverifiedToken::parse);
        let jwt = jwt.ok_or(IdentityError::Malformed)?;
        let Header { kid } = serde_json::from_slice(jwt.header()).map_err(|_| IdentityError::Malformed)?;
        let key = catalog.cluster().signing_keys().iter().find(|key| key.id == kid).ok_or(IdentityError::UnknownKey)?;
        let claims = jwt.verify(&key.modulus).ok_or(IdentityError::BadSignature)?;
        Self::of(catalog, kid, serde_json::from_slice(&claims).map_err(|_| IdentityError::Malformed)?)
    }

    fn of(catalog: &Catalog, key_id: String, claims: Claims) -> Result<Self, IdentityError> {
        if !claims.aud.includes_default() {
            return Err(IdentityError::WrongAudience);
        }
        let alloc_id = claims.nomad_allocation_id.parse().map_err(|_| IdentityError::Malformed)?;
        let alloc = live(catalog, alloc_id).ok_or(IdentityError::AllocTerminal)?;
        let task = TaskScope {
            namespace: alloc.job_id().namespace().to_owned(),
            job: job_of(&alloc.job).to_owned(),
            group: alloc.group.clone(),
            task: claims.nomad_task,
        };
        let expires_at = claims.exp.map_or(Timestamp::NEVER, Timestamp::from_secs);
        Ok(Self { task, alloc_id, issued_at: Timestamp::from_secs(claims.iat), expires_at, key_id })
    }

    /// Whether the identity, once verified, still holds.
    pub fn check(&self, catalog: &Catalog, now: Timestamp) -> Result<(), IdentityError> {
        if self.expires_at != Timestamp::NEVER && self.expires_at <= now {
            return Err(IdentityError::Expired);
        }
        if catalog.cluster().signing_keys().iter().all(|key| key.id != self.key_id) {
            return Err(IdentityError::UnknownKey);
        }
        live(catalog, self.alloc_id).map(drop).ok_or(IdentityError::AllocTerminal)
    }

    /// The policies that operators have given to the task.
    pub fn policies<'a>(&'a self, catalog: &'a Catalog) -> impl Iterator<Item = &'a AclPolicy> {
        let applies = |policy: &&Arc<AclPolicy>| policy.tasks.as_ref().is_some_and(|tasks| tasks.covers(&self.task));
        catalog.acl().policies().filter(applies).map(AsRef::as_ref)
    }

    /// What no task may do, whatever its policies say: read the private keys of the ingress.
    pub fn is_barred_from(ask: Permission<'_>) -> bool {
        matches!(ask, Permission::Variable { path, verb: Verb::Read, .. } if holds_ingress_keys(path))
    }

    /// What every task may do: read what its templates may read of the variables, and find services.
    pub fn may(&self, ask: Permission<'_>) -> bool {
        match ask {
            Permission::Variable { namespace, path, verb: Verb::List | Verb::Read } => {
                namespace == self.task.namespace && may_read(path, &self.task.job)
            }
            Permission::AnyResource { kind: Kind::Variable, verb: Verb::List }
            | Permission::AnyResource { kind: Kind::Service, verb: Verb::Read }
            | Permission::Service { verb: Verb::List | Verb::Read, .. } => true,
            _ => false,
        }
    }
}

fn live(catalog: &Catalog, id: AllocId) -> Option<&Arc<Allocation>> {
    catalog.allocs().get(id).filter(|alloc| alloc.is_live())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::acl::Callers;
    use crate::state::fixtures::alloc;
    use crate::state::fixtures::node;
    use acl::Capability;
    use cluster_state::{CatalogImage, SigningKey};
    use model::{ClientStatus, Index, Job, JobId, TaskGroup};
    use pki::Signer;
    use serde_json::{Value, json};

    fn key(signer: &Signer) -> SigningKey {
        SigningKey {
            id: signer.id().to_owned(),
            modulus: signer.modulus(),
            sealed_key: Vec::new(),
            created_at: Timestamp::NEVER,
            created_at_index: Index(1),
        }
    }

    fn catalog(keys: &[&Signer], client: ClientStatus) -> Catalog {
        Catalog::from_image(image(keys, client))
    }

    fn image(keys: &[&Signer], client: ClientStatus) -> CatalogImage {
        let groups = vec![TaskGroup::named("main")];
        let job = Arc::new(Job { id: JobId::new("blue", "web"), groups, ..Job::named("web") });
        CatalogImage {
            allocs: vec![Arc::new(Allocation { client, ..alloc(1, &job, &node(1)) })],
            signing_keys: keys.iter().map(|signer| key(signer)).collect(),
            ..CatalogImage::default()
        }
    }

    #[test]
    fn an_identity_is_valid_as_long_as_its_key_its_time_and_its_allocation() {
        let [own, other] = [(); 2].map(|()| Signer::create().expect("a key").0);
        let claims = |audience: Value, allocation: u128| {
            let allocation = AllocId::from_random(allocation).to_string();
            json!({ "aud": audience, "exp": 100, "nomad_allocation_id": allocation, "nomad_task": "api" }).to_string()
        };
        let us = || json!("nomadproject.io");
        let token = own.sign(&claims(us(), 1)).expect("signed");
        let running = catalog(&[&own], ClientStatus::Running);
        let verify = |token: &str| TaskIdentity::verify(&running, token).map(|identity| identity.task);
        let namespace = "blue".to_owned();
        let job = "web".to_owned();
        let task = TaskScope { namespace, job, group: "main".to_owned(), task: "api".to_owned() };
        assert_eq!(verify(&token), Ok(task));
        let (signed, _) = token.rsplit_once('.').expect("three parts");
        let another = own.sign(&claims(us(), 2)).expect("signed");
        let (_, signature) = another.rsplit_once('.').expect("three parts");
        for (token, reason) in [
            (own.sign(&claims(json!(["sts.amazonaws.com", "vault.io"]), 1)), IdentityError::WrongAudience),
            (own.sign("{}"), IdentityError::Malformed),
            (own.sign(&claims(us(), 2)), IdentityError::AllocTerminal),
            (other.sign(&claims(us(), 1)), IdentityError::UnknownKey),
            (Ok(format!("{signed}.{signature}")), IdentityError::BadSignature),
            (Ok("eyJ.e30.".to_owned()), IdentityError::Malformed),
            (Ok(format!("ey{}..", "x".repeat(1 << 20))), IdentityError::Malformed),
        ] {
            assert_eq!(verify(&token.expect("signed")), Err(reason));
        }

        let identity = TaskIdentity::verify(&running, &token).expect("valid");
        let check = |catalog: &Catalog, seconds| identity.check(catalog, Timestamp::from_secs(seconds));
        assert_eq!(check(&running, 99), Ok(()));
        assert_eq!(check(&running, 100), Err(IdentityError::Expired));
        assert_eq!(check(&catalog(&[&other], ClientStatus::Running), 99), Err(IdentityError::UnknownKey));
        assert_eq!(check(&catalog(&[&own], ClientStatus::Complete), 99), Err(IdentityError::AllocTerminal));
    }

    #[test]
    fn a_task_reads_its_jobs_variables_and_finds_services() {
        let task = TaskScope { namespace: "blue".to_owned(), job: "web".to_owned(), ..TaskScope::default() };
        let issued_at = Timestamp(1);
        let expires_at = Timestamp::NEVER;
        let identity =
            TaskIdentity { task, alloc_id: AllocId::from_random(1), issued_at, expires_at, key_id: String::new() };
        let variable = |namespace, path, verb| identity.may(Permission::Variable { namespace, path, verb });
        assert!(variable("blue", "nomad/jobs/web/main", Verb::Read) && variable("blue", "nomad/jobs", Verb::List));
        assert!(!variable("blue", "nomad/jobs/web", Verb::Write) && !variable("default", "nomad/jobs/web", Verb::Read));
        assert!(!variable("blue", "nomad/jobs/webx", Verb::Read));
        let service = |verb| identity.may(Permission::Service { namespace: "red", name: "db@red", verb });
        assert!(service(Verb::Read) && !service(Verb::Write));
        assert!(!identity.may(Permission::Namespace { namespace: "blue", capability: Capability::ReadJob }));
    }

    #[test]
    fn a_policy_lets_a_task_supply_certificates_but_never_read_them() {
        let signer = Signer::create().expect("a key").0;
        let policy = AclPolicy {
            name: "all".to_owned(),
            description: String::new(),
            rules: "namespace \"*\" {\nvariables {\npath \"*\" { capabilities = [\"read\", \"write\"] }\n}\n}"
                .to_owned(),
            tasks: Some(TaskScope { namespace: "blue".to_owned(), ..TaskScope::default() }),
            created_at_index: Index(1),
            modified_at_index: Index(1),
        };
        let mut image = image(&[&signer], ClientStatus::Running);
        image.acl.policies.push(policy);
        let allocation = AllocId::from_random(1).to_string();
        let claims = json!({ "aud": "nomadproject.io", "nomad_allocation_id": allocation, "nomad_task": "api" });
        let token = signer.sign(&claims.to_string()).expect("signed");
        let task = Callers::new(&true.into(), "dc1", None)
            .holder(&Catalog::from_image(image), model::acl::Api::Nomad, &token)
            .expect("valid");
        let may = |path, verb| task.may(Permission::Variable { namespace: "default", path, verb });
        for path in ["meshctl/certificates/shop", "meshctl/managed/acme/shop_test", "meshctl/acme/account"] {
            assert!(!may(path, Verb::Read), "{path}");
        }
        assert!(may("meshctl/certificates/shop", Verb::Write) && may("meshctl/other", Verb::Read));
    }

    #[test]
    fn a_policy_for_jobs_covers_what_it_names() {
        let scope = |path: &str| {
            let parts: Vec<&str> = path.split('/').chain(["", "", ""]).collect();
            let [namespace, job, group, task] = [0, 1, 2, 3].map(|at| parts[at].to_owned());
            TaskScope { namespace, job, group, task }
        };
        let task = scope("blue/web/main/api");
        for (path, expected) in [
            ("blue", true),
            ("blue/web", true),
            ("blue/web/main/api", true),
            ("blue/web/main/db", false),
            ("blue/we", false),
            ("default/web", false),
        ] {
            assert_eq!(scope(path).covers(&task), expected, "{path}");
        }
    }
}
