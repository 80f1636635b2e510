//! Moves a node from one data directory to another on the same machine, as between `consul agent` and `nomad agent`.
//! The node keeps its id, certificate, servers and registered services. Allocations do not move.
//!
//! The agents of both directories must be stopped, and all functions block. The value may come from a process of
//! another user, so it is validated first, and it contains no paths.

use agent_core::node::data_dir::{CertificateFiles, DataDir, DataDirError};
use agent_core::node::store::{PortableState, Store, StoreError};
use model::NodeId;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::{fmt, io};

/// Everything that makes an agent a particular node of a cluster, including its private key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeIdentity {
    /// In PEM: the CAs, and the certificate with its key. `None` if the node has not enrolled yet.
    credentials: Option<(String, String)>,
    state: PortableState,
}

#[derive(Debug, thiserror::Error)]
pub enum HandoverError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("failed to access the node's certificate in {path}")]
    Certificate { path: PathBuf, source: io::Error },
    #[error("failed to take over the node: invalid `{0}`; run the same release in both processes")]
    Invalid(String),
    #[error("failed to take over the node: {path} has running allocations of node {node}; drain that node first")]
    Occupied { path: PathBuf, node: NodeId },
}

/// Whether an agent has created a node in the directory. Also works while it runs.
pub fn has_node(data_dir: &Path) -> bool {
    DataDir::inspect(data_dir).is_ok_and(|data| data.state_file().exists())
}

/// Also works while the agent runs, once it has enrolled.
pub fn node_id(data_dir: &Path) -> Result<Option<NodeId>, HandoverError> {
    let data = DataDir::inspect(data_dir)?;
    if let Some(id) = data.certified_node_id() {
        return Ok(Some(id));
    }
    Ok(open_existing(&data)?.map(|store| store.known_node_id()).transpose()?.flatten())
}

pub fn has_live_allocations(data_dir: &Path) -> Result<bool, HandoverError> {
    let store = open_existing(&DataDir::inspect(data_dir)?)?;
    Ok(store.as_ref().map_or(Ok(false), is_running_allocations)?)
}

/// `None` if the directory has no node.
pub fn export(data_dir: &Path) -> Result<Option<NodeIdentity>, HandoverError> {
    let data = DataDir::inspect(data_dir)?;
    let state = open_existing(&data)?.map(|store| store.export()).transpose()?;
    let Some(state) = state.filter(|state| state.node_id().is_some()) else { return Ok(None) };
    let files = data.has_certificate().then(|| data.read_certificate()).transpose().map_err(failed(&data))?;
    let credentials = files.map(|CertificateFiles { ca, certificate, key }| {
        (ca, if key == certificate { certificate } else { certificate + &key })
    });
    Ok(Some(NodeIdentity { credentials, state }))
}

/// Makes the directory that of this node, in place of any other one that has no running allocations. After a crash it
/// has the old node or the new one, possibly without a certificate, and the import can be repeated.
pub fn import(data_dir: &Path, identity: &NodeIdentity) -> Result<(), HandoverError> {
    let id = identity.validate()?;
    let data = DataDir::open(data_dir)?;
    let store = Store::open(&data.state_file())?;
    if let Some(node) = store.known_node_id()?.filter(|known| *known != id) {
        if is_running_allocations(&store)? {
            return Err(HandoverError::Occupied { path: data_dir.to_owned(), node });
        }
        data.remove_certificate().map_err(failed(&data))?;
    }
    store.import(&identity.state)?;
    identity.files().map_or(Ok(()), |files| data.write_certificate(&files)).map_err(failed(&data))
}

impl NodeIdentity {
    pub fn node_id(&self) -> Option<NodeId> {
        self.state.node_id()
    }

    fn validate(&self) -> Result<NodeId, HandoverError> {
        let invalid = |what: &str| HandoverError::Invalid(what.to_owned());
        let id = self.node_id().ok_or_else(|| invalid("node_id"))?;
        if let Some(record) = self.state.invalid_record() {
            return Err(invalid(record));
        }
        let is_of_node =
            |files: CertificateFiles| CertificateFiles { key: files.certificate.clone(), ..files }.node_id();
        if self.files().is_some_and(|files| is_of_node(files) != Some(id)) {
            return Err(invalid("certificate"));
        }
        Ok(id)
    }

