//! Intentions by path, method and header.
//!
//! The proxy forwards a request unchanged and cannot know how the instance will read it. So a `deny` applies if any
//! reading matches, and an `allow` only if all do.

use super::matcher::Certainty;
use super::path::Readings;
use super::{HttpMatch, Request};
use crate::error::{EntryError, each, require};
use crate::schema::{self, tables};
use crate::spec::typed;
use model::ConfigEntry;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// What one source may request from a destination. The first permission that applies decides.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Permissions(Vec<Permission>);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Permission {
    #[serde(rename = "Action")]
    action: String,
    #[serde(rename = "HTTP")]
    http: HttpMatch,
}

impl Permissions {
    /// Reads the JSON that the catalog keeps for an intention.
    pub fn parse(stored: &str) -> Result<Self, EntryError> {
        serde_json::from_str(stored).map_err(|error| EntryError::Unreadable(error.to_string()))
    }

    /// Validates permissions as a client has written them, and returns the JSON for the catalog.
    pub fn to_stored(written: Value) -> Result<String, EntryError> {
        const FIELD: &str = "Permissions";
        let canonical = schema::canonical(written, tables::PERMISSIONS, FIELD)?;
        typed::<Self>(&canonical)?.check(FIELD)?;
        let stored = canonical.to_string();
        if stored.len() > ConfigEntry::BYTES_MAX {
            return Err(EntryError::TooLarge { bytes_max: ConfigEntry::BYTES_MAX });
        }
        Ok(stored)
    }

    /// `default` is the verdict if no permission applies.
    pub fn allows(&self, request: &impl Request, default: bool) -> bool {
        self.decide(request).map_or(default, |(_, allow)| allow)
    }

    /// The index of the permission that decides, and whether it allows the request.
    pub fn decide(&self, request: &impl Request) -> Option<(usize, bool)> {
        let readings = Readings::of(request.path());
        self.0.iter().enumerate().find_map(|(index, permission)| {
            let allow = permission.action == "allow";
            let certainty = if allow { Certainty::Certainly } else { Certainty::Possibly };
            permission.http.applies(request, &readings, certainty).then_some((index, allow))
        })
    }

    pub(crate) fn check(&self, at: &str) -> Result<(), EntryError> {
        each(at, &self.0, |at, permission| {
            require(!permission.action.is_empty(), &format!("{at}.Action"), "is required; set it to allow or deny")?;
            let field = format!("{at}.HTTP");
            require(permission.http != HttpMatch::default(), &field, "needs a path, Methods or a Header")?;
            permission.http.check(&field)
        })
    }
}
