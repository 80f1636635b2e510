//! The service with which linked regions read the state of the multiregion jobs that name them.

use super::services::Service;
use crate::cluster::regions::calling_link;
use tonic::{Request, Response, Status};
use wire::pb::multiregion_jobs_server::MultiregionJobs;
use wire::pb::{JobReports, JobReportsRequest};

#[tonic::async_trait]
impl MultiregionJobs for Service {
    async fn report(&self, request: Request<JobReportsRequest>) -> Result<Response<JobReports>, Status> {
        let link = calling_link(&request)?;
        self.state.multiregion_jobs().answer(&link.region, request.into_inner()).await.map(Response::new)
    }
}
