//! Answers the nodes' blocking queries for certificates and pages, and notes which challenges each node has.

use super::store::{self, Record, Source, Store, item};
use catalog::Catalog;
use cluster_state::{Table, Variable};
use model::namespace::DEFAULT;
use model::{Index, NodeId, NodeStatus};
use parking_lot::Mutex;
use server_core::auth::revocation::{REVOKED, is_revoked};
use server_core::auth::variables::{self, SUPPLIED_PREFIX};
use server_core::state::watch::Topic;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Status;
use wire::pb;

const WAIT_MAX: Duration = Duration::from_secs(300);
/// Certificates in one reply.
const BATCH_MAX: usize = 32;
/// The key in which fabio looks for the page for requests without a route.
const NO_ROUTE_KEY: &str = "fabio/noroute.html";
const NO_ROUTE_BYTES_MAX: usize = 64 << 10;
/// The index of the challenges has their number above these bits, and the index of the newest one in them.
const INDEX_BITS: u32 = 44;
/// How long validation waits for nodes.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(15);
const CONFIRMATION_POLL: Duration = Duration::from_millis(50);

pub struct CertificateFeed {
    store: Store,
    /// The index of the newest challenge that each node answers.
    confirmed: Mutex<BTreeMap<NodeId, u64>>,
}

impl CertificateFeed {
    pub(super) fn new(store: Store) -> Self {
        Self { store, confirmed: Mutex::default() }
    }

    pub async fn list(
        &self,
        node_id: NodeId,
        request: pb::ListCertificatesRequest,
    ) -> Result<pb::ListCertificatesReply, Status> {
        let is_news = |catalog: &Catalog| request.index != Some(list_index(catalog));
        let catalog = self.wait(node_id, vec![Topic::Table(Table::Variables)], request.wait_ms, is_news).await?;
        let published = store::published(&catalog);
        let certificates = published
            .iter()
            .map(|(_, variable)| pb::CertificateVersion { id: id(variable), version: version(variable) })
            .collect();
        Ok(pb::ListCertificatesReply { index: list_index(&catalog), certificates })
    }

    pub async fn get(
        &self,
        node_id: NodeId,
        request: pb::GetCertificatesRequest,
    ) -> Result<pb::GetCertificatesReply, Status> {
        if request.ids.len() > BATCH_MAX {
            return Err(Status::invalid_argument(format!("ids: expected at most {BATCH_MAX}")));
        }
        let catalog = self.wait(node_id, Vec::new(), 0, |_| true).await?;
        Ok(pb::GetCertificatesReply { certificates: certificates(&catalog, &self.store.seal, &request.ids) })
    }

    pub async fn pages(&self, node_id: NodeId, request: pb::GetPagesRequest) -> Result<pb::GetPagesReply, Status> {
        let newest = request.index.map_or(0, |index| index.challenges & ((1 << INDEX_BITS) - 1));
        self.confirmed.lock().insert(node_id, newest);
        let topics = vec![Topic::Table(Table::Variables), Topic::Keys(NO_ROUTE_KEY.to_owned())];
        let is_news = |catalog: &Catalog| request.index != Some(pages_index(catalog));
        Ok(pages(&self.wait(node_id, topics, request.wait_ms, is_news).await?, &self.store.seal))
    }

    /// Waits until every ready node answers the challenge that was written at this index, since the CA's request may
    /// reach any of them. Returns the names of those that have not confirmed it in time.
    pub(super) async fn await_confirmations(&self, written: Index) -> Vec<String> {
        let deadline = Instant::now() + CONFIRMATION_TIMEOUT;
        loop {
            let missing = self.unconfirmed(written);
            if missing.is_empty() || Instant::now() >= deadline {
                return missing;
            }
            sleep(CONFIRMATION_POLL).await;
        }
    }

    fn unconfirmed(&self, written: Index) -> Vec<String> {
        let catalog = self.store.replica.snapshot();
        let mut confirmed = self.confirmed.lock();
        confirmed.retain(|id, _| catalog.nodes().get(*id).is_some());

        let mut behind = Vec::new();
        for node in catalog.nodes().iter() {
            let has_confirmed = confirmed.get(&node.id).is_some_and(|index| *index >= written.0);
            if node.status == NodeStatus::Ready && !has_confirmed {
                behind.push(node.name.clone());
            }
        }
        behind
    }

