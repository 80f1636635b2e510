//! What a line says. The names of the fields are a stored format: add fields, and rename none.

use crate::Time;
use serde::{Deserialize, Serialize};

const NAME_BYTES_MAX: usize = 128;
const TEXT_BYTES_MAX: usize = 512;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    Write,
    /// Recorded only if it is refused, or with `all_requests`.
    #[default]
    Read,
    SecretRead,
    Login,
    Exec,
    /// Stands for `count` requests beyond the rate limit.
    Summary,
    /// About the log itself.
    Log,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AuditOutcome {
    #[default]
    Ok,
    Refused,
    Failed,
    /// The request is about to run. Only enforced delivery writes such a line.
    Received,
    /// The request may or may not have taken effect.
    Unknown,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Identity {
    pub kind: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// A token's accessor ID, or a task's allocation.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub id: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub auth_method: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Entry {
    pub kind: Kind,
    pub result: AuditOutcome,
    #[serde(skip_serializing_if = "is_default")]
    pub status: u16,
    #[serde(skip_serializing_if = "is_default")]
    pub identity: Identity,
    /// The client's IP address, or `unix:UID`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub source: String,
    /// The node or region that reports `source`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub via: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub api: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub method: String,
    /// The pattern of the path.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub route: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub namespace: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub object: String,
    /// Those of the query that are known to be no secret.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub parameters: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    #[serde(skip_serializing_if = "is_default")]
    pub count: u64,
    /// How long before the line's time a node served the request.
    #[serde(skip_serializing_if = "is_default")]
    pub delay_ms: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file: Option<FileHeader>,
}

/// The first line of each file. It can be verified without the lines before it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileHeader {
    /// Counts the files from 1.
    pub number: u64,
    /// The oldest file that rotation has not deleted.
    pub oldest: u64,
    /// The hash of the line before.
    pub previous: String,
    /// See [`crate::Key::id`].
    pub key: String,
}

/// An entry as it is in a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Line {
    pub seq: u64,
    pub time: Time,
    pub server: String,
    #[serde(flatten)]
    pub entry: Entry,
    pub mac: String,
}

impl Kind {
    pub const ALL: [Self; 7] =
        [Self::Write, Self::Read, Self::SecretRead, Self::Login, Self::Exec, Self::Summary, Self::Log];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Write => "write",
            Self::Read => "read",
            Self::SecretRead => "secret_read",
            Self::Login => "login",
            Self::Exec => "exec",
            Self::Summary => "summary",
            Self::Log => "log",
        }
    }
}

impl AuditOutcome {
    pub const ALL: [Self; 5] = [Self::Ok, Self::Refused, Self::Failed, Self::Received, Self::Unknown];

    pub fn of(kind: Kind, status: u16) -> Self {
        match status {
            401 | 403 => Self::Refused,
            400..500 if kind == Kind::Login => Self::Refused,
            400.. => Self::Failed,
            _ => Self::Ok,
        }
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Refused => "refused",
            Self::Failed => "failed",
            Self::Received => "received",
            Self::Unknown => "unknown",
        }
    }
}

impl Identity {
    pub fn of_kind(kind: &str) -> Self {
        Self { kind: kind.to_owned(), ..Self::default() }
    }

    /// The caller of a request whose token is invalid, or was not looked at.
    pub fn unknown() -> Self {
        Self::of_kind("unknown")
    }
}

impl Entry {
    /// Says that `count` requests have no line.
    pub fn lost(count: u64, reason: &str) -> Self {
        Self { kind: Kind::Log, result: AuditOutcome::Unknown, count, reason: reason.to_owned(), ..Self::default() }
    }

    /// Says that the log was changed, which every later verification reports.
    pub fn tampered(reason: String) -> Self {
        Self { kind: Kind::Log, result: AuditOutcome::Failed, reason, ..Self::default() }
    }

    /// Appends the entry as JSON without a line break, after [`Self::clip`].
    pub fn encode(&mut self, into: &mut Vec<u8>) {
        self.clip();
        serde_json::to_writer(into, self).expect("a struct of strings and numbers, written to memory");
    }

    /// Cuts the texts to their limits.
    pub fn clip(&mut self) {
        let Identity { kind, name, id, auth_method } = &mut self.identity;
        let names = [kind, name, id, auth_method, &mut self.source, &mut self.via, &mut self.api, &mut self.method];
        for text in names.into_iter().chain([&mut self.route, &mut self.namespace]) {
            clip(text, NAME_BYTES_MAX);
        }
        for text in [&mut self.object, &mut self.parameters, &mut self.reason] {
            clip(text, TEXT_BYTES_MAX);
        }
    }
}

pub(crate) fn clip(text: &mut String, bytes_max: usize) {
    if text.len() > bytes_max {
        text.truncate(text.floor_char_boundary(bytes_max - '…'.len_utf8()));
        text.push('…');
        text.shrink_to_fit();
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
