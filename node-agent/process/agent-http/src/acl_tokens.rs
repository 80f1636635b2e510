//! The agent's own Consul tokens: those of its configuration, and those that `/v1/agent/token` has set since.

use super::ApiState;
use agent_core::node::store::{Store, StoreError};
use axum::body::Bytes;
use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use config::{AclConfig, ConsulTokens};
use consul_api::acl::AgentToken;
use http_util::HttpError;
use model::acl::{Api, check_secret};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use tokio::sync::watch;

const DEFAULT: &str = "default";
const DNS: &str = "dns";
const RECOVERY: &str = "agent_recovery";
const REGISTRATION: &str = "config_file_service_registration";

pub struct AgentTokens {
    /// Secrets by their kind. An empty one hides the configured one.
    current: watch::Sender<BTreeMap<String, String>>,
    /// The token for DNS.
    dns: watch::Sender<Option<String>>,
    /// Where the tokens that were set through the API are kept, if the configuration asks for that. The lock orders the
    /// changes.
    store: Mutex<Option<Store>>,
}

impl AgentTokens {
    /// As in Consul, a stored token wins over a configured one.
    pub fn load(config: &AclConfig, store: &Store) -> Result<Self, StoreError> {
        let store = (config.persist_tokens == Some(true)).then(|| store.clone());
        let stored = store.as_ref().map(Store::acl_tokens).transpose()?.unwrap_or_default();
        let tokens = Self { store: Mutex::new(store), ..Self::configured(&config.tokens) };
        stored.into_iter().for_each(|(kind, secret)| tokens.replace(kind, secret));
        Ok(tokens)
    }

    pub fn configured(config: &ConsulTokens) -> Self {
        let tokens = Self { current: watch::Sender::default(), dns: watch::Sender::default(), store: Mutex::default() };
        for (kind, secret) in [(DEFAULT, &config.default), (DNS, &config.dns), (RECOVERY, &config.agent_recovery)] {
            secret.iter().for_each(|secret| tokens.replace(kind.to_owned(), secret.clone()));
        }
        tokens
    }

    pub fn watch_dns_token(&self) -> watch::Receiver<Option<String>> {
        self.dns.subscribe()
    }

    /// Gives the default token to a request that has none.
    pub fn with_default(&self, request: Request) -> Request {
        with_token(request, self.get(DEFAULT))
    }

    /// The same for a request of the DNS resolver.
    pub fn with_dns(&self, request: Request) -> Request {
        with_token(request, self.dns.borrow().clone())
    }

    pub fn default_token(&self) -> Option<String> {
        self.get(DEFAULT)
    }

    /// For the definitions in configuration files that have no token.
    pub fn registration_token(&self) -> Option<String> {
        self.get(REGISTRATION)
    }

    pub fn is_recovery(&self, secret: &str) -> bool {
        // Digests are compared, so that the time taken reveals nothing about the secret.
        self.get(RECOVERY).is_some_and(|own| pki::sha256(own.as_bytes()) == pki::sha256(secret.as_bytes()))
    }

    fn get(&self, kind: &str) -> Option<String> {
        self.current.borrow().get(kind).filter(|secret| !secret.is_empty()).cloned()
    }

    /// Blocks on disk I/O.
    fn set(&self, kind: &str, secret: String) -> Result<(), StoreError> {
        let store = self.store.lock();
        if let Some(store) = store.as_ref() {
            let mut stored = store.acl_tokens()?;
            stored.insert(kind.to_owned(), secret.clone());
            store.save_acl_tokens(&stored)?;
        }
        self.replace(kind.to_owned(), secret);
        Ok(())
    }

    fn replace(&self, kind: String, secret: String) {
        self.current.send_modify(|current| drop(current.insert(kind, secret)));
        let fresh = self.get(DNS).or_else(|| self.get(DEFAULT));
        self.dns.send_if_modified(|current| std::mem::replace(current, fresh.clone()) != fresh);
    }
}

