//! Byte streams between servers, for HTTP requests that only one particular server can answer.

use super::membership::{Membership, MembershipError};
use model::ServerId;
use tokio::io::DuplexStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

const QUEUED_CHUNKS: usize = 4;

impl Membership {
    /// Opens a stream on which the other server serves [`crate::HttpApi::router_for_server`]. That checks no
    /// permissions, so the caller has to.
    pub async fn open_http_stream(&self, id: ServerId) -> Result<DuplexStream, MembershipError> {
        let mut client = self.replica.peers().dedicated_client(id).ok_or(MembershipError::Unknown(id))?;
        let (to, chunks) = mpsc::channel(QUEUED_CHUNKS);
        match client.api(ReceiverStream::new(chunks)).await {
            Ok(inbound) => Ok(http_util::byte_stream(inbound.into_inner(), to)),
            Err(status) => {
                let reason = status.message();
                Err(MembershipError::Unavailable(format!("failed to forward the request to server {id}: {reason}")))
            }
        }
    }
}
