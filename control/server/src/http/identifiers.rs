//! Validates the names in a request's URL, before any permission is checked against them.
//!
//! The log and the catalog join a name and its namespace into one text: jobs and variables with a zero byte, services and
//! volumes with `@`. A separator that a client puts into the wrong part would name an object of another namespace.

use super::answer::HttpError;
use super::needs::CONSULS;
use super::options::EVERYWHERE;
use model::namespace;

/// Refuses a path with a zero byte. Keys belong to no namespace, and their handlers validate them.
pub(super) fn check_path(path: &str) -> Result<(), HttpError> {
    let is_key = path.strip_prefix(CONSULS).unwrap_or(path).starts_with("/v1/kv/");
    // A URL can contain the byte only in this form.
    if path.contains("%00") && !is_key {
        return Err(HttpError::bad_request("invalid path: names must not contain a zero byte (%00)"));
    }
    Ok(())
}

pub(super) fn check_namespace(name: &str) -> Result<(), HttpError> {
    if name == EVERYWHERE {
        return Ok(());
    }
    namespace::check_name(name).map_err(|reason| HttpError::bad_request(format!("namespace: {name:?} {reason}")))
}
