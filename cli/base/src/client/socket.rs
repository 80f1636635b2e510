//! Addresses of unix sockets, such as the one through which tasks use the API.

use std::path::Path;

/// The socket's path, if the URL is `unix://PATH`.
pub fn of(url: &str) -> Option<&Path> {
    url.strip_prefix("unix://").map(Path::new)
}
