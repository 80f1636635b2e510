//! Fetches the [`Assets`] with blocking queries, and keeps a copy on disk.
//!
//! The next query for the pages tells the leader that this node answers the challenges of the last reply. So it is
//! sent only once the ingress has them, and also by a node without an ingress, for which the leader need not wait.

use super::assets::{Assets, CertificatesById};
use agent_core::cluster::SessionStatus;
use agent_core::cluster::client::ServerClient;
use ingress::{ClusterCertificate, Pages};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};
use wire::pb;
use wire::pb::ingress_client::IngressClient;

const WAIT_MS: u64 = 300_000;
/// Added to the time that a query may block.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How long challenges wait for an ingress that does not run as it should.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);
/// The servers' limit of certificates in one call.
const BATCH_MAX: usize = 32;

pub struct AssetFetcher {
    pub servers: ServerClient,
    pub link: watch::Receiver<SessionStatus>,
    pub path: PathBuf,
    /// Only a node that serves HTTPS gets private keys.
    pub has_tls: bool,
    pub assets: watch::Sender<Assets>,
    /// The pages that the ingress serves. Closed if the node has none.
    pub delivered: watch::Receiver<Option<Arc<Pages>>>,
}

/// The indexes of the last replies.
#[derive(Clone, Copy, Default)]
struct Seen {
    certificates: Option<u64>,
    pages: Option<pb::PagesIndex>,
}

enum Reply {
    Certificates(pb::ListCertificatesReply),
    Pages(pb::GetPagesReply),
}

impl AssetFetcher {
    pub async fn run(mut self) {
        self.restore().await;
        let mut seen = Seen::default();
        let mut link = self.link.clone();
        loop {
            let server = link.borrow().connected_to;
            // A query to a server that is gone would hang until the connection times out.
            let reply = tokio::select! {
                reply = self.next_reply(seen) => reply,
                () = session_moved(&mut link, server) => continue,
            };
            let outcome = match reply {
                Ok(Reply::Certificates(list)) => {
                    self.on_list(&list).await.map(|()| seen.certificates = Some(list.index))
                }
                Ok(Reply::Pages(pages)) => {
                    seen.pages = pages.index;
                    self.on_pages(pages).await;
                    Ok(())
                }
                Err(status) => Err(status),
            };
            if let Err(status) = outcome {
                tracing::debug!(error = status.message(), "failed to fetch the ingress's certificates; will retry");
                tokio::select! {
                    () = sleep(RETRY_DELAY) => {}
                    () = session_moved(&mut link, server) => {}
                }
            }
        }
    }

    async fn restore(&self) {
        let path = self.path.clone();
        match spawn_blocking(move || Assets::load(&path)).await.map_err(io::Error::other).flatten() {
            Ok(saved) => {
                self.assets.send_replace(saved.clone());
                if !self.has_tls {
                    self.publish(Assets { certificates: None, ..saved }).await;
                }
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(
                %error,
                path = %self.path.display(),
                "failed to read the saved certificates; waiting for a server"
            ),
        }
    }

    async fn next_reply(&self, seen: Seen) -> Result<Reply, Status> {
        let wait = Duration::from_millis(WAIT_MS);
        let list = pb::ListCertificatesRequest { index: seen.certificates, wait_ms: WAIT_MS };
        let list = self.call(wait, list, |mut client, request| async move { client.list_certificates(request).await });
        let pages = pb::GetPagesRequest { index: seen.pages, wait_ms: WAIT_MS };
        let pages = self.call(wait, pages, |mut client, request| async move { client.get_pages(request).await });
        tokio::select! {
            list = list, if self.has_tls => list.map(Reply::Certificates),
            pages = pages => pages.map(Reply::Pages),
        }
    }

    /// Fetches the certificates that have changed, and publishes all of them at once.
    async fn on_list(&self, list: &pb::ListCertificatesReply) -> Result<(), Status> {
        let current = self.assets.borrow().clone();
        let mut certificates = CertificatesById::new();
        let mut missing = Vec::new();
        for pb::CertificateVersion { id, version } in &list.certificates {
            match current.certificates.as_ref().and_then(|known| known.get(id)).filter(|one| one.version == *version) {
                Some(known) => drop(certificates.insert(id.clone(), known.clone())),
                None => missing.push(id.clone()),
            }
        }
        for ids in missing.chunks(BATCH_MAX) {
            let request = pb::GetCertificatesRequest { ids: ids.to_vec() };
            let get =
                |mut client: IngressClient<Channel>, request| async move { client.get_certificates(request).await };
            certificates.extend(self.call(Duration::ZERO, request, get).await?.certificates.into_iter().map(convert));
        }
        self.publish(Assets { certificates: Some(Arc::new(certificates)), ..current }).await;
        Ok(())
    }

    async fn on_pages(&mut self, reply: pb::GetPagesReply) {
        let pb::GetPagesReply { acme_challenges, no_route, problem, .. } = reply;
        let has_challenges = !acme_challenges.is_empty();
        let pages = Some(Arc::new(Pages { acme_challenges, no_route }));
        let current = self.assets.borrow().clone();
        self.publish(Assets { pages: pages.clone(), problem, ..current }).await;
        if has_challenges {
            drop(timeout(DELIVERY_TIMEOUT, self.delivered.wait_for(|delivered| *delivered == pages)).await);
        }
    }

    /// Saves first, so that the file is never older than what the ingress has.
    async fn publish(&self, assets: Assets) {
        let current = self.assets.borrow().clone();
        if assets.certificates != current.certificates || assets.no_route() != current.no_route() {
            let path = self.path.clone();
            let saved = assets.clone();
            if let Err(error) = spawn_blocking(move || saved.save(&path)).await.map_err(io::Error::other).flatten() {
                tracing::warn!(
                    %error,
                    path = %self.path.display(),
                    "failed to save the certificates; after a restart, this node needs a server to serve HTTPS"
                );
            }
        }
        if assets != current {
            self.assets.send_replace(assets);
        }
    }

    async fn call<M: Clone, T, F>(
        &self,
        wait: Duration,
        message: M,
        method: impl Fn(IngressClient<Channel>, Request<M>) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let reply = self.servers.call_any(|channel| {
            let mut request = Request::new(message.clone());
            request.set_timeout(wait + CALL_TIMEOUT);
            method(IngressClient::new(channel).max_decoding_message_size(pki::RPC_MESSAGE_BYTES_MAX), request)
        });
        reply.await.map(|(reply, _)| reply)
    }
}

async fn session_moved(link: &mut watch::Receiver<SessionStatus>, from: Option<SocketAddr>) {
    if link.wait_for(|link| link.connected_to != from).await.is_err() {
        std::future::pending().await
    }
}

fn convert(sent: pb::IngressCertificate) -> (String, ClusterCertificate) {
    let pb::IngressCertificate { id, version, source, namespace, name, chain_pem, key_pem, problem } = sent;
    (id, ClusterCertificate { version, source, namespace, name, chain_pem, key_pem, problem })
}
