//! The types of names in requests, and the only functions that join such a name with a namespace.
//!
//! The log and the catalog join a name and its namespace into one text: jobs and variables with a zero byte, services
//! and volumes with `@`, locks of variables with `/`. A separator that a client puts into the wrong part would name an
//! object of another namespace. Values of these types cannot do that, and `cargo xtask tidy` keeps handlers from
//! joining plain text.

use crate::request::origin::CONSUL_PREFIX;
use crate::request::params::ALL_NAMESPACES;
use catalog::Catalog;
use cluster_state::Variable;
use cluster_state::store::lock::variable_key;
use http_util::HttpError;
use model::JobId;
use model::namespace::{self, DEFAULT};
use serde::Deserialize;
use std::ops::Deref;
use std::sync::Arc;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidIdentifier {
    #[error("names must not contain a zero byte (%00)")]
    Name,
    #[error("namespace: {name:?} {reason}")]
    Namespace { name: String, reason: model::ValidationError },
}

impl From<InvalidIdentifier> for HttpError {
    fn from(error: InvalidIdentifier) -> Self {
        Self::bad_request(error.to_string())
    }
}

/// The name of a job, service or volume, or a variable's path, within a namespace. Handlers extract it as `Path<Name>`.
/// It may contain `@` and `/`, as keys are split where the namespace ends.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct Name(String);

impl TryFrom<String> for Name {
    type Error = InvalidIdentifier;

    fn try_from(text: String) -> Result<Self, InvalidIdentifier> {
        if text.contains('\0') { Err(InvalidIdentifier::Name) } else { Ok(Self(text)) }
    }
}

impl Deref for Name {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

/// A namespace's name without any separator, or [`ALL_NAMESPACES`], in which nothing is stored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NamespaceName(Option<Box<str>>);

impl NamespaceName {
    /// An empty text means `default`.
    pub fn parse(text: &str) -> Result<Self, InvalidIdentifier> {
        match text {
            "" | DEFAULT => return Ok(Self::default()),
            ALL_NAMESPACES => {}
            name => namespace::check_name(name)
                .map_err(|reason| InvalidIdentifier::Namespace { name: name.to_owned(), reason })?,
        }
        Ok(Self(Some(text.into())))
    }

    pub fn as_str(&self) -> &str {
        self.0.as_deref().unwrap_or(DEFAULT)
    }

    pub fn job_id(&self, name: &Name) -> JobId {
        JobId::new(self.as_str(), &**name)
    }

    /// The catalog's name for a service or volume.
    pub fn key(&self, name: &Name) -> String {
        namespace::key(self.as_str(), name).into_owned()
    }

    pub fn find_variable<'a>(&self, catalog: &'a Catalog, path: &Name) -> Option<&'a Arc<Variable>> {
        catalog.store().variable(self.as_str(), path)
    }

    /// The key that represents the lock of a variable.
    pub fn lock_key(&self, path: &Name) -> String {
        variable_key(self.as_str(), path)
    }
}

/// The key of a service that a stored job declares.
pub fn service_key_of(job: &JobId, service: &model::Service) -> String {
    namespace::key(job.namespace(), &service.name).into_owned()
}

/// Like [`NamespaceName::lock_key`], for a stored variable.
pub fn lock_key_of(variable: &Variable) -> String {
    variable_key(&variable.namespace, &variable.path)
}

/// Rejects a path with a zero byte before any permission is checked against it. KV keys belong to no namespace, and
/// their handlers validate them.
pub fn check_path(path: &str) -> Result<(), HttpError> {
    let is_key = path.strip_prefix(CONSUL_PREFIX).unwrap_or(path).starts_with("/v1/kv/");
    // A URL can contain the byte only in this form.
    if path.contains("%00") && !is_key {
        return Err(HttpError::bad_request(format!("invalid path: {}", InvalidIdentifier::Name)));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepted_names_stay_in_their_namespace() {
        let texts = ["", "default", "*", "web", "a@prod", "a\0prod", "prod/a", "@", "a@default"];
        let namespaces: Vec<_> = texts.iter().filter_map(|text| NamespaceName::parse(text).ok()).collect();
        let names: Vec<_> = texts.iter().filter_map(|text| Name::try_from((*text).to_owned()).ok()).collect();
        assert_eq!(namespaces.iter().map(NamespaceName::as_str).collect::<Vec<_>>(), [DEFAULT, DEFAULT, "*", "web"]);
        assert_eq!(names.len(), texts.len() - 1);
        for (namespace, name) in namespaces.iter().flat_map(|namespace| names.iter().map(move |name| (namespace, name)))
        {
            let parts = (namespace.as_str(), &**name);
            let logged = JobId::from_text(namespace.job_id(name).to_text());
            assert_eq!((logged.namespace(), logged.name()), parts);
            assert_eq!(namespace::split(&namespace.key(name)), parts);
            assert_eq!(
                namespace.lock_key(name)[cluster_state::store::lock::VARIABLE_LOCK_PREFIX.len()..].split_once('/'),
                Some(parts)
            );
        }
    }

    #[test]
    fn names_in_bodies_are_validated_as_well() {
        assert!(serde_json::from_str::<Name>(r#""web\u0000prod""#).unwrap_err().to_string().contains("zero byte"));
    }
}
