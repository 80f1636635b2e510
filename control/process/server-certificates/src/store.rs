//! Where certificates are in the variables, and how the leader reads and writes them.
//!
//! | path | namespace | written by | sent to nodes |
//! |---|---|---|---|
//! | `meshctl/certificates/NAME` | any | users | yes |
//! | `meshctl/managed/SOURCE/NAME`: a [`Record`] | `default` | the leader | yes |
//! | `meshctl/acme/orders/HOST` | `default` | the leader | the challenge |
//! | `meshctl/acme/account` | `default` | the leader | no |

use catalog::Catalog;
use cluster_state::{Command, Variable, VariableChange};
use model::Index;
use model::namespace::DEFAULT;
use ordered::CollectMap;
use pki::SealKey;
use pki::external::leaf::{Leaf, LeafError};
use server_core::auth::variables::{self, ACME_PREFIX, MANAGED_PREFIX, SUPPLIED_PREFIX};
use server_core::raft::{ProposeError, Replica};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The number of certificates that a source may have. Every node with HTTPS holds all of them.
pub(super) const CERTIFICATES_MAX: usize = 5000;
/// The same for the variables of a namespace other than `default`.
const TENANT_CERTIFICATES_MAX: usize = 100;
/// For a certificate with its chain and key. Leaves room for the other items of its variable.
pub(super) const PEM_BYTES_MAX: usize = 48 << 10;
const PROBLEM_CHARS_MAX: usize = 600;
const PLAIN_NAME_BYTES_MAX: usize = 80;

pub(super) type Items = BTreeMap<String, String>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    Variable,
    VaultKv,
    VaultPki,
    Acme,
}

/// A certificate that the leader manages. Times are in Unix time, or in seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Record {
    /// The host, or the name of the secret in Vault.
    pub name: String,
    /// Empty until there is one.
    pub cert: String,
    pub key: String,
    pub expires_at: u64,
    /// The CA that was asked last. Another one is asked at once.
    pub issuer: String,
    /// When the CA is asked next.
    pub due_at: u64,
    /// The CA was asked, but has not delivered yet.
    pub is_pending: bool,
    /// The pause after the last failure; 0 after a success.
    pub retry_delay: u64,
    pub problem: Option<String>,
}

/// A value with the index of its variable, which is 0 if there is none. Writes are conditional on that index, so that
/// a deposed leader overwrites nothing.
#[derive(Clone, Debug, Default)]
pub(super) struct Stored<T> {
    pub index: Index,
    pub value: T,
}

#[derive(Clone)]
pub(super) struct Store {
    pub replica: Arc<Replica>,
    pub seal: SealKey,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum StoreError {
    #[error("failed to write variable {path}: {cause}")]
    Write { path: String, cause: Box<ProposeError> },
    #[error(transparent)]
    Seal(#[from] pki::SealError),
}

/// Why a variable below `meshctl/certificates/` is refused.
#[derive(Debug, thiserror::Error)]
pub enum SupplyError {
    #[error("invalid certificate for the ingress: {0}")]
    Invalid(#[from] LeafError),
    #[error("namespace `{namespace}` has reached its limit of {limit} certificates for the ingress; delete one first")]
    TooMany { namespace: String, limit: usize },
}

/// Checks the items that a user writes to a variable, if it is one of the ingress's certificates.
pub fn check_supplied(catalog: &Catalog, namespace: &str, path: &str, items: &Items) -> Result<(), SupplyError> {
    if !path.starts_with(SUPPLIED_PREFIX) {
        return Ok(());
    }
    Leaf::from_pem(item(items, "cert"), item(items, "key"))?;
    let limit = supplied_max(namespace);
    if catalog.store().variables_below(namespace, SUPPLIED_PREFIX).filter(|other| other.path != path).count() >= limit {
        return Err(SupplyError::TooMany { namespace: namespace.to_owned(), limit });
    }
    Ok(())
}

/// All variables that are sent to nodes as certificates.
pub(super) fn published(catalog: &Catalog) -> Vec<(Source, Arc<Variable>)> {
    let mut all = Vec::new();
    for namespace in catalog.namespaces().all() {
        let supplied =
            catalog.store().variables_below(&namespace.name, SUPPLIED_PREFIX).take(supplied_max(&namespace.name));
        all.extend(supplied.map(|variable| (Source::Variable, Arc::clone(variable))));
    }
    for source in [Source::VaultKv, Source::VaultPki, Source::Acme] {
        let prefix = source.prefix();
        // One more for the source's status.
        let managed = catalog.store().variables_below(DEFAULT, &prefix).take(CERTIFICATES_MAX + 1);
        all.extend(managed.map(|variable| (source, Arc::clone(variable))));
    }
    all
}

fn supplied_max(namespace: &str) -> usize {
    if namespace == DEFAULT { CERTIFICATES_MAX } else { TENANT_CERTIFICATES_MAX }
}

/// Empty if the item is missing.
pub(super) fn item<'a>(items: &'a Items, key: &str) -> &'a str {
    items.get(key).map_or("", String::as_str)
}

pub(super) fn items<const N: usize>(pairs: [(&str, &str); N]) -> Items {
    let present = pairs.into_iter().filter(|(_, value)| !value.is_empty());
    present.map(|(key, value)| (key.to_owned(), value.to_owned())).collect_map()
}

pub(super) fn account_path() -> String {
    format!("{ACME_PREFIX}account")
}

pub(super) fn orders_prefix() -> String {
    format!("{ACME_PREFIX}orders/")
}

/// A name as the last segment of a path, which may be short and have no dots. Different names stay different.
pub(super) fn segment(name: &str) -> String {
    let is_plain = |character: char| character.is_ascii_alphanumeric() || matches!(character, '-' | '.');
    let plain: String = name.chars().filter(|character| is_plain(*character)).take(PLAIN_NAME_BYTES_MAX).collect();
    let suffix =
        if plain == name { String::new() } else { format!("~{}", hex::encode(&pki::sha256(name.as_bytes())[..8])) };
    plain.replace('.', "_") + &suffix
}

/// An error as the `problem` of a record. It may quote a CA, so its length is limited.
pub(super) fn problem_text(error: &impl ToString) -> String {
    error.to_string().chars().take(PROBLEM_CHARS_MAX).collect()
}

impl Source {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Variable => "variable",
            Self::VaultKv => "vault-kv",
            Self::VaultPki => "vault-pki",
            Self::Acme => "acme",
        }
    }

    pub(super) fn prefix(self) -> String {
        match self {
            Self::Variable => SUPPLIED_PREFIX.to_owned(),
            managed => format!("{MANAGED_PREFIX}{}/", managed.as_str()),
        }
    }

    /// The record without a name has the problem of the source as a whole.
    fn path(self, name: &str) -> String {
        self.prefix() + &if name.is_empty() { "~status".to_owned() } else { segment(name) }
    }
}

