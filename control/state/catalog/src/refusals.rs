//! Checks and refusals that the commands of several subjects share.

use cluster_state::Refusal;
use model::Index;

const NAME_LEN_MAX: usize = 63;

pub(crate) fn invalid(name: &str, reason: &str) -> Refusal {
    let shown = name.chars().take(80).collect();
    Refusal::StoreInvalid { name: shown, reason: reason.to_owned() }
}

/// Checks a compare-and-set index. `current` is `None` if the entry does not exist, which counts as 0.
pub(crate) fn check_cas(name: &str, cas: Option<Index>, current: Option<Index>) -> Result<(), Refusal> {
    let current = current.unwrap_or_default();
    match cas {
        Some(expected) if expected != current => Err(Refusal::CasMismatch { name: name.to_owned(), expected, current }),
        _ => Ok(()),
    }
}

/// Checks a server or node name, which becomes a DNS label and a file name.
pub(crate) fn check_name(name: &str) -> Result<(), Refusal> {
    let usable = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    if name.is_empty() || name.len() > NAME_LEN_MAX || !name.bytes().all(usable) {
        return Err(Refusal::NameInvalid { name: name.chars().take(NAME_LEN_MAX).collect() });
    }
    Ok(())
}
