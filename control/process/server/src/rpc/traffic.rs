//! The gRPC services for traffic metrics: nodes' reports, and copies for other servers.

use super::services::Service;
use server_traffic::ReportError;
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

    async fn report_load(&self, request: Request<pb::LoadReport>) -> Result<Response<pb::TrafficReportReply>, Status> {
        let node_id = self.require_node(&request)?;
        self.require_autoscaler()?;
        let report = wire::traffic::decode_load(request.get_ref()).map_err(invalid)?;
        self.state.autoscaling().on_report(node_id, report);
        Ok(Response::new(pb::TrafficReportReply {}))
    }

    async fn wake(&self, request: Request<pb::WakeRequests>) -> Result<Response<pb::TrafficReportReply>, Status> {
        self.require_node(&request)?;
        self.require_autoscaler()?;
        self.state.autoscaling().on_wakes(wire::traffic::decode_wakes(request.get_ref()).map_err(invalid)?);
        Ok(Response::new(pb::TrafficReportReply {}))
    }
}

impl Service {
    fn require_autoscaler(&self) -> Result<(), Status> {
        if self.state.is_leader() { Ok(()) } else { Err(Status::unavailable(ReportError::NotLeader.to_string())) }
    }
}

fn invalid(error: impl std::fmt::Display) -> Status {
    Status::invalid_argument(error.to_string())
}

#[tonic::async_trait]
impl pb::traffic_mirror_server::TrafficMirror for Service {
    async fn fetch(&self, request: Request<pb::TrafficInventory>) -> Result<Response<pb::TrafficTransfer>, Status> {
        self.require_server(&request).await?;
        self.state.traffic().transfer(request.into_inner()).await.map(Response::new)
    }
}
