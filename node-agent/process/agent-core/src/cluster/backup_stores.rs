//! Asks the servers what the other nodes know of a backup store.

use super::client::ServerClient;
use std::time::Duration;
use wire::pb;
use wire::pb::agents_client::AgentsClient;

const TIMEOUT: Duration = Duration::from_secs(5);

impl ServerClient {
    /// Whether any node has found an owner in this store. The error says why no server has answered.
    pub async fn is_store_known(&self, name: &str, destination: &str) -> Result<bool, String> {
        let call = self.call_any(|channel| async move {
            let request = pb::StoreRequest { name: name.to_owned(), destination: destination.to_owned() };
            AgentsClient::new(channel).find_store(request).await
        });
        match tokio::time::timeout(TIMEOUT, call).await {
            Ok(Ok((reply, _))) => Ok(reply.is_known),
            Ok(Err(status)) => Err(status.message().to_owned()),
            Err(_) => Err("timed out".to_owned()),
        }
    }
}
