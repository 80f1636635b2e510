//! Issues and renews the certificate of this server's HTTP API, with the cluster's CA. The listener reloads its file.

use super::Pki;
use futures::future::BoxFuture;
use pki::{CertificateAuthority, KeyAndRequest};
use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

const VALIDITY: Duration = Duration::from_secs(30 * 86_400);
const RENEW_AFTER: Duration = Duration::from_secs(86_400);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Does nothing without names.
pub fn run(pki: Arc<Pki>, names: Vec<String>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        if names.is_empty() {
            return std::future::pending().await;
        }
        let mut issued: Option<(Arc<CertificateAuthority>, SystemTime)> = None;
        loop {
            match pki.authority().await {
                Ok(authority) if issued.as_ref().is_some_and(|issued| is_current(issued, &authority)) => {}
                Ok(authority) => match issue(&pki, &authority, &names) {
                    Ok(()) => issued = Some((authority, SystemTime::now())),
                    Err(error) => {
                        tracing::warn!(%error, "failed to issue the API's certificate; will retry");
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                },
                Err(error) => tracing::debug!(%error, "failed to get the CA for the API's certificate; will retry"),
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    })
}

fn is_current((signer, at): &(Arc<CertificateAuthority>, SystemTime), authority: &Arc<CertificateAuthority>) -> bool {
    Arc::ptr_eq(signer, authority) && at.elapsed().is_ok_and(|age| age < RENEW_AFTER)
}

fn issue(pki: &Pki, authority: &CertificateAuthority, names: &[String]) -> Result<(), Box<dyn Error + Send + Sync>> {
    let KeyAndRequest { key_pem, request_pem } = KeyAndRequest::generate()?;
    let chain = authority.sign_api(&request_pem, names, VALIDITY)?;
    Ok(pki.data_dir.replace_api_certificate(&(chain + &key_pem))?)
}
