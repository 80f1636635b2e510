//! Builds the manual with mdBook, and checks the links of all documents.
//!
//! Readers meet the same pages in the book and on a git forge, which derive anchors and resolve paths in different ways.
//! So both the sources and the book are checked.

use crate::build::{root, run as call};
use crate::setup;
use anyhow::{Context, Result, ensure};
use std::fs;
use std::path::Path;
use std::process::Command;

const MDBOOK: &str = "0.5.2";
const LYCHEE: &str = "0.23.0";
const CONTENTS: &str = "docs/SUMMARY.md";
/// `build-dir` in book.toml.
const BOOK: &str = "target/book";

pub fn run() -> Result<()> {
    let documents = documents()?;
    let contents = fs::read_to_string(root().join(CONTENTS)).with_context(|| format!("failed to read {CONTENTS}"))?;
    let unlisted = unlisted_pages(&contents, &documents);
    ensure!(unlisted.is_empty(), "add these pages to {CONTENTS}: {}", unlisted.join(", "));

    build()?;

    let lychee = setup::conda_tool("lychee", LYCHEE)?;
    check_links(&lychee, &documents).context("the documents have broken links")?;
    // The pages that mdBook adds link to the site's root, which only a web server knows.
    let pages = documents.iter().filter(|file| *file != CONTENTS).filter_map(|file| html_page(file));
    check_links(&lychee, &pages.collect::<Vec<_>>())
        .context("the book has broken links; pages in docs/ cannot link to files outside it")?;
    println!("the manual is at {BOOK}/index.html");
    Ok(())
}

/// The Markdown files of the project, whether they are committed or not.
fn documents() -> Result<Vec<String>> {
    let list = ["ls-files", "--cached", "--others", "--exclude-standard", "docs/*.md", ":(glob)*.md", "*/README.md"];
    let listed = netns::run(Command::new("git").args(list))?;
    Ok(listed.lines().filter(|file| Path::new(file).exists()).map(str::to_owned).collect())
}

/// The pages in docs/ that the table of contents lacks. mdBook would leave them out without a word.
fn unlisted_pages<'a>(contents: &str, documents: &'a [String]) -> Vec<&'a str> {
    let pages = documents.iter().filter(|file| *file != CONTENTS).filter_map(|file| file.strip_prefix("docs/"));
    pages.filter(|page| !contents.contains(&format!("]({page})"))).collect()
}

fn html_page(document: &str) -> Option<String> {
    Some(format!("{BOOK}/{}.html", document.strip_prefix("docs/")?.strip_suffix(".md")?))
}

fn build() -> Result<()> {
    let mut mdbook = Command::new(setup::conda_tool("mdbook", MDBOOK)?);
    let output = mdbook.arg("build").arg(root()).output().context("failed to start mdbook")?;
    let log = String::from_utf8_lossy(&output.stderr);
    // mdBook only warns of a `<placeholder>` outside backticks, although it vanishes from the page.
    ensure!(output.status.success() && !log.contains("WARN") && !log.contains("ERROR"), "mdbook complains:\n{log}");
    Ok(())
}

/// Checks links to files and to their headings. Nothing is fetched from the network.
fn check_links(lychee: &Path, files: &[String]) -> Result<()> {
    let mut command = Command::new(lychee);
    command.args(["--offline", "--include-fragments", "--no-progress", "--"]).args(files);
    call(&mut command).map_err(|_| anyhow::anyhow!("lychee lists them above"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_that_the_contents_lack_is_named() {
        let documents = ["README.md", CONTENTS, "docs/traffic/dns.md", "docs/dns.md"].map(str::to_owned);
        assert_eq!(unlisted_pages("- [DNS](traffic/dns.md)", &documents), ["dns.md"]);
    }
}
