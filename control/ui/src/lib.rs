//! The files of the web interface. They use the same API as every other client, so this crate knows nothing of it.
//!
//! ```text
//! index.html ── app.js: which page an address shows ─┬─ cluster, jobs, allocation, topology, variables, …
//!                                                    └─ api.js: requests, live data    look.js: shared elements
//! ```
//!
//! They are served as written: there is no build step. Only `preact.js` and `xterm.*` are vendored.

/// The interface's URL prefix. Its files are under `assets/`; every other path is one of its pages.
pub const ROOT: &str = "/ui/";

/// The pages with a terminal, below [`ROOT`].
const TERMINALS: &str = "exec/";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct File {
    pub content_type: &'static str,
    pub text: &'static str,
}

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";
const PLAIN: &str = "text/plain; charset=utf-8";
const IMAGE: &str = "image/svg+xml";

const INDEX: File = File { content_type: HTML, text: include_str!("../assets/index.html") };

macro_rules! files {
    ($($name:literal: $content_type:ident),* $(,)?) => {
        &[$(($name, File { content_type: $content_type, text: include_str!(concat!("../assets/", $name)) })),*]
    };
}

const FILES: &[(&str, File)] = files![
    "allocation.js": SCRIPT,
    "api.js": SCRIPT,
    "app.js": SCRIPT,
    "cluster.js": SCRIPT,
    "diff.js": SCRIPT,
    "dispatch.js": SCRIPT,
    "files.js": SCRIPT,
    "icon.svg": IMAGE,
    "job.js": SCRIPT,
    "jobs.js": SCRIPT,
    "keys.js": SCRIPT,
    "licences.txt": PLAIN,
    "look.js": SCRIPT,
    "nodes.js": SCRIPT,
    "preact.js": SCRIPT,
    "routes.js": SCRIPT,
    "run.js": SCRIPT,
    "search.js": SCRIPT,
    "services.js": SCRIPT,
    "style.css": CSS,
    "terminal.js": SCRIPT,
    "topology.js": SCRIPT,
    "variables.js": SCRIPT,
    "versions.js": SCRIPT,
    "xterm.css": CSS,
    "xterm.js": SCRIPT,
];

/// The file for a path below [`ROOT`]. `None` if it names a file that does not exist.
pub fn file(path: &str) -> Option<File> {
    let name = path.strip_prefix("assets/");
    match name {
        Some(name) => FILES.iter().find(|(known, _)| *known == name).map(|(_, file)| *file),
        None => Some(INDEX),
    }
}

macro_rules! policy {
    ($styles:literal) => {
        concat!(
            "default-src 'none'; script-src 'self'; connect-src 'self'; img-src 'self'; base-uri 'none'; ",
            "form-action 'none'; frame-ancestors 'none'; style-src 'self'",
            $styles
        )
    };
}

/// Allows scripts and requests only from this origin, and forbids framing. xterm injects inline styles, so terminal
/// pages allow those, and link to no other page.
pub fn content_security_policy(path: &str) -> &'static str {
    if path.starts_with(TERMINALS) { policy!(" 'unsafe-inline'") } else { policy!("") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn page_paths_serve_the_index_and_unknown_assets_are_not_found() {
        for page in ["", "jobs", "jobs/web@default", "jobs/100%", "allocations/1.2", "assets"] {
            assert_eq!(file(page), Some(INDEX), "{page}");
        }
        assert_eq!(file("assets/app.js").map(|file| file.content_type), Some(SCRIPT));
        assert_eq!(file("assets/../Cargo.toml"), None);
    }

    #[test]
    fn only_terminal_pages_allow_inline_styles() {
        let allows = |path, part: &str| content_security_policy(path).contains(part);
        assert!(["jobs", "exec/web/web/httpd"].iter().all(|page| allows(page, "script-src 'self';")));
        assert!(allows("exec/web/web/httpd", "'unsafe-inline'") && !allows("jobs/exec/", "'unsafe-inline'"));
    }

    /// A file that is not in the list would only be missed in a browser.
    #[test]
    fn every_asset_is_served_and_every_import_exists() {
        let on_disk: BTreeSet<String> = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/assets"))
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .filter(|name| name != "index.html")
            .collect();
        assert_eq!(on_disk, FILES.iter().map(|(name, _)| (*name).to_owned()).collect());
        for (name, File { text, .. }) in FILES.iter().filter(|(name, _)| !["preact.js", "xterm.js"].contains(name)) {
            for import in text.split(['(', ' ']).filter_map(|word| word.strip_prefix("\"./")?.split('"').next()) {
                assert!(on_disk.contains(import), "{name} imports {import}");
            }
        }
    }
}
