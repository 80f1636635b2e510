//! The gRPC services for traffic metrics: nodes' reports, and copies for other servers.

use super::services::Service;
use server_workloads::traffic::ReportError;
use tonic::{Request, Response, Status};
use wire::pb;

#[tonic::async_trait]
impl pb::traffic_server::Traffic for Service {
    async fn report(&self, request: Request<pb::TrafficReport>) -> Result<Response<pb::TrafficReportReply>, Status> {
        let node_id = self.require_node(&request)?;
        match self.state.traffic().on_report(node_id, request.into_inner()) {
            Ok(()) => Ok(Response::new(pb::TrafficReportReply {})),
            Err(error @ ReportError::NotLeader) => Err(Status::unavailable(error.to_string())),
            Err(error @ (ReportError::TooFrequent | ReportError::Busy)) => {
                Err(Status::resource_exhausted(error.to_string()))
            }
        }
    }
}

#[tonic::async_trait]
impl pb::traffic_mirror_server::TrafficMirror for Service {
    async fn fetch(&self, request: Request<pb::TrafficInventory>) -> Result<Response<pb::TrafficTransfer>, Status> {
        self.require_server(&request).await?;
        self.state.traffic().transfer(request.into_inner()).await.map(Response::new)
    }
}
