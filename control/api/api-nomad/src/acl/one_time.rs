//! One-time tokens, which let a link sign a browser in: the holder of an ACL token creates one, and the web interface
//! exchanges it for that token.
//!
//! They are kept in the memory of the server that created them, because the cluster may store only digests of secrets.

use super::tokens::new_token;
use api_core::request::AppState;
use api_core::request::body::RequestBody;
use api_core::request::denial::permission_denied;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, json_response};
use api_core::tokens::{CallerSecret, NewSecret};
use api_core::views::tokens::to_nomad_token;
use axum::Extension;
use axum::extract::State;
use cluster_state::acl::{AclChange, AclToken};
use cluster_state::{Command, Table};
use http_util::read_body;
use nomad_api::replies;
use nomad_api::rfc3339;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;
use server::ServerState;
use server::auth::acl::Principal;
use server::auth::acl::new_secret;
use server::clock;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

pub const CREATE_PATH: &str = "/v1/acl/token/onetime";

/// As in Nomad.
const TTL: Duration = Duration::from_secs(600);
/// Maximum number of unused tokens.
const PENDING_MAX: usize = 1 << 12;
/// Maximum number of unused tokens per holder, so that one holder cannot exhaust the limit.
const PENDING_PER_HOLDER_MAX: usize = 1 << 4;
/// Lifetime of the ACL token that is created for a browser that the local root signs in.
const ROOT_TOKEN_TTL: Duration = Duration::from_secs(12 * 3600);

/// Unused one-time tokens, by digest.
#[derive(Default)]
pub struct OneTimeTokens(Mutex<HashMap<[u8; 32], PendingToken>>);

struct PendingToken {
    holder: Holder,
    deadline: Instant,
}

/// The principal that a one-time token stands for.
#[derive(Clone, Debug, PartialEq)]
enum Holder {
    /// The ACL token with this secret.
    Token(String),
    /// The local root, whose key is valid only for this server process. The exchange creates an ACL token for it.
    Root,
}

impl OneTimeTokens {
    /// Returns false if a limit is reached.
    fn add(&self, one_time: &str, holder: Holder, now: Instant) -> bool {
        let mut pending = self.0.lock();
        pending.retain(|_, token| token.deadline > now);
        let holder_count = pending.values().filter(|token| token.holder == holder).count();
        let has_capacity = pending.len() < PENDING_MAX && holder_count < PENDING_PER_HOLDER_MAX;
        if has_capacity {
            pending.insert(pki::sha256(one_time.as_bytes()), PendingToken { holder, deadline: now + TTL });
        }
        has_capacity
    }

    /// Consumes the token and returns its holder.
    fn take(&self, one_time: &str, now: Instant) -> Option<Holder> {
        let mut pending = self.0.lock();
        let token = pending.remove(&pki::sha256(one_time.as_bytes()))?;
        (token.deadline > now).then_some(token.holder)
    }
}

pub(crate) async fn create(
    State(state): AppState,
    Extension(tokens): Extension<Arc<OneTimeTokens>>,
    CallerSecret(caller_secret): CallerSecret,
    options: QueryOptions,
) -> ApiResult {
    // The exchange returns the caller's token with its secret, so the secret is kept until then.
    let (accessor, holder) = match (&options.caller.principal, caller_secret) {
        (Principal::Token(token), Some(secret)) => (token.accessor.to_string(), Holder::Token(secret)),
        (Principal::Root, _) => (String::new(), Holder::Root),
        (Principal::Unrestricted, _) => return Err(HttpError::bad_request("ACL support disabled")),
        (Principal::Token(_) | Principal::ConsulToken(_) | Principal::Task(_) | Principal::Anonymous, _) => {
            return Err(permission_denied(&options.caller, "an ACL token"));
        }
    };

    let one_time = new_secret();
    if !tokens.add(&one_time, holder, Instant::now()) {
        return Err(HttpError::internal("too many unused one-time tokens; try again in ten minutes"));
    }

    // Nothing is written to the log, so the response has the table's current index.
    let index = state.snapshot().table_index(Table::Access);
    let response = replies::OneTimeTokenResponse {
        index: index.0,
        one_time_token: replies::OneTimeToken {
            one_time_secret_id: one_time,
            accessor_id: accessor,
            expires_at: rfc3339(clock::now().plus(TTL)),
            create_index: index.0,
            modify_index: index.0,
        },
    };
    Ok(json_response(&state, &options, index, &response))
}

