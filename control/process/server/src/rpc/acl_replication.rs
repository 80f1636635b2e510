//! The gRPC service through which linked regions follow this region's ACLs.

use super::services::Service;
use crate::cluster::regions::calling_link;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use wire::pb;

#[tonic::async_trait]
impl pb::acl_replication_server::AclReplication for Service {
    type FollowStream = ReceiverStream<Result<pb::ReplicationUpdate, Status>>;

    async fn follow(&self, request: Request<pb::FollowAclsRequest>) -> Result<Response<Self::FollowStream>, Status> {
        let link = calling_link(&request)?;
        Ok(Response::new(ReceiverStream::new(self.state.acl_replication().open_stream(&link).await?)))
    }
}
