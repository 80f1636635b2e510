//! A duty of the leader: keeps the public keys of workload identities in an S3 bucket, from which STS reads them.

use super::publish::Publisher;
use catalog::Catalog;
use cloud::CloudError;
use server_core::auth::workload_identity::{SigningKeyError, key_set};
use server_core::util::ErrorChain;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const OBJECT: &str = ".well-known/jwks.json";
/// Unchanged keys are written again too, because an upload of the previous leader may arrive after ours.
const REFRESH_INTERVAL: Duration = Duration::from_secs(300);
const RETRY_FIRST: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
enum UploadError {
    #[error(transparent)]
    Keys(#[from] SigningKeyError),
    #[error(transparent)]
    Cloud(#[from] CloudError),
}

pub(crate) async fn run(publisher: Arc<Publisher>) {
    let Some(bucket) = &publisher.config.jwks_bucket else { return std::future::pending().await };
    follow_keys(&publisher, |document| bucket.put_json(OBJECT, document)).await;
}

/// Uploads the key set now, and whenever a key is added or removed.
async fn follow_keys<F>(publisher: &Publisher, put: impl Fn(String) -> F)
where
    F: Future<Output = Result<(), CloudError>>,
{
    publisher.replica.when_initialized().await;
    let mut catalogs = publisher.replica.catalog().clone();
    let mut retry = RETRY_FIRST;
    loop {
        let uploaded = match upload(publisher, &put).await {
            Ok(catalog) => catalog.cluster().signing_keys().to_vec(),
            Err(error) => {
                publisher.stats.jwks_failures.fetch_add(1, Ordering::Relaxed);
                tracing::warn!(error = %ErrorChain(&error), "failed to write the public keys to `jwks_bucket`; will retry");
                sleep(retry).await;
                retry = RETRY_MAX.min(retry * 2);
                continue;
            }
        };
        retry = RETRY_FIRST;

        let changed = catalogs.wait_for(|catalog| catalog.cluster().signing_keys() != uploaded);
        let is_stopping = timeout(REFRESH_INTERVAL, changed).await.is_ok_and(|changed| changed.is_err());
        // A duty that returns is restarted and logged as a bug, so this one waits to be aborted.
        if is_stopping {
            return std::future::pending().await;
        }
    }
}

/// Returns the catalog whose keys are now in the bucket.
async fn upload<F>(publisher: &Publisher, put: &impl Fn(String) -> F) -> Result<Catalog, UploadError>
where
    F: Future<Output = Result<(), CloudError>>,
{
    // A deposed leader must not bring back a key that its successor has removed.
    publisher.replica.read_barrier().await.map_err(SigningKeyError::from)?;
    let catalog = publisher.workload_keys.published().await?;
    put(key_set(&catalog).to_string()).await?;
    Ok(catalog)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::startup::Server;
    use crate::{Mode, ServerConfig};
    use cluster_state::{Command, SigningKeyChange};
    use serde_json::Value;
    use std::sync::atomic::AtomicBool;
    use tokio::sync::mpsc;

    async fn next_key_ids(uploads: &mut mpsc::UnboundedReceiver<String>) -> Vec<String> {
        let document = timeout(Duration::from_secs(60), uploads.recv()).await.expect("an upload").unwrap();
        let document: Value = serde_json::from_str(&document).unwrap();
        let keys = document["keys"].as_array().unwrap();
        for key in keys {
            let fields: Vec<&String> = key.as_object().unwrap().keys().collect();
            assert!(fields.iter().all(|field| ["alg", "e", "kid", "kty", "n", "use"].contains(&field.as_str())));
        }
        keys.iter().map(|key| key["kid"].as_str().unwrap().to_owned()).collect()
    }

    #[tokio::test]
    async fn the_bucket_follows_rotation_and_removal_also_after_a_failed_upload() {
        let dir = tempfile::tempdir().unwrap();
        let config = ServerConfig::new(dir.path(), "s1", Mode::init());
        let config = ServerConfig { rpc_bind: ([127, 0, 0, 1], 0).into(), http_bind: None, ..config };
        let server = Server::start_without_http(config).await.unwrap();
        let publisher = server.state().leader_context().secrets;
        let (sender, mut uploads) = mpsc::unbounded_channel();
        let fails_once = AtomicBool::new(false);
        let put = |document| {
            if fails_once.swap(false, Ordering::Relaxed) {
                return std::future::ready(Err(CloudError::Config("S3 is down".to_owned())));
            }
            sender.send(document).unwrap();
            std::future::ready(Ok(()))
        };
        let operator = async {
            let first = next_key_ids(&mut uploads).await;
            assert_eq!(first.len(), 1, "there is a key before any job needs one");

            publisher.workload_keys.rotate().await.unwrap();
            let rotated = next_key_ids(&mut uploads).await;
            assert_eq!(rotated[1..], first);

            fails_once.store(true, Ordering::Relaxed);
            let remove = Command::ChangeSigningKeys(SigningKeyChange::Remove { ids: first });
            publisher.replica.propose(remove).await.unwrap();
            assert_eq!(next_key_ids(&mut uploads).await, rotated[..1]);
            assert_eq!(publisher.stats.jwks_failures.load(Ordering::Relaxed), 1);
        };
        tokio::select! {
            () = follow_keys(&publisher, put) => panic!("the duty has ended"),
            () = operator => {}
        }
        server.shutdown().await;
    }
}
