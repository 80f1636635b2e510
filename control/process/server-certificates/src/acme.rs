//! Orders certificates by ACME (RFC 8555), with the HTTP-01 challenge.
//!
//! An order's URL, key and challenge are stored before the CA is asked to validate. From there the nodes get the
//! challenge, and a new leader continues the same order.

use super::acme_http::AcmeHttp;
use super::error::{Retry, SourceError};
use super::feed::CertificateFeed;
use super::issuance::{Issued, Issuer};
use super::store::{Store, StoreError, Stored, account_path, item, items, orders_prefix, segment};
use instant_acme::{
    Account, AuthorizationStatus, ChallengeStatus, ChallengeType, Identifier, NewAccount, NewOrder, Order, OrderStatus,
    RetryPolicy,
};
use model::Index;
use model::namespace::DEFAULT;
use pki::external::leaf::{certificate_request, generate_key};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// How the CA is polled. An order that takes longer is continued at the next attempt.
const POLLING: RetryPolicy = RetryPolicy::new().backoff(1.5).timeout(Duration::from_secs(90));
const TOKEN_BYTES_MAX: usize = 256;
/// The seconds before each repetition after a 404.
const MISSING_PAUSES: [u64; 3] = [1, 2, 4];

pub(super) struct AcmeIssuer {
    config: config::Acme,
    store: Store,
    feed: Arc<CertificateFeed>,
    /// Held while the account is loaded, so that concurrent orders register only one.
    registration: tokio::sync::Mutex<()>,
}

/// An order that is in the store.
struct StoredOrder {
    order: Order,
    key: String,
    index: Index,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Attempt {
    Repeatable,
    Last,
}

/// Let's Encrypt reads from replicas that lag, so a new order, authorization or certificate may be missing for a moment.
pub(super) async fn repeat_while_missing<T, F>(attempt: impl Fn(Attempt) -> F) -> Result<T, SourceError>
where
    F: Future<Output = Result<T, SourceError>>,
{
    for pause in MISSING_PAUSES {
        match attempt(Attempt::Repeatable).await {
            Err(error) if error.is_not_found() => tracing::info!(%error, "the CA lacks part of an order; will retry"),
            outcome => return outcome,
        }
        tokio::time::sleep(Duration::from_secs(pause)).await;
    }
    attempt(Attempt::Last).await
}

impl Issuer for AcmeIssuer {
    fn id(&self) -> &str {
        &self.config.directory
    }

    async fn issue(&self, host: &str) -> Result<Issued, SourceError> {
        let outcome = repeat_while_missing(|attempt| self.fulfil(host, attempt)).await;
        if matches!(outcome, Err(SourceError::AccountLost)) {
            self.store.delete(&account_path()).await?;
        }
        outcome
    }

    async fn retain_orders(&self, hosts: &BTreeSet<String>) -> Result<(), StoreError> {
        let kept: BTreeSet<String> = hosts.iter().map(|host| order_path(host)).collect();
        let catalog = self.store.replica.snapshot();
        let prefix = orders_prefix();
        let paths: Vec<String> =
            catalog.store().variables_below(DEFAULT, &prefix).map(|order| order.path.clone()).collect();
        for path in paths.iter().filter(|path| !kept.contains(*path)) {
            self.store.delete(path).await?;
        }
        Ok(())
    }
}

impl AcmeIssuer {
    pub fn new(config: config::Acme, store: Store, feed: Arc<CertificateFeed>) -> Self {
        Self { config, store, feed, registration: tokio::sync::Mutex::default() }
    }

    async fn fulfil(&self, host: &str, attempt: Attempt) -> Result<Issued, SourceError> {
        let account = self.account().await?;
        let StoredOrder { mut order, key, index } = match self.resume(&account, host, attempt).await? {
            Some(resumed) => resumed,
            None => self.place(&account, host).await?,
        };
        if order.state().status == OrderStatus::Pending {
            self.validate(&mut order, index).await?;
        }
        if order.state().status == OrderStatus::Ready {
            order.finalize_csr(&certificate_request(host, &key)?).await?;
        }
        Ok(Issued { cert: order.poll_certificate(&POLLING).await?, key })
    }