#[derive(Deserialize)]
struct ExchangeBody {
    #[serde(rename = "OneTimeSecretID")]
    one_time: String,
}

pub(crate) async fn exchange(
    State(state): AppState,
    Extension(tokens): Extension<Arc<OneTimeTokens>>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let ExchangeBody { one_time } = read_body(&body)?;
    let invalid = || {
        HttpError::forbidden(
            "Permission denied: invalid one-time token: it was already used, is older than ten minutes, or was created by another \
             server; use that server, or create a new token with `meshctl ui -authenticate`",
        )
    };
    let holder = tokens.take(&one_time, Instant::now()).ok_or_else(invalid)?;

    // The web interface deletes a token that was created for it when the user signs out, but no other token.
    let is_for_browser = holder == Holder::Root;
    let secret = match holder {
        Holder::Token(secret) => secret,
        Holder::Root => create_root_token(&state).await?,
    };

    // The ACL token may have been deleted since the one-time token was created.
    let catalog = state.snapshot();
    let token = catalog.acl().token_by_digest(&pki::sha256(secret.as_bytes())).ok_or_else(invalid)?;

    let token = to_nomad_token(&catalog, token, &secret);
    let index = catalog.table_index(Table::Access);
    let response = json!({ "Token": token, "Index": index.0, "MeshForBrowser": is_for_browser });
    Ok(json_response(&state, &options, index, &response))
}

async fn create_root_token(state: &ServerState) -> Result<String, HttpError> {
    let secret = NewSecret::new(state, "SecretID", String::new())?;
    let expires_at = clock::now().plus(ROOT_TOKEN_TTL);
    let token = AclToken { expires_at, ..new_token(&secret, &format!("root of {}, in a browser", state.name())) };
    state.propose(Command::ChangeAcl(AclChange::AddToken(token))).await?;
    Ok(secret.text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_time_token_is_single_use_and_expires() {
        let tokens = OneTimeTokens::default();
        let now = Instant::now();
        let holder = Holder::Token("s".to_owned());
        assert!(tokens.add("a", holder.clone(), now) && tokens.add("b", Holder::Root, now));
        assert_eq!(tokens.take("a", now), Some(holder));
        assert_eq!(tokens.take("a", now), None);
        assert_eq!(tokens.take("b", now + TTL), None);
    }

    #[test]
    fn pending_tokens_are_limited() {
        let tokens = OneTimeTokens::default();
        let now = Instant::now();
        let holder = |number: usize| Holder::Token((number / PENDING_PER_HOLDER_MAX).to_string());
        assert!((0..PENDING_MAX).all(|number| tokens.add(&number.to_string(), holder(number), now)));
        assert!(!tokens.add("x", Holder::Root, now));
        assert!(tokens.add("x", Holder::Root, now + TTL), "the others have expired");
    }

    #[test]
    fn pending_tokens_are_limited_per_holder() {
        let tokens = OneTimeTokens::default();
        let now = Instant::now();
        let greedy = Holder::Token("s".to_owned());
        assert!((0..PENDING_PER_HOLDER_MAX).all(|number| tokens.add(&number.to_string(), greedy.clone(), now)));
        assert!(!tokens.add("x", greedy.clone(), now));
        assert!(tokens.add("x", Holder::Root, now));
        assert_eq!(tokens.take("0", now), Some(greedy.clone()));
        assert!(tokens.add("y", greedy, now), "one was used");
    }
}