    /// Returns the state once it has news for the node, or the time is over.
    async fn wait(
        &self,
        node_id: NodeId,
        topics: Vec<Topic>,
        wait_ms: u64,
        is_news: impl Fn(&Catalog) -> bool,
    ) -> Result<Catalog, Status> {
        let replica = &self.store.replica;
        replica.read_barrier().await?;
        let subscription = replica.watches().subscribe(topics);
        let deadline = Instant::now() + Duration::from_millis(wait_ms).min(WAIT_MAX);
        loop {
            let catalog = replica.snapshot();
            // It may have been revoked while it waited.
            if is_revoked(&catalog, node_id) {
                return Err(Status::permission_denied(REVOKED));
            }
            if is_news(&catalog) || Instant::now() >= deadline {
                return Ok(catalog);
            }
            drop(catalog);
            let _ = timeout_at(deadline, subscription.changed()).await;
        }
    }
}

fn id(variable: &Variable) -> String {
    format!("{}/{}", variable.namespace, variable.path)
}

/// Includes the time, because a cluster that was restored from a snapshot may use an index again.
fn version(variable: &Variable) -> u64 {
    variable.modified_at.0.wrapping_add(variable.modified_at_index.0)
}

/// A number that changes with the certificates, and with no other variable.
pub(super) fn list_index(catalog: &Catalog) -> u64 {
    let mix = |sum: u64, version: u64| (sum ^ version).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
    store::published(catalog).iter().map(|(_, variable)| version(variable)).fold(0, mix)
}

/// Ids of other variables are ignored, so a node cannot read them this way.
pub(super) fn certificates(catalog: &Catalog, seal: &pki::SealKey, ids: &[String]) -> Vec<pb::IngressCertificate> {
    let wanted: BTreeSet<(&str, &str)> = ids.iter().filter_map(|id| id.split_once('/')).collect();
    let published = store::published(catalog);
    let found = published.iter().filter(|(_, variable)| wanted.contains(&(&variable.namespace, &variable.path)));
    found.map(|(source, variable)| certificate(seal, *source, variable)).collect()
}

fn certificate(seal: &pki::SealKey, source: Source, variable: &Variable) -> pb::IngressCertificate {
    let Record { name, cert, key, problem, .. } = match variables::open(seal, variable) {
        Ok(items) if source == Source::Variable => Record { problem: None, ..Record::from_items(&items) },
        Ok(items) => Record::from_items(&items),
        Err(error) => Record { problem: Some(error.to_string()), ..Record::default() },
    };
    pb::IngressCertificate {
        id: id(variable),
        version: version(variable),
        source: source.as_str().to_owned(),
        namespace: variable.namespace.clone(),
        name: variable.path.strip_prefix(SUPPLIED_PREFIX).map_or(name, str::to_owned),
        chain_pem: cert,
        key_pem: key,
        problem,
    }
}

fn pages_index(catalog: &Catalog) -> pb::PagesIndex {
    let prefix = store::orders_prefix();
    let orders = || catalog.store().variables_below(DEFAULT, &prefix).map(|order| order.modified_at_index.0);
    pb::PagesIndex {
        challenges: orders().max().unwrap_or(0) | ((orders().count() as u64) << INDEX_BITS),
        no_route: catalog.store().kv(NO_ROUTE_KEY).map_or(0, |entry| entry.modified_at_index.0),
    }
}

pub(super) fn pages(catalog: &Catalog, seal: &pki::SealKey) -> pb::GetPagesReply {
    let mut reply = pb::GetPagesReply { index: Some(pages_index(catalog)), ..Default::default() };
    for order in catalog.store().variables_below(DEFAULT, &store::orders_prefix()) {
        let Ok(order) = variables::open(seal, order) else { continue };
        if let Some(token) = order.get("token") {
            reply.acme_challenges.insert(token.clone(), item(&order, "response").to_owned());
        }
    }
    if let Some(entry) = catalog.store().kv(NO_ROUTE_KEY)
        && !entry.value.is_empty()
    {
        match no_route_page(&entry.value) {
            Ok(page) => reply.no_route = Some(page),
            Err(problem) => reply.problem = Some(format!("the page in key {NO_ROUTE_KEY} is not used: {problem}")),
        }
    }
    reply
}

#[derive(Debug, thiserror::Error)]
enum PageError {
    #[error("it has {0} bytes; shorten it to {NO_ROUTE_BYTES_MAX}")]
    TooLarge(usize),
    #[error(transparent)]
    Encoding(#[from] usertext::encoding::DecodeError),
}

fn no_route_page(bytes: &[u8]) -> Result<String, PageError> {
    if bytes.len() > NO_ROUTE_BYTES_MAX {
        return Err(PageError::TooLarge(bytes.len()));
    }
    Ok(usertext::encoding::decode(bytes)?)
}
