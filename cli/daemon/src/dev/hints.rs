//! Commands that `meshctl dev` prints for its user to paste into another shell.

use std::net::SocketAddr;

/// Where the commands find the API unless they are told otherwise.
pub const HTTP_DEFAULT: &str = "127.0.0.1:4646";

/// The binary's full path: `sudo` does not search `~/.cargo/bin`.
pub fn executable_path() -> String {
    std::env::current_exe().map_or_else(|_| "meshctl".to_owned(), |path| shell_word(&path.to_string_lossy()))
}

/// How to call this binary: by its name if it is installed, and by its path if it was only built.
pub fn program() -> String {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path).find_map(|directory| directory.join("meshctl").canonicalize().ok());
    if found == std::env::current_exe().ok() { "meshctl".to_owned() } else { executable_path() }
}

/// The beginning of a command that talks to the API at `http`.
pub fn client(http: SocketAddr) -> String {
    if http.to_string() == HTTP_DEFAULT { program() } else { format!("MESHCTL_ADDR=http://{http} {}", program()) }
}

/// Quotes the text if a shell would split or expand it.
pub fn shell_word(text: &str) -> String {
    let is_plain = |character: char| character.is_alphanumeric() || "/._-+=:,@".contains(character);
    if text.chars().all(is_plain) { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_words_that_need_it_are_quoted() {
        assert_eq!(
            ["/tmp/meshctl-dev-1.a", "a b", "it's"].map(shell_word),
            ["/tmp/meshctl-dev-1.a", "'a b'", r"'it'\''s'"]
        );
    }
}
