//! The gRPC service from which nodes get the certificates and pages of their ingress.

use super::services::Service;
use tonic::{Request, Response, Status};
use wire::pb;

#[tonic::async_trait]
impl pb::ingress_server::Ingress for Service {
    async fn list_certificates(
        &self,
        request: Request<pb::ListCertificatesRequest>,
    ) -> Result<Response<pb::ListCertificatesReply>, Status> {
        let node_id = self.require_node(&request)?;
        self.state.certificate_feed().list(node_id, request.into_inner()).await.map(Response::new)
    }

    async fn get_certificates(
        &self,
        request: Request<pb::GetCertificatesRequest>,
    ) -> Result<Response<pb::GetCertificatesReply>, Status> {
        let node_id = self.require_node(&request)?;
        self.state.certificate_feed().get(node_id, request.into_inner()).await.map(Response::new)
    }

    async fn get_pages(&self, request: Request<pb::GetPagesRequest>) -> Result<Response<pb::GetPagesReply>, Status> {
        let node_id = self.require_node(&request)?;
        self.state.certificate_feed().pages(node_id, request.into_inner()).await.map(Response::new)
    }
}
