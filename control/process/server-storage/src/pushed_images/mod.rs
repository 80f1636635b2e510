//! Images that users push to the cluster. The servers keep their records, and two nodes for each namespace keep their blobs.
//!
//! ```text
//! client ──> server ──tunnel──> holder ──> server ──> second holder
//!                               holder ──> server ──> a node that starts a task
//! ```
//!
//! Any server handles a push. The leader's [`PushedImages::maintain`] replaces lost holders, and removes what is not needed.

mod holders;
mod records;

pub use records::find;

use axum::body::Body;
use axum::http::StatusCode;
use catalog::Catalog;
use cluster_state::{Command, Variable, VariableChange};
use futures::future::BoxFuture;
use holders::Holder;
use http_util::HttpError;
use model::Index;
use nomad_api::pushed_images::{PushReply, PushedImage, is_blob_id, is_valid_name, split_reference};
use pki::SealKey;
use serde::Serialize;
use serde::de::DeserializeOwned;
use server_core::auth::variables;
use server_core::clock;
use server_core::raft::Replica;
use server_nodes::tunnels::Tunnels;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(10);
/// Nodes are asked in every such round, and otherwise only after a change.
const FULL_ROUND_EVERY: u64 = 30;
/// A replaced image stays for so long, because the job that names its ID may be on its way.
const REPLACED_GRACE: Duration = Duration::from_secs(600);
const IMAGES_MAX: usize = 1000;
const LAYERS_MAX: usize = 127;

#[derive(Clone)]
pub struct PushedImages {
    pub replica: Arc<Replica>,
    pub tunnels: Arc<Tunnels>,
    pub seal: SealKey,
}

impl PushedImages {
    /// Records the image once its blobs are on enough nodes. Until then, it says which of them the client has to upload.
    pub async fn push(&self, namespace: &str, mut image: PushedImage) -> Result<PushReply, HttpError> {
        if !is_valid_name(&image.name) || split_reference(&image.name).0 != image.name {
            return Err(HttpError::bad_request(
                "invalid image name: expected REPOSITORY:TAG, with the repository in lower case",
            ));
        }
        if image.layers.len() > LAYERS_MAX || !image.blobs().all(|id| is_blob_id(id)) {
            return Err(HttpError::bad_request(format!(
                "an image needs an ID and up to {LAYERS_MAX} layers, each a SHA-256"
            )));
        }
        if self.replica.snapshot().store().variables_below(namespace, records::RECORDS).count() >= IMAGES_MAX {
            return Err(HttpError::bad_request(format!(
                "the namespace has {IMAGES_MAX} images; see `meshctl image remove`"
            )));
        }

        let blobs: BTreeSet<String> = image.blobs().cloned().collect();
        let mut holders = self.ensure_holders(namespace, &blobs).await?;
        let is_missing = |id: &&String| !holders.iter().any(|holder| holder.blobs.contains_key(*id));
        let missing: Vec<String> = blobs.iter().filter(is_missing).cloned().collect();
        if !missing.is_empty() {
            return Ok(PushReply { missing, image: None });
        }
        self.replicate(namespace, &mut holders, &blobs).await?;

        image.size = blobs.iter().filter_map(|id| holders[0].blobs.get(id)).sum();
        image.pushed_at = clock::now().0;
        image.nodes.clear();
        image.replaced = false;
        self.store(namespace, records::path_of(&image), &image, None).await?;
        Ok(PushReply { missing, image: Some(with_nodes(image, &holders)) })
    }

    pub async fn upload(&self, namespace: &str, id: &str, body: Body, bytes_max: u64) -> Result<(), HttpError> {
        if !is_blob_id(id) {
            return Err(HttpError::bad_request("invalid blob ID: expected a SHA-256 in hexadecimal"));
        }
        let holders = self.ensure_holders(namespace, &BTreeSet::new()).await?;
        self.write_blob(holders[0].node.id, namespace, id, body, bytes_max).await
    }

    pub async fn list(&self, namespace: &str) -> Vec<PushedImage> {
        let holders = self.holders(namespace, &BTreeSet::new()).await;
        let catalog = self.replica.snapshot();
        let mut listed = Vec::new();
        for (_, mut image) in self.images(&catalog, namespace) {
            image.replaced = !is_current(&catalog, namespace, &image);
            listed.push(with_nodes(image, &holders));
        }
        listed
    }

