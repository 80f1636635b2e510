//! Finds the submodules of a checkout. They are then cloned like any repository: `git submodule` runs as root here, and
//! has repeatedly let a repository write outside of its tree (CVE-2018-11235, CVE-2024-32002, CVE-2025-48384).

use super::command::Git;
use crate::ArtifactError;
use crate::archive::entry_path;
use artifact_source::redacted;
use ordered::CollectMap;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

#[derive(Debug, PartialEq, Eq)]
pub struct Submodule {
    /// Relative to its parent's checkout.
    pub path: PathBuf,
    pub url: String,
    pub commit: String,
}

/// The submodules of the repository from `url` that is checked out in `dir`.
pub async fn list(git: &Git<'_>, url: &str, dir: &Path) -> Result<Vec<Submodule>, ArtifactError> {
    if !dir.join(".gitmodules").symlink_metadata().is_ok_and(|meta| meta.is_file()) {
        return Ok(Vec::new());
    }
    let index = git.run(url, dir, &["ls-files", "--stage", "-z"]).await?;
    let config = git.run(url, dir, &["config", "--no-includes", "--file", ".gitmodules", "--list", "-z"]).await?;
    parse(url, &String::from_utf8_lossy(&index), &String::from_utf8_lossy(&config))
}

fn parse(parent: &str, index: &str, config: &str) -> Result<Vec<Submodule>, ArtifactError> {
    let settings: BTreeMap<&str, &str> = config.split('\0').filter_map(|entry| entry.split_once('\n')).collect_map();
    let sections: BTreeMap<&str, &str> =
        settings.iter().filter_map(|(key, path)| Some((*path, key.strip_suffix(".path")?))).collect_map();
    let gitlinks = index.split('\0').filter_map(|entry| entry.strip_prefix("160000 ")?.split_once(" 0\t"));
    let mut found = Vec::new();
    for (commit, path) in gitlinks {
        let setting = |name: &str| settings.get(format!("{}.{name}", sections.get(path)?).as_str()).copied();
        // As in `git clone --recurse-submodules`, a gitlink that `.gitmodules` does not name is no submodule.
        if !sections.contains_key(path) || setting("update") == Some("none") {
            continue;
        }
        let url = setting("url").and_then(|url| resolve(parent, url)).ok_or_else(|| ArtifactError::Get {
            url: redacted(parent),
            reason: format!("submodule `{path}` needs an https, http, ssh or relative URL in .gitmodules"),
        })?;
        found.push(Submodule { path: entry_path(Path::new(path))?, url, commit: commit.to_owned() });
    }
    Ok(found)
}

/// A submodule's absolute URL. `None` for other protocols and for paths on the node.
fn resolve(parent: &str, url: &str) -> Option<String> {
    if !url.starts_with("./") && !url.starts_with("../") {
        let (before, after) = url.split_once(':')?;
        let is_remote = match after.strip_prefix("//") {
            Some(_) => matches!(before, "https" | "http" | "ssh"),
            None => !before.contains('/') && !before.starts_with('-') && !after.starts_with(':'),
        };
        return is_remote.then(|| url.to_owned());
    }
    // The parent is `scheme://host/path` or `host:path`, and the result stays on that host.
    let parent = parent.split('?').next()?;
    let path_at = match parent.find("://") {
        Some(at) => at + 3 + parent[at + 3..].find('/')?,
        None => parent.find(':')?,
    };
    let (origin, path) = parent.split_at(path_at + 1);
    let mut parts: Vec<&str> = path.trim_end_matches('/').split('/').collect();
    for part in url.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()?),
            name => parts.push(name),
        }
    }
    Some(format!("{origin}{}", parts.join("/")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_remote_or_relative_to_the_parent() {
        for (parent, url, expected) in [
            ("https://u:p@h/a/top.git", "../lib.git", Some("https://u:p@h/a/lib.git")),
            ("https://h/a/top/", "./lib", Some("https://h/a/top/lib")),
            ("git@h:a/top.git", "../../b/lib.git", Some("git@h:b/lib.git")),
            ("https://h/top", "git@other:lib.git", Some("git@other:lib.git")),
            ("https://h/top", "../../other/lib", None),
            ("https://h/top", "/srv/a:b", None),
            ("https://h/top", "file:///srv/lib", None),
            ("https://h/top", "ext::true", None),
            ("https://h/top", "-x:y", None),
        ] {
            assert_eq!(resolve(parent, url).as_deref(), expected, "{url}");
        }
    }

    #[test]
    fn submodules_that_git_would_not_fetch_are_left_out() {
        let index = "100644 f 0\tfile\x00160000 c1 0\tlib\x00160000 c2 0\toff\x00160000 c3 0\tstray\0";
        let config =
            "submodule.a.b.path\nlib\0submodule.a.b.url\n../l\0submodule.o.path\noff\0submodule.o.update\nnone\0";
        let expected = Submodule { path: "lib".into(), url: "https://h/l".to_owned(), commit: "c1".to_owned() };
        assert_eq!(parse("https://h/top", index, config).unwrap(), [expected]);
    }
}