impl Record {
    pub fn from_items(items: &Items) -> Self {
        let text = |key| item(items, key).to_owned();
        let number = |key| item(items, key).parse().unwrap_or(0);
        Self {
            name: text("name"),
            cert: text("cert"),
            key: text("key"),
            expires_at: number("expires_at"),
            issuer: text("issuer"),
            due_at: number("due_at"),
            is_pending: item(items, "pending") == "true",
            retry_delay: number("retry_delay"),
            problem: items.get("problem").cloned(),
        }
    }

    pub fn to_items(&self) -> Items {
        let number = |number: u64| if number == 0 { String::new() } else { number.to_string() };
        items([
            ("name", &self.name),
            ("cert", &self.cert),
            ("key", &self.key),
            ("expires_at", &number(self.expires_at)),
            ("issuer", &self.issuer),
            ("due_at", &number(self.due_at)),
            ("pending", if self.is_pending { "true" } else { "" }),
            ("retry_delay", &number(self.retry_delay)),
            ("problem", self.problem.as_deref().unwrap_or_default()),
        ])
    }
}

impl Store {
    /// A variable that cannot be decrypted has no items, so that the leader replaces it.
    pub fn open(&self, variable: &Variable) -> Stored<Items> {
        Stored { index: variable.modified_at_index, value: variables::open(&self.seal, variable).unwrap_or_default() }
    }

    pub fn get(&self, path: &str) -> Stored<Items> {
        self.replica.snapshot().store().variable(DEFAULT, path).map(|variable| self.open(variable)).unwrap_or_default()
    }

    pub fn record(&self, source: Source, name: &str) -> Stored<Record> {
        let Stored { index, value } = self.get(&source.path(name));
        Stored { index, value: Record { name: name.to_owned(), ..Record::from_items(&value) } }
    }

    /// The source's certificates by name.
    pub fn records(&self, catalog: &Catalog, source: Source) -> BTreeMap<String, Record> {
        let prefix = source.prefix();
        let mut records = BTreeMap::new();
        for variable in catalog.store().variables_below(DEFAULT, &prefix) {
            let record = Record::from_items(&self.open(variable).value);
            if !record.name.is_empty() && source.path(&record.name) == variable.path {
                records.insert(record.name.clone(), record);
            }
        }
        records
    }

    /// Returns the variable's new index.
    pub async fn put(&self, path: &str, items: &Items, cas: Index) -> Result<Index, StoreError> {
        let json = serde_json::to_vec(items).expect("a map of strings is valid JSON");
        let sealed = self.seal.seal_as(&variables::purpose(DEFAULT, path), &json)?;
        let namespace = DEFAULT.to_owned();
        let cas = Some(cas);
        self.change(path, VariableChange::Set { namespace, path: path.to_owned(), sealed, cas, lock: None }).await
    }

    pub async fn put_record(&self, source: Source, record: &Record, cas: Index) -> Result<Index, StoreError> {
        self.put(&source.path(&record.name), &record.to_items(), cas).await
    }

    pub async fn delete(&self, path: &str) -> Result<(), StoreError> {
        let cas = self.replica.snapshot().store().variable(DEFAULT, path).map(|variable| variable.modified_at_index);
        if cas.is_some() {
            self.change(path, VariableChange::Delete { namespace: DEFAULT.to_owned(), path: path.to_owned(), cas })
                .await?;
        }
        Ok(())
    }

    pub async fn delete_record(&self, source: Source, name: &str) -> Result<(), StoreError> {
        self.delete(&source.path(name)).await
    }

    /// Records the problem of the source as a whole, if it has changed.
    pub async fn set_problem(&self, source: Source, problem: Option<String>) -> Result<(), StoreError> {
        let Stored { index, value } = self.record(source, "");
        match &problem {
            _ if value.problem == problem => Ok(()),
            None => self.delete_record(source, "").await,
            Some(reason) => {
                tracing::warn!(source = source.as_str(), reason, "failed to update the ingress's certificates");
                self.put_record(source, &Record { problem, ..value }, index).await.map(drop)
            }
        }
    }

    async fn change(&self, path: &str, change: VariableChange) -> Result<Index, StoreError> {
        let applied = self.replica.propose(Command::ChangeVariable(change)).await;
        Ok(applied.map_err(|cause| StoreError::Write { path: path.to_owned(), cause: Box::new(cause) })?.index)
    }
}