    /// Removes all images of this name, unless a job needs one.
    pub async fn remove(&self, namespace: &str, reference: &str) -> Result<(), HttpError> {
        let catalog = self.replica.snapshot();
        let (name, id) = split_reference(reference);
        let mut images = self.images(&catalog, namespace);
        images.retain(|(_, image)| image.name == name && id.is_none_or(|id| id == image.id));
        if images.is_empty() {
            return Err(HttpError::not_found(format!("namespace `{namespace}` has no pushed image {reference}")));
        }
        for (reference, job) in records::references(&catalog, namespace) {
            if images
                .iter()
                .any(|(_, image)| records::may_mean(&reference, image, is_current(&catalog, namespace, image)))
            {
                let text = format!("job `{job}` or its last stable version names {name}; purge the job first");
                return Err(HttpError::new(StatusCode::CONFLICT, text));
            }
        }
        for (index, image) in &images {
            self.delete(namespace, records::path_of(image), *index).await?;
        }
        // The caller may need the room at once.
        self.maintain_namespace(namespace, Duration::ZERO).await
    }

    pub fn maintain(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            for round in 0..=u64::MAX {
                tokio::time::sleep(MAINTENANCE_INTERVAL).await;
                let catalog = self.replica.snapshot();
                let namespaces: Vec<String> =
                    catalog.namespaces().all().into_iter().map(|namespace| namespace.name.clone()).collect();
                for namespace in namespaces {
                    let is_due = catalog.store().variable(&namespace, records::HOLDERS).is_some()
                        && (round % FULL_ROUND_EVERY == 0 || self.lacks_holder(&catalog, &namespace));
                    if is_due && let Err(error) = self.maintain_namespace(&namespace, holders::UPLOAD_GRACE).await {
                        tracing::warn!(
                            namespace,
                            error = error.text(),
                            "failed to maintain the pushed images; will retry"
                        );
                    }
                }
            }
        })
    }

    /// `grace` is how long a blob without a record stays.
    async fn maintain_namespace(&self, namespace: &str, grace: Duration) -> Result<(), HttpError> {
        let catalog = self.replica.snapshot();
        let references = records::references(&catalog, namespace);
        let mut needed = BTreeSet::new();
        for (index, image) in self.images(&catalog, namespace) {
            if is_current(&catalog, namespace, &image)
                || clock::now().since(model::Timestamp(image.pushed_at)) < REPLACED_GRACE
                || references.keys().any(|reference| records::may_mean(reference, &image, false))
            {
                needed.extend(image.blobs().cloned());
            } else {
                self.delete(namespace, records::path_of(&image), index).await?;
            }
        }
        self.settle(namespace, &needed, grace).await
    }

    /// With the indexes of their records.
    fn images(&self, catalog: &Catalog, namespace: &str) -> Vec<(Index, PushedImage)> {
        let records = catalog.store().variables_below(namespace, records::RECORDS);
        records.filter_map(|record| Some((record.modified_at_index, self.open(record)?))).collect()
    }

    fn open<T: DeserializeOwned>(&self, variable: &Variable) -> Option<T> {
        let items = variables::open(&self.seal, variable).unwrap_or_default();
        match serde_json::from_str(items.get("json").map_or("", String::as_str)) {
            Ok(value) => Some(value),
            Err(error) => {
                tracing::warn!(path = variable.path, %error, "failed to read a record of pushed images");
                None
            }
        }
    }

    async fn store(
        &self,
        namespace: &str,
        path: String,
        value: &impl Serialize,
        cas: Option<Index>,
    ) -> Result<(), HttpError> {
        let items = serde_json::json!({ "json": serde_json::json!(value).to_string() });
        let sealed = self.seal.seal_as(&variables::purpose(namespace, &path), items.to_string().as_bytes());
        let sealed = sealed.map_err(|error| HttpError::internal(error.to_string()))?;
        self.change(VariableChange::Set { namespace: namespace.to_owned(), path, sealed, cas, lock: None }).await
    }

    async fn delete(&self, namespace: &str, path: String, cas: Index) -> Result<(), HttpError> {
        self.change(VariableChange::Delete { namespace: namespace.to_owned(), path, cas: Some(cas) }).await
    }

    /// Returns when this server's own catalog has the change.
    async fn change(&self, change: VariableChange) -> Result<(), HttpError> {
        let failed =
            |error: &dyn std::fmt::Display| HttpError::internal(format!("failed to record pushed images: {error}"));
        self.replica.propose(Command::ChangeVariable(change)).await.map_err(|error| failed(&error))?;
        self.replica.read_barrier().await.map_err(|error| failed(&error))
    }
}

fn is_current(catalog: &Catalog, namespace: &str, image: &PushedImage) -> bool {
    find(catalog, namespace, &image.name).as_ref() == Some(&image.id)
}

fn with_nodes(image: PushedImage, holders: &[Holder]) -> PushedImage {
    let complete = holders.iter().filter(|holder| image.blobs().all(|id| holder.blobs.contains_key(id)));
    PushedImage { nodes: complete.map(|holder| holder.node.name.clone()).collect(), ..image }
}
