//! The files of the web interface. They use the same API as every other client, so this crate knows nothing of it.
//!
//! ```text
//! index.html ── app/: frame, search, which page an address shows
//!                 └─ pages/, traffic/, job/, and the pages directly in assets/
//!                      └─ components/, look.js: shared elements    api.js: requests, live data
//! ```
//!
//! They are served as written: there is no build step. `preact.js`, `xterm.*` and `vendor/` are vendored.
//! `cargo xtask ui-lint` checks the modules in the other folders.

use std::ops::Range;
use std::sync::LazyLock;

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

/// The texts of all files, unpacked when the first one is requested.
static TEXTS: LazyLock<String> = LazyLock::new(|| {
    let compressed: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/assets.deflate"));
    std::io::read_to_string(flate2::bufread::DeflateDecoder::new(compressed)).expect("the build has compressed it")
});

/// The place of each file in [`TEXTS`], by its path below [`ROOT`].
const FILES: &[(&str, Range<usize>)] = include!(concat!(env!("OUT_DIR"), "/assets.rs"));

/// The file for a path below [`ROOT`]. `None` if it names a file that does not exist.
pub fn file(path: &str) -> Option<File> {
    if !path.starts_with("assets/") {
        return Some(INDEX);
    }
    let (_, range) = FILES.iter().find(|(known, _)| *known == path)?;
    let content_type = match path.rsplit('.').next() {
        Some("css") => CSS,
        Some("js") => SCRIPT,
        Some("svg") => IMAGE,
        _ => PLAIN,
    };
    Some(File { content_type, text: &TEXTS[range.clone()] })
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

    #[test]
    fn page_paths_serve_the_index_and_unknown_assets_are_not_found() {
        for page in ["", "jobs", "jobs/web@default", "jobs/100%", "allocations/1.2", "assets"] {
            assert_eq!(file(page), Some(INDEX), "{page}");
        }
        assert_eq!(file("assets/app/main.js").map(|file| file.content_type), Some(SCRIPT));
        assert_eq!((file("assets/../Cargo.toml"), file("assets/api.d.ts")), (None, None));
    }

    #[test]
    fn only_terminal_pages_allow_inline_styles() {
        let allows = |path, part: &str| content_security_policy(path).contains(part);
        assert!(["jobs", "exec/web/web/httpd"].iter().all(|page| allows(page, "script-src 'self';")));
        assert!(allows("exec/web/web/httpd", "'unsafe-inline'") && !allows("jobs/exec/", "'unsafe-inline'"));
    }

    fn quoted(text: &str) -> impl Iterator<Item = &str> {
        text.split(['(', ' ', '=']).filter_map(|word| word.strip_prefix('"')?.split('"').next())
    }

    fn resolve(importer: &str, import: &str) -> String {
        let mut path: Vec<&str> = importer.split('/').collect();
        path.pop();
        for part in import.split('/') {
            match part {
                "." => {}
                ".." => drop(path.pop()),
                name => path.push(name),
            }
        }
        path.join("/")
    }

    /// A missing file would only be noticed in a browser, on the page that needs it.
    #[test]
    fn every_import_exists() {
        for (name, range) in FILES.iter().filter(|(name, _)| !name.ends_with("xterm.js")) {
            let is_module = |word: &&str| word.starts_with('.') && word.contains('/') && word.ends_with(".js");
            // JSDoc tags also import declaration files, which are not served.
            let code = TEXTS[range.clone()].lines().filter(|line| !line.contains("* @"));
            for import in code.flat_map(quoted).filter(is_module) {
                assert!(file(&resolve(name, import)).is_some_and(|file| file != INDEX), "{name} imports {import}");
            }
        }
        for path in quoted(INDEX.text).filter_map(|word| word.strip_prefix(ROOT)) {
            assert!(file(path).is_some(), "index.html links to {path}");
        }
    }

    #[test]
    fn every_page_is_exported_by_its_module() {
        let table = file("assets/app/pages.js").unwrap().text;
        let pages: Vec<Vec<&str>> =
            table.lines().filter(|line| line.starts_with("  [/")).map(|line| quoted(line).collect()).collect();
        assert!(!pages.is_empty());
        for page in pages {
            let [module, component] = page[..] else { panic!("unexpected entry {page:?}") };
            let text = file(&format!("assets/{module}")).map_or("", |file| file.text);
            let exports = [format!("export function {component}("), format!("export const {component} =")];
            assert!(exports.iter().any(|export| text.contains(export)), "{module} does not export {component}");
        }
    }
}
