//! The nodes that store a namespace's blobs. A node is listed before it gets one, and until it has removed the last, so no
//! copy is ever forgotten.

use super::PushedImages;
use super::records::HOLDERS;
use axum::body::Body;
use axum::http::{Request, StatusCode, header, request};
use catalog::Catalog;
use http_util::HttpError;
use model::job::driver::builtin;
use model::{Index, Node, NodeId, NodeStatus, Plugin};
use nomad_api::pushed_images::{BlobCall, BlobSizes, NODE_PATH, is_blob_id};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

const COPIES: usize = 2;
/// A blob stays for so long without a record, because the rest of its image may still be uploading.
pub(super) const UPLOAD_GRACE: Duration = Duration::from_secs(3600);
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
const COPY_TIMEOUT: Duration = Duration::from_secs(1800);
const ERROR_BYTES_MAX: usize = 64 << 10;

/// A listed node that has answered.
pub(super) struct Holder {
    pub node: Arc<Node>,
    pub blobs: BlobSizes,
}

impl PushedImages {
    /// Streams a blob from a node that has it.
    pub async fn download(&self, namespace: &str, id: &str) -> Result<Body, HttpError> {
        let catalog = self.replica.snapshot();
        let mut reason = "those that stored it are down".to_owned();
        for node in
            self.listed(&catalog, namespace).1.into_iter().filter(|node| is_blob_id(id) && is_ready(&catalog, *node))
        {
            match self.read_blob(node, namespace, id).await {
                Ok(body) => return Ok(body),
                Err(error) => reason = error.text().to_owned(),
            }
        }
        Err(HttpError::not_found(format!("no node delivers the pushed image ({reason}); push it again")))
    }

    /// Those that will stay come first. The blobs in `touch` are kept for a while.
    pub(super) async fn holders(&self, namespace: &str, touch: &BTreeSet<String>) -> Vec<Holder> {
        let catalog = self.replica.snapshot();
        let call = BlobCall { namespace: namespace.to_owned(), touch: touch.clone(), ..BlobCall::default() };
        let mut holders = Vec::new();
        for id in self.listed(&catalog, namespace).1 {
            let Some(node) = catalog.nodes().get(id).filter(|_| is_ready(&catalog, id)) else { continue };
            match self.tunnels.call(id, NODE_PATH, &call, CALL_TIMEOUT).await {
                Ok(blobs) => holders.push(Holder { node: Arc::clone(node), blobs }),
                Err(error) => {
                    tracing::warn!(node = node.name, error = error.text(), "failed to list a node's image blobs")
                }
            }
        }
        holders.sort_by_key(|holder| !may_hold(&holder.node));
        holders
    }

    /// As [`Self::holders`], after adding nodes if there are too few. There is at least one.
    pub(super) async fn ensure_holders(
        &self,
        namespace: &str,
        touch: &BTreeSet<String>,
    ) -> Result<Vec<Holder>, HttpError> {
        let catalog = self.replica.snapshot();
        let (index, mut listed) = self.listed(&catalog, namespace);
        let added = additions(&catalog, namespace, &listed);
        if !added.is_empty() {
            listed.extend(added);
            // Another push may have listed them meanwhile.
            if let Err(error) = self.set_listed(namespace, &listed, index).await
                && self.listed(&self.replica.snapshot(), namespace).0 == index
            {
                return Err(error);
            }
        }
        let holders = self.holders(namespace, touch).await;
        if holders.is_empty() {
            let text = "no node can store images: that needs a ready node with the built-in container runtime; \
                        set `client.containers.runtime = \"built-in\"`";
            return Err(HttpError::new(StatusCode::CONFLICT, text));
        }
        Ok(holders)
    }

    pub(super) fn lacks_holder(&self, catalog: &Catalog, namespace: &str) -> bool {
        !additions(catalog, namespace, &self.listed(catalog, namespace).1).is_empty()
    }

    /// Gives the first holders those of the blobs that any has.
    pub(super) async fn replicate(
        &self,
        namespace: &str,
        holders: &mut [Holder],
        blobs: &BTreeSet<String>,
    ) -> Result<(), HttpError> {
        for id in blobs {
            let source = holders.iter().find_map(|holder| Some((holder.node.id, *holder.blobs.get(id)?)));
            let Some((from, size)) = source else {
                tracing::warn!(namespace, blob = id, "no ready node has a blob of a pushed image");
                continue;
            };
            for holder in holders.iter_mut().take(COPIES).filter(|holder| !holder.blobs.contains_key(id)) {
                let body = self.read_blob(from, namespace, id).await?;
                let copied =
                    tokio::time::timeout(COPY_TIMEOUT, self.write_blob(holder.node.id, namespace, id, body, u64::MAX));
                copied
                    .await
                    .map_err(|_| HttpError::internal(format!("timed out copying to node {}", holder.node.name)))??;
                holder.blobs.insert(id.clone(), size);
            }
        }
        Ok(())
    }