    /// The key is in the certificate's text.
    fn files(&self) -> Option<CertificateFiles> {
        self.credentials.clone().map(|(ca, certificate)| CertificateFiles { ca, certificate, key: String::new() })
    }
}

impl fmt::Debug for NodeIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeIdentity").field("node_id", &self.node_id()).finish_non_exhaustive()
    }
}

fn open_existing(data: &DataDir) -> Result<Option<Store>, StoreError> {
    data.state_file().exists().then(|| Store::open(&data.state_file())).transpose()
}

fn is_running_allocations(store: &Store) -> Result<bool, StoreError> {
    Ok(store.allocs()?.values().any(|stored| !stored.has_ended()))
}

fn failed(data: &DataDir) -> impl Fn(io::Error) -> HandoverError {
    move |source| HandoverError::Certificate { path: data.root().to_owned(), source }
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_core::fixtures::allocation;
    use model::Epoch;

    fn store(dir: &Path) -> Store {
        Store::open(&DataDir::open(dir).unwrap().state_file()).unwrap()
    }

    /// An enrolled node with one session behind it, a server and a registration.
    async fn exported(dir: &Path) -> NodeIdentity {
        agent_core::fixtures::credentials(dir).await;
        let store = store(dir);
        store.node_id(1).unwrap();
        store.next_epoch().unwrap();
        store.save_servers(&[([10, 0, 0, 1], 4647).into()]).unwrap();
        store.save_boot_id("boot").unwrap();
        store.change_registrations(&[("web".to_owned(), Some(b"{}".to_vec()))]).unwrap();
        drop(store);
        serde_json::from_str(&serde_json::to_string(&export(dir).unwrap().unwrap()).unwrap()).unwrap()
    }

    #[tokio::test]
    async fn a_node_replaces_another_and_its_epoch_never_goes_back() {
        let from = tempfile::tempdir().unwrap();
        let to = tempfile::tempdir().unwrap();
        assert!(!has_node(to.path()) && export(to.path()).unwrap().is_none());
        let identity = exported(from.path()).await;
        assert!(!format!("{identity:?}").contains("PRIVATE"));
        store(to.path()).node_id(2).unwrap();
        store(to.path()).change_registrations(&[("old".to_owned(), Some(b"{}".to_vec()))]).unwrap();
        import(to.path(), &identity).unwrap();
        assert_eq!(export(to.path()).unwrap(), Some(identity.clone()));
        assert_eq!(DataDir::inspect(to.path()).unwrap().certified_node_id(), Some(NodeId::from_random(1)));
        assert_eq!(store(to.path()).next_epoch().unwrap(), Epoch(2));
        import(to.path(), &identity).unwrap();
        assert_eq!(store(to.path()).next_epoch().unwrap(), Epoch(3));
    }

    #[tokio::test]
    async fn running_allocations_stay_with_their_node() {
        let from = tempfile::tempdir().unwrap();
        let to = tempfile::tempdir().unwrap();
        let identity = exported(from.path()).await;
        for dir in [&from, &to] {
            store(dir.path()).node_id(2).unwrap();
            store(dir.path()).save_allocs(&[allocation(1)]).unwrap();
        }
        assert!(matches!(import(to.path(), &identity), Err(HandoverError::Occupied { .. })));
        assert_eq!(node_id(to.path()).unwrap(), Some(NodeId::from_random(2)));
        import(from.path(), &identity).unwrap();
        assert!(has_live_allocations(from.path()).unwrap());
    }

    #[tokio::test]
    async fn an_invalid_identity_changes_nothing() {
        let from = tempfile::tempdir().unwrap();
        let to = tempfile::tempdir().unwrap();
        let valid = serde_json::to_value(exported(from.path()).await).unwrap();
        let target = to.path().join("data");
        for (pointer, value) in [
            ("/state/meta/node_id", serde_json::json!(vec![7; 16])),
            ("/state/meta/node_id", serde_json::json!([7])),
            ("/state/meta/epoch", serde_json::json!(vec![255; 8])),
            ("/state/meta/servers", serde_json::json!([0])),
            ("/credentials/1", serde_json::json!("no PEM")),
        ] {
            let mut changed = valid.clone();
            *changed.pointer_mut(pointer).unwrap() = value;
            let result = import(&target, &serde_json::from_value(changed).unwrap());
            assert!(matches!(result, Err(HandoverError::Invalid(_))) && !target.exists(), "{pointer}");
        }
    }
}