fn with_token(request: Request, fallback: Option<String>) -> Request {
    let Some(fallback) = fallback else { return request };
    let (mut parts, body) = request.into_parts();
    let secret = http_util::take_token(&mut parts).unwrap_or(fallback);
    http_util::set_token(&mut parts, &secret);
    Request::from_parts(parts, body)
}

pub(super) async fn set(State(agent): State<ApiState>, Path(name): Path<String>, body: Bytes) -> Result<(), HttpError> {
    if !agent.authorizer.is_acl_enabled(Api::Consul) {
        return Err(HttpError::new(StatusCode::UNAUTHORIZED, "ACL support disabled"));
    }
    let invalid = |reason: &str| HttpError::bad_request(format!("Request decode failed: {reason}"));
    let AgentToken { token } = http_util::read_body(&body).map_err(|error| invalid(error.text()))?;
    if !token.is_empty() {
        check_secret(&token).map_err(|error| invalid(&format!("invalid Token: {error}")))?;
    }
    let kind = match name.as_str() {
        "default" | "acl_token" => DEFAULT,
        DNS => DNS,
        REGISTRATION => REGISTRATION,
        "agent_recovery" | "agent_master" | "acl_agent_master_token" => RECOVERY,
        // Consul's agents present these to servers. Ours present their certificates, which allow all that they need.
        "agent" | "acl_agent_token" | "replication" | "acl_replication_token" => {
            tracing::info!(kind = name, "not storing an ACL token that this agent does not need");
            return Ok(());
        }
        _ => {
            let expected = "expected default, dns, agent or agent_recovery";
            return Err(HttpError::not_found(format!("Token {name:.80?} is unknown; {expected}")));
        }
    };
    let stored = tokio::task::spawn_blocking(move || agent.authorizer.tokens().set(kind, token)).await;
    let failed = |error: &dyn std::fmt::Display| HttpError::internal(format!("failed to store the token: {error}"));
    stored.map_err(|error| failed(&error))?.map_err(|error| failed(&error))?;
    tracing::info!(kind, "updated an ACL token of this agent");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::body::Body;

    fn token_sent(tokens: &AgentTokens, target: &str) -> Option<String> {
        let request = tokens.with_default(Request::get(target).body(Body::empty()).unwrap());
        http_util::take_token(&mut request.into_parts().0)
    }

    #[test]
    fn the_default_token_stands_in_for_a_missing_one_and_for_that_of_dns() {
        let tokens =
            AgentTokens::configured(&ConsulTokens { default: Some("a".to_owned()), ..ConsulTokens::default() });
        let dns = tokens.watch_dns_token();
        assert_eq!(token_sent(&tokens, "/v1/kv/x").as_deref(), Some("a"));
        assert_eq!(token_sent(&tokens, "/v1/kv/x?token=own").as_deref(), Some("own"));
        assert_eq!(dns.borrow().as_deref(), Some("a"));
        tokens.set(DNS, "b".to_owned()).unwrap();
        tokens.set(DEFAULT, String::new()).unwrap();
        assert_eq!((token_sent(&tokens, "/v1/kv/x"), dns.borrow().as_deref()), (None, Some("b")));
        assert!(!tokens.is_recovery("") && !tokens.is_recovery("b"));
    }

    #[test]
    fn tokens_outlast_a_restart_only_with_persistence() {
        for (persist_tokens, expected) in [(None, "configured"), (Some(true), "set")] {
            let dir = tempfile::tempdir().unwrap();
            let store = Store::open(&dir.path().join("state")).unwrap();
            let tokens = ConsulTokens { default: Some("configured".to_owned()), ..ConsulTokens::default() };
            let config = AclConfig { persist_tokens, tokens, ..AclConfig::default() };
            AgentTokens::load(&config, &store).unwrap().set(DEFAULT, "set".to_owned()).unwrap();
            assert_eq!(token_sent(&AgentTokens::load(&config, &store).unwrap(), "/").as_deref(), Some(expected));
        }
    }
}