    /// Leaves the needed blobs on enough nodes, and removes all others.
    pub(super) async fn settle(
        &self,
        namespace: &str,
        needed: &BTreeSet<String>,
        grace: Duration,
    ) -> Result<(), HttpError> {
        let mut holders = self.ensure_holders(namespace, &BTreeSet::new()).await?;
        let catalog = self.replica.snapshot();
        let (index, before) = self.listed(&catalog, namespace);
        // A full disk may be why this fails, so unneeded blobs are removed in any case.
        let replicated = self.replicate(namespace, &mut holders, needed).await;

        let mut listed: Vec<NodeId> = before.iter().copied().filter(|id| catalog.nodes().get(*id).is_some()).collect();
        for (rank, holder) in holders.iter().enumerate() {
            let keep = if rank < COPIES || replicated.is_err() { needed.clone() } else { BTreeSet::new() };
            let is_spare = keep.is_empty();
            let call = BlobCall {
                namespace: namespace.to_owned(),
                keep: Some(keep),
                grace_s: grace.as_secs(),
                ..BlobCall::default()
            };
            let left: BlobSizes = self.tunnels.call(holder.node.id, NODE_PATH, &call, CALL_TIMEOUT).await?;
            if is_spare && left.is_empty() {
                listed.retain(|id| *id != holder.node.id);
            }
        }
        if listed != before {
            self.set_listed(namespace, &listed, index).await?;
        }
        replicated
    }

    pub(super) async fn write_blob(
        &self,
        node: NodeId,
        namespace: &str,
        id: &str,
        body: Body,
        bytes_max: u64,
    ) -> Result<(), HttpError> {
        self.send(node, Request::put(format!("{NODE_PATH}/{namespace}/{id}/{bytes_max}")), body).await.map(drop)
    }

    async fn read_blob(&self, node: NodeId, namespace: &str, id: &str) -> Result<Body, HttpError> {
        self.send(node, Request::get(format!("{NODE_PATH}/{namespace}/{id}")), Body::empty()).await
    }

    async fn send(&self, node: NodeId, request: request::Builder, body: Body) -> Result<Body, HttpError> {
        let request = request.header(header::HOST, "agent").body(body);
        let request = request.map_err(|error| HttpError::internal(error.to_string()))?;
        let response = http_util::forward(self.tunnels.open_tunnel(node).await?, request).await?;
        let status = response.status();
        if status.is_success() {
            return Ok(response.into_body());
        }
        let text = axum::body::to_bytes(response.into_body(), ERROR_BYTES_MAX).await.unwrap_or_default();
        let name = self.replica.snapshot().nodes().get(node).map_or_else(|| node.short(), |node| node.name.clone());
        Err(HttpError::new(status, format!("node {name}: {}", String::from_utf8_lossy(&text))))
    }

    /// With the index of the list, which is 0 if there is none.
    fn listed(&self, catalog: &Catalog, namespace: &str) -> (Index, Vec<NodeId>) {
        let Some(variable) = catalog.store().variable(namespace, HOLDERS) else { return (Index(0), Vec::new()) };
        let ids: Vec<String> = self.open(variable).unwrap_or_default();
        (variable.modified_at_index, ids.iter().filter_map(|id| id.parse().ok()).collect())
    }

    async fn set_listed(&self, namespace: &str, nodes: &[NodeId], cas: Index) -> Result<(), HttpError> {
        if nodes.is_empty() {
            return self.delete(namespace, HOLDERS.to_owned(), cas).await;
        }
        let ids: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
        self.store(namespace, HOLDERS.to_owned(), &ids, Some(cas)).await
    }
}

/// The nodes that have to be listed as well. Those of the namespace's own pool come first, and a hash spreads the
/// namespaces over them.
fn additions(catalog: &Catalog, namespace: &str, listed: &[NodeId]) -> Vec<NodeId> {
    let staying = listed.iter().filter_map(|id| catalog.nodes().get(*id)).filter(|node| may_hold(node)).count();
    if staying >= COPIES {
        return Vec::new();
    }
    let pool = catalog.namespaces().get(namespace).map(|found| found.default_pool().to_owned());
    let mut others: Vec<_> =
        catalog.nodes().iter().filter(|node| may_hold(node) && !listed.contains(&node.id)).collect();
    others.sort_by_cached_key(|node| {
        (Some(&node.pool) != pool.as_ref(), pki::sha256(format!("{namespace}{}", node.id).as_bytes()))
    });
    others.into_iter().take(COPIES - staying).map(|node| node.id).collect()
}

/// A node that is drained or ineligible may soon be gone.
fn may_hold(node: &Node) -> bool {
    let revision = node.attributes.get(&builtin::revision_attribute(Plugin::Docker)).and_then(|text| text.parse().ok());
    node.is_in_service() && node.drain.is_none() && revision >= Some(builtin::REVISION_FOR_COMPOSE)
}

fn is_ready(catalog: &Catalog, id: NodeId) -> bool {
    catalog.nodes().get(id).is_some_and(|node| node.status == NodeStatus::Ready)
}
