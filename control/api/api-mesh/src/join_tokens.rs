//! Join tokens, with which servers, agents and other regions enroll.

use api_core::request::AppState;
use api_core::request::body::RequestBody;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, json_response};
use axum::extract::{Path, State};
use cluster_state::{Command, JoinToken, Table};
use http_util::{parse_duration, read_body};
use model::{Index, Role};
use nomad_api::replies;
use serde::Deserialize;
use serde_json::Value;
use server::TokenRequest;
use std::time::Duration;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct TokenBody {
    role: String,
    #[serde(default)]
    uses: Option<u32>,
    /// Nanoseconds, or a duration such as `1h`.
    #[serde(default, rename = "TTL")]
    ttl: Option<Value>,
}

const TOKEN_TTL_DEFAULT: Duration = Duration::from_secs(3600);

/// Creates a join token. Its text is shown only in this response and not stored.
pub(crate) async fn create(State(state): AppState, options: QueryOptions, body: RequestBody) -> ApiResult {
    let request = token_request(read_body(&body)?)?;
    if request.role == Role::Region {
        state.regions().check_own_name()?;
    }

    let (text, record) = state.pki().create_join_token(request).await?;
    let response = replies::JoinTokenResponse {
        id: JoinToken::id_of(&record.digest),
        token: text,
        role: record.role.as_str().to_owned(),
        uses: record.uses_left,
        expires_at: nomad_api::rfc3339(record.expires_at),
        servers: if record.role == Role::Region { state.regions().advertised_addresses() } else { Vec::new() },
    };
    Ok(json_response(&state, &options, Index::default(), &response))
}

pub(crate) async fn list(State(state): AppState, options: QueryOptions) -> ApiResult {
    let catalog = options.wait_for_tables(&state, &[Table::Tokens]).await?;
    let stub = |token: &JoinToken| replies::JoinTokenStub {
        id: JoinToken::id_of(&token.digest),
        role: token.role.as_str().to_owned(),
        uses: token.uses_left,
        expires_at: nomad_api::rfc3339(token.expires_at),
    };
    let tokens: Vec<_> = catalog.cluster().usable_join_tokens(server::clock::now()).map(stub).collect();
    Ok(json_response(&state, &options, catalog.table_index(Table::Tokens), &tokens))
}

pub(crate) async fn revoke(State(state): AppState, Path(id): Path<String>, options: QueryOptions) -> ApiResult {
    let catalog = options.wait_for_tables(&state, &[]).await?;
    let mut digests = catalog.cluster().usable_join_tokens(server::clock::now()).map(|token| token.digest);
    let digest = digests.find(|digest| JoinToken::id_of(digest) == id).ok_or_else(|| {
        HttpError::not_found("join token not found: it may be spent or expired; see `meshctl token list`")
    })?;
    let index = state.propose(Command::RevokeToken { digest }).await?.index;
    Ok(json_response(&state, &options, index, &Value::Null))
}

fn token_request(body: TokenBody) -> Result<TokenRequest, HttpError> {
    let role = match body.role.as_str() {
        "server" => Role::Server,
        "agent" => Role::Agent,
        "region" => Role::Region,
        other => {
            return Err(HttpError::bad_request(format!("invalid Role `{other}`: expected server, agent or region")));
        }
    };
    let ttl = match body.ttl {
        None | Some(Value::Null) => TOKEN_TTL_DEFAULT,
        Some(value) => parse_ttl(&value).ok_or_else(|| {
            HttpError::bad_request(format!("invalid TTL `{value}`: expected a duration such as \"1h\""))
        })?,
    };
    if ttl.is_zero() {
        return Err(HttpError::bad_request("invalid TTL: must be greater than zero"));
    }
    match body.uses.unwrap_or(1) {
        0 => Err(HttpError::bad_request("invalid Uses: must be at least 1")),
        uses => Ok(TokenRequest { role, uses, ttl: Some(ttl) }),
    }
}

fn parse_ttl(value: &Value) -> Option<Duration> {
    match value {
        Value::String(text) => parse_duration(text),
        Value::Number(nanos) => nanos.as_u64().map(Duration::from_nanos),
        _ => None,
    }
}
