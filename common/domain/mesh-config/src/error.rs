//! Why an entry is refused: by itself, or together with the others.

use crate::kind::Kind;
use crate::protocol::Protocol;
use thiserror::Error;

/// An entry is invalid by itself.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum EntryError {
    #[error("line {line}, column {column}: {reason}")]
    Syntax { line: usize, column: usize, reason: String },
    /// `field` is a path such as `Routes[0].Match`.
    #[error("{field}: {reason}")]
    Field { field: String, reason: String },
    #[error("{field}: invalid config key; expected one of {}", .known.join(", "))]
    UnknownField { field: String, known: Vec<&'static str> },
    #[error("config entry exceeds the limit of {} KiB; shorten it", .bytes_max >> 10)]
    TooLarge { bytes_max: usize },
    #[error("failed to read config entry: {0}")]
    Unreadable(String),
}

/// The entries of a service, and those that they refer to, give no discovery chain.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ChainError {
    #[error("{origin}: service {service:?} does not have a subset named {subset:?}; define it in its service-resolver")]
    MissingSubset { origin: String, service: String, subset: String },
    #[error("{origin}: detected circular resolver redirect: [{}]; remove one of them", .path.join(" -> "))]
    CircularRedirect { origin: String, path: Vec<String> },
    #[error("{origin}: detected circular reference: [{}]; remove one of these splits", .path.join(" -> "))]
    CircularSplit { origin: String, path: Vec<String> },
    #[error(
        "{origin}: discovery chain {chain:?} uses inconsistent protocols; service {service:?} has \"{found}\" which \
         is not \"{expected}\"; give them the same Protocol in their service-defaults"
    )]
    InconsistentProtocols { origin: String, chain: String, service: String, found: Protocol, expected: Protocol },
    #[error(
        "discovery chain {chain:?} uses a protocol \"tcp\" that does not permit advanced routing or splitting \
         behavior; its service-defaults need the Protocol http, http2 or grpc"
    )]
    NotHttp { chain: String },
    #[error("discovery chain {chain:?} exceeds the limit of {max} {what}; simplify its entries")]
    TooLarge { chain: String, max: usize, what: &'static str },
}

/// A change would leave entries that do not fit together.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum GraphError {
    #[error(transparent)]
    Chain(#[from] ChainError),
    #[error(
        "service-intentions {service:?}, Permissions: service {service:?} has protocol \"tcp\", which is incompatible \
         with L7 intentions permissions; its service-defaults need the Protocol http, http2 or grpc"
    )]
    PermissionsNeedHttp { service: String },
    #[error(
        "ingress-gateway {gateway:?}, Listeners[{listener}].Protocol: service {service:?} has protocol \"{found}\", \
         which does not match defined listener protocol \"{expected}\"; make the two the same"
    )]
    ListenerProtocol { gateway: String, listener: usize, service: String, found: Protocol, expected: Protocol },
    #[error(
        "MutualTLSMode: cannot set MutualTLSMode=permissive in {kind} {name:?}; first set \
         AllowEnablingPermissiveMutualTLS = true in the `mesh` entry"
    )]
    PermissiveNotAllowed { kind: Kind, name: String },
    #[error("all discovery chains together exceed the limit of {} MiB; delete or simplify entries", .bytes_max >> 20)]
    TooLarge { bytes_max: usize },
}

impl EntryError {
    /// Whether the input is no entry of a known kind at all, rather than one with an invalid value.
    pub fn is_malformed(&self) -> bool {
        !matches!(self, Self::Field { field, .. } if field != "Kind")
    }
}

pub(crate) fn invalid<T>(field: impl Into<String>, reason: impl Into<String>) -> Result<T, EntryError> {
    Err(EntryError::Field { field: field.into(), reason: reason.into() })
}

/// Refuses the field unless the rule holds.
pub(crate) fn require(holds: bool, field: &str, reason: &str) -> Result<(), EntryError> {
    if holds { Ok(()) } else { invalid(field, reason) }
}

/// Checks the items of a list. `check` gets the path of each.
pub(crate) fn each<'a, T>(
    field: &str,
    items: &'a [T],
    mut check: impl FnMut(&str, &'a T) -> Result<(), EntryError>,
) -> Result<(), EntryError> {
    items.iter().enumerate().try_for_each(|(index, item)| check(&format!("{field}[{index}]"), item))
}

/// A user's text in a message: quoted, escaped and short.
pub(crate) fn quoted(text: &str) -> String {
    const CHARS_MAX: usize = 80;
    match text.char_indices().nth(CHARS_MAX) {
        Some((end, _)) => format!("{:?}…", &text[..end]),
        None => format!("{text:?}"),
    }
}
