//! Errors as Nomad's clients expect them: with Nomad's words first, and in compatibility mode with its status.

use api_core::request::params::QueryOptions;
use api_core::response::HttpError;
use axum::http::StatusCode;
use cluster_state::Refusal;
use model::Index;
use server::raft::ProposeError;

/// An error of a request that Nomad's servers reject after its HTTP layer has accepted it. Those have the status 500,
/// whoever is at fault.
pub(crate) fn rejected(options: &QueryOptions, error: HttpError) -> HttpError {
    let causes = [StatusCode::BAD_REQUEST, StatusCode::NOT_FOUND, StatusCode::CONFLICT, StatusCode::PAYLOAD_TOO_LARGE];
    if options.compatibility_mode && causes.contains(&error.status()) {
        HttpError::internal(error.text())
    } else {
        error
    }
}

/// [`rejected`] for an invalid request.
pub(crate) fn invalid(options: &QueryOptions, text: impl Into<String>) -> HttpError {
    rejected(options, HttpError::bad_request(text))
}

/// Puts Nomad's words before the error's text.
pub(crate) fn prefixed(words: &str, error: &HttpError) -> HttpError {
    HttpError::new(error.status(), format!("{words}: {}", error.text()))
}

/// Puts Nomad's words before the text of an error that says that something does not exist.
pub(crate) fn if_not_found(words: &str, error: HttpError) -> HttpError {
    if error.status() == StatusCode::NOT_FOUND { prefixed(words, &error) } else { error }
}

/// In compatibility mode, the records of an unknown object are an empty list.
pub(crate) fn or_none<T>(options: &QueryOptions, found: Result<T, HttpError>) -> Result<Option<T>, HttpError> {
    match found {
        Err(error) if options.compatibility_mode && error.status() == StatusCode::NOT_FOUND => Ok(None),
        other => other.map(Some),
    }
}

/// Nomad repeats the id of a path in the request's body. In compatibility mode, the two must not differ.
pub(crate) fn check_same_id(options: &QueryOptions, path: &str, body: &str, words: &str) -> Result<(), HttpError> {
    if options.compatibility_mode && !body.is_empty() && body != path {
        return Err(HttpError::bad_request(format!("{words}: the body has {body:?}, and the URL {path:?}")));
    }
    Ok(())
}

/// [`rejected`] for a command that failed.
pub(crate) fn refused(options: &QueryOptions, error: ProposeError) -> HttpError {
    let text = match &error {
        ProposeError::Refused(refusal) => nomads_words(refusal),
        _ => None,
    };
    let error = HttpError::from(error);
    rejected(options, if let Some(text) = text { HttpError::new(error.status(), text) } else { error })
}

fn nomads_words(refusal: &Refusal) -> Option<String> {
    match refusal {
        Refusal::JobIndexConflict { expected: Index(0), .. } => {
            Some("Enforcing job modify index 0: job already exists; review it and plan again".to_owned())
        }
        Refusal::JobIndexConflict { expected, current: Index(0), .. } => {
            Some(format!("Enforcing job modify index {expected}: job does not exist; plan again"))
        }
        Refusal::NodeDraining { .. } => {
            Some(format!("can not set node's scheduling eligibility to eligible while it is draining: {refusal}"))
        }
        _ => None,
    }
}
