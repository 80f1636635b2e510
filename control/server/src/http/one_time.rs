//! One-time tokens, with which a link signs a browser in: whoever has a token asks for one, and the web interface
//! exchanges it for that token.
//!
//! They live in the memory of the server that was asked, because the cluster stores only digests of secrets.

use super::acl::{new_token, shown_token};
use super::answer::{Answer, HttpError, json};
use super::body::Whole;
use super::needs::denied;
use super::options::Options;
use crate::auth::acl::{Principal, new_secret};
use crate::clock;
use crate::raft::replica::ServerState;
use axum::Extension;
use axum::extract::State;
use http_util::read_body;
use model::acl::{AclChange, AclToken};
use model::{Command, Table};
use nomad_api::rfc3339;
use serde::Deserialize;
use serde_json::json as json_value;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// The route at which handlers get to see the caller's own secret.
pub(super) const CREATE: &str = "/v1/acl/token/onetime";

/// As in Nomad.
const VALID_FOR: Duration = Duration::from_secs(600);
/// How many may wait to be used at a time.
const WAITING_MAX: usize = 1 << 12;
/// How many of these may be of one holder, so that nobody takes the room of all others.
const WAITING_OF_ONE_MAX: usize = 1 << 4;
/// How long a browser stays signed in that a link of this machine's root has signed in.
const ROOT_SIGNED_IN_FOR: Duration = Duration::from_secs(12 * 3600);

/// The secret that the caller has shown.
#[derive(Clone)]
pub(super) struct OwnSecret(pub String);

/// Those that wait to be used, by digest.
#[derive(Default)]
pub(crate) struct OneTimeTokens(Mutex<HashMap<[u8; 32], Waiting>>);

struct Waiting {
    holder: Holder,
    until: Instant,
}

/// Who a one-time token signs in.
#[derive(Clone, Debug, PartialEq)]
enum Holder {
    /// Whoever has this secret.
    OfToken(String),
    /// Root of this machine, whose key is good for this server process alone. It gets a token.
    Root,
}

impl OneTimeTokens {
    /// Returns whether there was room.
    fn add(&self, one_time: &str, holder: Holder, now: Instant) -> bool {
        let mut waiting = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        waiting.retain(|_, token| token.until > now);
        let of_holder = waiting.values().filter(|token| token.holder == holder).count();
        let has_room = waiting.len() < WAITING_MAX && of_holder < WAITING_OF_ONE_MAX;
        if has_room {
            waiting.insert(pki::sha256(one_time.as_bytes()), Waiting { holder, until: now + VALID_FOR });
        }
        has_room
    }

    /// Who is signed in; told only once.
    fn take(&self, one_time: &str, now: Instant) -> Option<Holder> {
        let mut waiting = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let token = waiting.remove(&pki::sha256(one_time.as_bytes()))?;
        (token.until > now).then_some(token.holder)
    }
}

pub(super) async fn create(
    State(member): State<Arc<ServerState>>,
    own: Option<Extension<OwnSecret>>,
    options: Options,
) -> Answer {
    let (accessor, holder) = match (&options.caller.principal, own) {
        (Principal::Token(token), Some(Extension(OwnSecret(secret)))) => {
            (token.accessor.to_string(), Holder::OfToken(secret))
        }
        (Principal::Root, _) => (String::new(), Holder::Root),
        (Principal::Unrestricted, _) => return Err(HttpError::bad_request("ACL support disabled")),
        (Principal::Token(_) | Principal::Task(_) | Principal::Anonymous, _) => {
            return Err(denied(&options.caller, "a token of its own"));
        }
    };
    let one_time = new_secret();
    if !member.one_time.add(&one_time, holder, Instant::now()) {
        return Err(HttpError::internal("too many one-time tokens wait to be used; try again in ten minutes"));
    }
    let answer = json_value!({
        "OneTimeToken": {
            "OneTimeSecretID": one_time,
            "AccessorID": accessor,
            "ExpiresAt": rfc3339(clock::now().plus(VALID_FOR)),
            "CreateIndex": 0,
            "ModifyIndex": 0,
        },
    });
    Ok(json(&member, &options, member.snapshot().table_index(Table::Access), &answer))
}

#[derive(Deserialize)]
struct ExchangeBody {
    #[serde(rename = "OneTimeSecretID")]
    one_time: String,
}

pub(super) async fn exchange(State(member): State<Arc<ServerState>>, options: Options, body: Whole) -> Answer {
    let ExchangeBody { one_time } = read_body(&body)?;
    let gone = || {
        HttpError::forbidden(
            "this one-time token was used already, is older than ten minutes, or was made by another server; ask that \
             one, or make another token: `meshctl ui -authenticate`",
        )
    };
    let holder = member.one_time.take(&one_time, Instant::now()).ok_or_else(gone)?;
    let is_for_browser = holder == Holder::Root;
    let secret = match holder {
        Holder::OfToken(secret) => secret,
        Holder::Root => token_of_root(&member).await?,
    };
    let catalog = member.snapshot();
    let token = catalog.acl_token_by_digest(&pki::sha256(secret.as_bytes())).ok_or_else(gone)?;
    // The web interface deletes such a token when somebody signs out. Others are people's own.
    let answer = json_value!({ "Token": shown_token(&catalog, token, &secret), "MeshForBrowser": is_for_browser });
    Ok(json(&member, &options, catalog.table_index(Table::Access), &answer))
}

async fn token_of_root(member: &ServerState) -> Result<String, HttpError> {
    let secret = new_secret();
    let expires_at = clock::now().plus(ROOT_SIGNED_IN_FOR);
    let token = AclToken { expires_at, ..new_token(&secret, &format!("root of {}, in a browser", member.name), true) };
    member.propose(Command::ChangeAcl(AclChange::AddToken(token))).await?;
    Ok(secret)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_one_time_token_is_good_once_and_not_for_long() {
        let (tokens, now) = (OneTimeTokens::default(), Instant::now());
        let holder = Holder::OfToken("s".to_owned());
        assert!(tokens.add("a", holder.clone(), now) && tokens.add("b", Holder::Root, now));
        assert_eq!(tokens.take("a", now), Some(holder));
        assert_eq!(tokens.take("a", now), None);
        assert_eq!(tokens.take("b", now + VALID_FOR), None);
    }

    #[test]
    fn only_so_many_wait() {
        let (tokens, now) = (OneTimeTokens::default(), Instant::now());
        let holder = |number: usize| Holder::OfToken((number / WAITING_OF_ONE_MAX).to_string());
        assert!((0..WAITING_MAX).all(|number| tokens.add(&number.to_string(), holder(number), now)));
        assert!(!tokens.add("x", Holder::Root, now));
        assert!(tokens.add("x", Holder::Root, now + VALID_FOR), "the others have expired");
    }

    #[test]
    fn nobody_takes_the_room_of_others() {
        let (tokens, now) = (OneTimeTokens::default(), Instant::now());
        let greedy = Holder::OfToken("s".to_owned());
        assert!((0..WAITING_OF_ONE_MAX).all(|number| tokens.add(&number.to_string(), greedy.clone(), now)));
        assert!(!tokens.add("x", greedy.clone(), now));
        assert!(tokens.add("x", Holder::Root, now));
        assert_eq!(tokens.take("0", now), Some(greedy.clone()));
        assert!(tokens.add("y", greedy, now), "one was used");
    }
}
