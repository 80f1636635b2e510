//! Authentication of RPC callers by their client certificate.

use super::connections::Peer;
use super::services::Service;
use crate::cluster::regions;
use cluster_state::RegionLink;
use model::{LinkId, NodeId, Role, ServerId};
use server_core::auth::revocation;
use server_core::stats::rejections::Rejection;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::SystemTime;
use tonic::service::Interceptor;
use tonic::{Request, Status};
use tracing::field::DisplayValue;

/// Rejects callers with another role before their message is read, so that anonymous callers cannot fill the memory.
pub(super) fn require_role(role: Role, service: Service) -> impl Interceptor + Clone {
    move |request: Request<()>| {
        let authenticated = match role {
            Role::Agent => service.require_node(&request).map(drop),
            Role::Server | Role::Region => service.require(&request, role).map(drop),
        };
        authenticated.map(|()| request)
    }
}

impl Service {
    /// Returns the calling server's id. The catalog is checked too, because a removed server still has its
    /// certificate.
    pub(super) async fn require_server<T>(&self, request: &Request<T>) -> Result<ServerId, Status> {
        let id = self.require(request, Role::Server)?;
        let id =
            id.parse().map(ServerId).map_err(|_| Status::permission_denied("invalid server id in the certificate"))?;
        self.state.membership().check_server(id).await?;
        Ok(id)
    }

    pub(super) fn require_node<T>(&self, request: &Request<T>) -> Result<NodeId, Status> {
        let id = self.require(request, Role::Agent)?;
        let id = id.parse().map_err(|_| Status::permission_denied("invalid node id in the certificate"))?;
        if revocation::is_revoked(&self.state.replica().catalog().borrow(), id) {
            Err(Status::permission_denied(revocation::REVOKED))
        } else {
            Ok(id)
        }
    }

    /// Returns the calling region's link. The certificate outlives it.
    pub(super) async fn require_link<T>(&self, request: &Request<T>) -> Result<Arc<RegionLink>, Status> {
        let id: LinkId =
            self.require(request, Role::Region)?.parse().map_err(|_| Status::permission_denied(regions::ENDED))?;
        if self.state.replica().catalog().borrow().regions().link(id).is_none() {
            // This server may lag behind the one that made the link.
            self.state.read_barrier().await?;
        }
        self.state.snapshot().regions().link(id).cloned().ok_or_else(|| Status::permission_denied(regions::ENDED))
    }

    fn require<T>(&self, request: &Request<T>, role: Role) -> Result<String, Status> {
        match identify(request, role) {
            Ok(id) => Ok(id),
            Err((rejection, status)) => {
                self.state.rejections().count(rejection);
                Err(status)
            }
        }
    }
}

/// Returns the id in the caller's certificate, if it has the role and is still valid.
fn identify<T>(request: &Request<T>, role: Role) -> Result<String, (Rejection, Status)> {
    let Some(certificate) = request.extensions().get::<Peer>().and_then(|peer| peer.certificate.as_ref()) else {
        let reason = "this call requires a client certificate; join the cluster with a token to get one";
        return Err(unauthenticated(reason.to_owned()));
    };
    let certificate = certificate.as_ref().map_err(|reason| unauthenticated(reason.to_string()))?;

    // Connections may outlive the certificate, which the handshake checked only once.
    if certificate.valid_until < SystemTime::now() {
        return Err(unauthenticated("the client certificate has expired; join the cluster again".to_owned()));
    }

    if certificate.role == role {
        Ok(certificate.id.clone())
    } else {
        let found = certificate.role.as_str();
        let required = role.as_str();
        tracing::warn!(
            from = peer_address(request),
            found,
            required,
            certificate.id,
            "rejected a call with the wrong role"
        );
        let reason =
            format!("permission denied: this call requires role {required}, but the certificate has role {found}");
        Err((Rejection::Role, Status::permission_denied(reason)))
    }
}

fn unauthenticated(reason: String) -> (Rejection, Status) {
    (Rejection::Certificate, Status::unauthenticated(reason))
}

/// When the caller's certificate expires.
pub(super) fn valid_until<T>(request: &Request<T>) -> Option<SystemTime> {
    Some(request.extensions().get::<Peer>()?.certificate.as_ref()?.as_ref().ok()?.valid_until)
}

/// The caller's address, as a field of a log line.
pub(super) fn peer_address<T>(request: &Request<T>) -> Option<DisplayValue<SocketAddr>> {
    source_address(request).map(tracing::field::display)
}

/// The address from which the caller's connection arrives.
pub(super) fn source_address<T>(request: &Request<T>) -> Option<SocketAddr> {
    request.extensions().get::<Peer>()?.address
}
