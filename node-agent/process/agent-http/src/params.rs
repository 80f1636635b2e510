//! Query parameters of a request.

use agent_allocs::fs::logs::Origin;
use axum::Json;
use axum::extract::{FromRequestParts, Query};
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use http_util::HttpError;
use model::AllocId;
use ordered::CollectMap;
use serde::Serialize;
use std::collections::BTreeMap;

pub type HttpResult = Result<Response, HttpError>;

pub struct QueryParams(BTreeMap<String, String>);

impl<S: Send + Sync> FromRequestParts<S> for QueryParams {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, HttpError> {
        let query = Query::<Vec<(String, String)>>::from_request_parts(parts, state).await;
        let Query(pairs) = query.map_err(|error| HttpError::bad_request(error.body_text()))?;
        Ok(Self(pairs.into_iter().collect_map()))
    }
}

impl QueryParams {
    /// The parameter's value; an empty one counts as absent.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// Parses a boolean as Go does.
    pub fn flag(&self, name: &str, default: bool) -> Result<bool, HttpError> {
        let Some(text) = self.get(name) else { return Ok(default) };
        http_util::parse_bool(text)
            .ok_or_else(|| HttpError::bad_request(format!("invalid {name} `{text}`: expected true or false")))
    }

    pub fn number(&self, name: &str) -> Result<Option<u64>, HttpError> {
        let invalid =
            |text: &str| HttpError::bad_request(format!("invalid {name} `{text}`: expected a non-negative integer"));
        self.get(name).map(|text| text.parse().map_err(|_| invalid(text))).transpose()
    }

    /// Maximum number of bytes. Nomad's clients send 0 or -1 for no limit.
    pub fn limit(&self) -> Result<u64, HttpError> {
        let invalid = |text: &str| HttpError::bad_request(format!("invalid limit `{text}`: expected an integer"));
        let limit: Option<i64> = self.get("limit").map(|text| text.parse().map_err(|_| invalid(text))).transpose()?;
        Ok(limit.filter(|limit| *limit > 0).map_or(u64::MAX, i64::unsigned_abs))
    }

    pub fn origin(&self) -> Result<Origin, HttpError> {
        let offset = self.number("offset")?.unwrap_or(0);
        match (self.get("origin"), self.number("lines")?) {
            // Not part of Nomad's API, whose clients estimate the length of lines.
            (Some("end"), Some(lines)) => Ok(Origin::Lines(lines)),
            (None | Some("start"), _) => Ok(Origin::Start(offset)),
            (Some("end"), None) => Ok(Origin::End(offset)),
            (Some(other), _) => Err(HttpError::bad_request(format!("origin must be start or end, not `{other}`"))),
        }
    }

    /// The number of a log file and an offset in it, as a frame gave them. Not part of Nomad's API.
    pub fn resume(&self) -> Result<Option<(u64, u64)>, HttpError> {
        let parse = |text: &str| {
            let position = text.split_once('.').and_then(|(file, offset)| file.parse().ok().zip(offset.parse().ok()));
            position.ok_or_else(|| {
                HttpError::bad_request(format!("invalid resume `{text}`: expected FILE.OFFSET, such as 0.512"))
            })
        };
        self.get("resume").map(parse).transpose()
    }
}

pub fn alloc_id(text: &str) -> Result<AllocId, HttpError> {
    let invalid = || HttpError::bad_request(format!("invalid allocation id `{text}`: expected a full UUID"));
    text.parse::<uuid::Uuid>().map(AllocId).map_err(|_| invalid())
}

pub fn json(value: &impl Serialize) -> HttpResult {
    let value = serde_json::to_value(value).map_err(|error| HttpError::internal(error.to_string()))?;
    Ok(Json(value).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn params(pairs: &[(&str, &str)]) -> QueryParams {
        QueryParams(pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect())
    }

    #[test]
    fn invalid_values_are_named() {
        assert!(
            params(&[("follow", "yes")]).flag("follow", false).unwrap_err().text().starts_with("invalid follow `yes`")
        );
        assert!(params(&[("offset", "-1")]).number("offset").unwrap_err().text().starts_with("invalid offset `-1`"));
        assert!(params(&[("origin", "middle")]).origin().unwrap_err().text().ends_with("not `middle`"));
        assert_eq!(params(&[("origin", "end"), ("offset", "7")]).origin(), Ok(Origin::End(7)));
        assert_eq!(params(&[("follow", "")]).flag("follow", true), Ok(true));
    }

    #[test]
    fn a_limit_below_one_is_none() {
        for (text, limit) in [("", u64::MAX), ("-1", u64::MAX), ("0", u64::MAX), ("7", 7)] {
            assert_eq!(params(&[("limit", text)]).limit(), Ok(limit), "{text}");
        }
        assert!(params(&[("limit", "all")]).limit().unwrap_err().text().starts_with("invalid limit `all`"));
    }
}