    /// The cluster's account at the CA, which is registered at first use.
    async fn account(&self) -> Result<Account, SourceError> {
        let _only_one = self.registration.lock().await;
        let config::Acme { directory, email, ca_file, .. } = &self.config;
        let builder = Account::builder_with_http(Box::new(AcmeHttp::new(ca_file.as_deref())?));
        let mailto = email.as_ref().map(|email| format!("mailto:{email}"));
        let contact: Vec<&str> = mailto.iter().map(String::as_str).collect();

        // Stored credentials count only for the same CA. A changed email address updates the account.
        let Stored { index, value: stored } = self.store.get(&account_path());
        let known = serde_json::from_str(item(&stored, "credentials")).ok();
        let (account, credentials) = match known.filter(|_| item(&stored, "directory") == directory) {
            Some(credentials) => {
                let account = builder.from_credentials(credentials).await?;
                if stored.get("email") == email.as_ref() {
                    return Ok(account);
                }
                account.update_contacts(&contact).await?;
                (account, item(&stored, "credentials").to_owned())
            }
            None => {
                let new = NewAccount { contact: &contact, terms_of_service_agreed: true, only_return_existing: false };
                let (account, credentials) = builder.create(&new, directory.clone(), None).await?;
                tracing::info!(account = account.id(), "registered an ACME account");
                (account, serde_json::to_string(&credentials).map_err(instant_acme::Error::Json)?)
            }
        };

        let email = email.as_deref().unwrap_or_default();
        let stored = items([("directory", directory), ("email", email), ("credentials", &credentials)]);
        self.store.put(&account_path(), &stored, index).await?;
        Ok(account)
    }

    /// The order of an earlier attempt or leader, if it can still succeed.
    async fn resume(
        &self,
        account: &Account,
        host: &str,
        attempt: Attempt,
    ) -> Result<Option<StoredOrder>, SourceError> {
        let Stored { index, value: stored } = self.store.get(&order_path(host));
        if item(&stored, "account") != account.key_thumbprint() {
            return Ok(None);
        }
        let mut order = match account.order(item(&stored, "url").to_owned()).await.map_err(SourceError::from) {
            Err(error) if error.is_not_found() && attempt == Attempt::Repeatable => return Err(error),
            // CAs delete orders that have expired.
            Err(error @ SourceError::AcmeRefused(_)) if error.retry() == Retry::Refused => return Ok(None),
            order => order?,
        };
        let is_alive = order.state().status != OrderStatus::Invalid;
        Ok(is_alive.then(|| StoredOrder { order, key: item(&stored, "key").to_owned(), index }))
    }

    async fn place(&self, account: &Account, host: &str) -> Result<StoredOrder, SourceError> {
        let path = order_path(host);
        let key = generate_key()?;
        let replaced = self.store.get(&path).index;
        let mut order = account.new_order(&NewOrder::new(&[Identifier::Dns(host.to_owned())])).await?;
        let (token, response) = challenge(&mut order).await?.unwrap_or_default();
        let stored = items([
            ("account", account.key_thumbprint()),
            ("url", order.url()),
            ("key", &key),
            ("token", &token),
            ("response", &response),
        ]);
        let index = self.store.put(&path, &stored, replaced).await?;
        Ok(StoredOrder { order, key, index })
    }

    /// Lets the CA fetch the challenge that was stored at this index, once the nodes have it.
    async fn validate(&self, order: &mut Order, stored_at: Index) -> Result<(), SourceError> {
        let missing = self.feed.await_confirmations(stored_at).await;
        if let Some(node) = missing.first() {
            tracing::warn!(node, nodes = missing.len(), "not all nodes have confirmed the ACME challenge; going ahead");
        }
        if let Some(authorization) = order.authorizations().next().await {
            let mut authorization = authorization?;
            let is_pending = authorization.status == AuthorizationStatus::Pending;
            let challenge = authorization.challenge(ChallengeType::Http01);
            if let Some(mut challenge) =
                challenge.filter(|found| is_pending && found.status == ChallengeStatus::Pending)
            {
                challenge.set_ready().await?;
            }
        }
        match order.poll_ready(&POLLING).await {
            Ok(OrderStatus::Ready) => Ok(()),
            Err(error) if order.state().status != OrderStatus::Invalid => Err(error.into()),
            _ => Err(SourceError::Validation(failure(order).await.unwrap_or_else(|| "no reason given".to_owned()))),
        }
    }
}

fn order_path(host: &str) -> String {
    orders_prefix() + &segment(host)
}

/// The token and the response to it. `None` if the CA still trusts an earlier validation.
async fn challenge(order: &mut Order) -> Result<Option<(String, String)>, SourceError> {
    let mut authorizations = order.authorizations();
    let mut authorization = authorizations.next().await.ok_or(SourceError::NoChallenge)??;
    if authorization.status == AuthorizationStatus::Valid {
        return Ok(None);
    }
    let challenge = authorization.challenge(ChallengeType::Http01).ok_or(SourceError::NoChallenge)?;
    let is_base64url = challenge.token.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'));
    if !is_base64url || !(1..=TOKEN_BYTES_MAX).contains(&challenge.token.len()) {
        return Err(SourceError::NoChallenge);
    }
    Ok(Some((challenge.token.clone(), challenge.key_authorization().as_str().to_owned())))
}

/// What the CA says about a failed validation.
async fn failure(order: &mut Order) -> Option<String> {
    let mut authorizations = order.authorizations();
    let mut authorization = authorizations.next().await?.ok()?;
    let challenges = &authorization.refresh().await.ok()?.challenges;
    challenges.iter().find_map(|challenge| challenge.error.as_ref()?.detail.clone())
}
