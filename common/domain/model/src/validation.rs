//! The error for invalid input, and the rules for names, paths and patterns that many kinds of objects share.

use regex::{Regex, RegexBuilder};

pub const NAME_BYTES_MAX: usize = 128;

pub const SIGNALS: [&str; 29] = [
    "SIGABRT",
    "SIGALRM",
    "SIGBUS",
    "SIGCHLD",
    "SIGCONT",
    "SIGFPE",
    "SIGHUP",
    "SIGILL",
    "SIGINT",
    "SIGIO",
    "SIGKILL",
    "SIGPIPE",
    "SIGPROF",
    "SIGQUIT",
    "SIGSEGV",
    "SIGSTOP",
    "SIGSYS",
    "SIGTERM",
    "SIGTRAP",
    "SIGTSTP",
    "SIGTTIN",
    "SIGTTOU",
    "SIGURG",
    "SIGUSR1",
    "SIGUSR2",
    "SIGVTALRM",
    "SIGWINCH",
    "SIGXCPU",
    "SIGXFSZ",
];

/// Why a value that a user supplied is invalid.
///
/// The message is for that user. It names the value unless only the caller knows which field it came from: then it is
/// a predicate such as "must not be empty", which the caller completes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ValidationError {
    message: String,
}

impl ValidationError {
    pub fn new(message: impl Into<String>) -> Self {
        Self { message: message.into() }
    }

    pub fn as_str(&self) -> &str {
        &self.message
    }
}

/// For replies and refusals that carry the message as data.
impl From<ValidationError> for String {
    fn from(error: ValidationError) -> Self {
        error.message
    }
}

/// The result of checking one rule.
pub type Rule = Result<(), ValidationError>;

/// Returns a [`ValidationError`] with this message.
pub fn invalid<T>(message: impl Into<String>) -> Result<T, ValidationError> {
    Err(ValidationError::new(message))
}

/// Validates the names of node pools, quotas and the like.
pub fn name(text: &str) -> Rule {
    if text.contains(char::is_whitespace) {
        return invalid("must not contain spaces or control characters");
    }
    group_name(text)
}

/// Validates group names, which may contain spaces.
pub fn group_name(text: &str) -> Rule {
    if text.is_empty() {
        return invalid("must not be empty");
    }
    if text.len() > NAME_BYTES_MAX {
        return invalid(format!("is longer than {NAME_BYTES_MAX} bytes"));
    }
    if text.trim() != text || text.contains(char::is_control) {
        return invalid("must not contain control characters or leading or trailing spaces");
    }
    Ok(())
}

/// Validates a service's name, which must be a DNS label.
pub fn service_name(text: &str) -> Rule {
    if text.contains("${") {
        let reason = "may refer only to the job, the group, the task and their meta, because all allocations share it";
        return invalid(reason);
    }
    let label = !text.is_empty()
        && text.len() <= 63
        && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
        && !text.starts_with('-')
        && !text.ends_with('-');
    if label { Ok(()) } else { invalid("must be 1 to 63 letters, digits and inner dashes: it is a DNS name") }
}

/// Whether a text can be a host name. Underscores are allowed, as resolvers accept them.
pub fn is_host_name(text: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len()) && label.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_'))
    };
    text.len() <= 253 && text.split('.').all(is_label) && text.contains(|c: char| !c.is_ascii_digit() && c != '.')
}

/// Validates an absolute path in the task's view.
pub fn absolute_path(path: &str) -> Rule {
    let plain = path.starts_with('/') && !path.split('/').any(|part| part == "..");
    if plain { Ok(()) } else { invalid(format!("`{path}` must be an absolute path without `..`")) }
}

/// Limits the size of a compiled pattern, as users provide them. Matching takes linear time for any pattern.
const REGEX_SIZE_MAX: usize = 1 << 20;

pub fn regex(pattern: &str) -> Result<Regex, ValidationError> {
    let built = RegexBuilder::new(pattern).size_limit(REGEX_SIZE_MAX).dfa_size_limit(REGEX_SIZE_MAX).build();
    built.map_err(|error| {
        // The error draws the pattern over several lines; only the last one says what is wrong.
        let text = error.to_string();
        let reason = text.lines().last().unwrap_or_default().trim_start_matches("error: ").to_owned();
        ValidationError::new(format!("invalid regular expression `{pattern}`: {reason}"))
    })
}

/// Validates names of CSI volumes and plugins, which are also directories on nodes.
pub fn storage_name(text: &str) -> Rule {
    let usable = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | '[' | ']');
    let fits = (1..=NAME_BYTES_MAX).contains(&text.len()) && !text.starts_with('.') && text.chars().all(usable);
    if !fits {
        return invalid(format!("`{text}` must be 1 to {NAME_BYTES_MAX} letters, digits, `-`, `_` and inner `.`"));
    }
    Ok(())
}
