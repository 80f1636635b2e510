//! Fetches a Git repository and its submodules as plain files, within the node's limits.

mod command;
mod submodules;

use crate::archive::entry_error;
use crate::{ArtifactError, Policy, Staging};
use artifact_source::redacted;
use artifact_source::{Repository, SshKey};
use command::Git;
use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Interval for checking how much Git has written.
const SIZE_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// At all levels together; a repository can name itself as a submodule.
const SUBMODULES_MAX: usize = 256;

/// Fetches a repository into the staging tree, with the submodules that `subdirectory` may need. Dropping the future
/// kills Git.
pub async fn fetch(
    repository: &Repository,
    subdirectory: Option<&str>,
    staging: &Staging,
    policy: &Policy,
) -> Result<(), ArtifactError> {
    let key_file = repository.key.as_ref().map(|key| write_key(key, &staging.ssh_key)).transpose()?;
    let git = Git { proxies: &policy.proxies, key_file, may_use_roots_keys: policy.lends_git_keys };
    let cloner = Cloner { git, depth: repository.depth.filter(|depth| *depth > 0), tree: &staging.tree, policy };
    std::fs::create_dir(cloner.tree).map_err(ArtifactError::io("create", cloner.tree))?;
    let tree = cloner.tree.canonicalize().map_err(ArtifactError::io("open", cloner.tree))?;
    let mut pending = vec![(repository.url.clone(), repository.reference.clone(), tree.clone())];
    let mut count = 0;
    while let Some((url, reference, dir)) = pending.pop() {
        // Git has made an empty directory for a submodule, unless a commit also has a link on its path.
        if !dir.canonicalize().is_ok_and(|real| real == dir) {
            return Err(entry_error(dir.strip_prefix(&tree).unwrap_or(&dir), "is a submodule behind a link"));
        }
        cloner.check_out(&url, reference.as_deref(), &dir).await?;
        let found = submodules::list(&cloner.git, &url, &dir).await?;
        std::fs::remove_dir_all(dir.join(".git")).map_err(ArtifactError::io("remove", &dir.join(".git")))?;
        // A glob, or a path inside a submodule, does not exist yet and may need any of them.
        let needed = subdirectory.and_then(|inner| tree.join(inner).canonicalize().ok());
        for submodule in found {
            let target = dir.join(&submodule.path);
            if needed.as_ref().is_some_and(|needed| !target.starts_with(needed)) {
                continue;
            }
            count += 1;
            if count > SUBMODULES_MAX {
                let reason = format!("it has more than {SUBMODULES_MAX} submodules");
                return Err(ArtifactError::Get { url: redacted(&repository.url), reason });
            }
            pending.push((submodule.url, Some(submodule.commit), target));
        }
    }
    Ok(())
}

fn write_key(key: &SshKey, path: &Path) -> Result<PathBuf, ArtifactError> {
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    // OpenSSH refuses a key with a byte order mark or CRLF, or without a line break at its end.
    let text = String::from_utf8_lossy(&key.0);
    let lines: Vec<&str> = text.trim_start_matches('\u{feff}').trim_end().lines().collect();
    let written = file.and_then(|mut file| writeln!(file, "{}", lines.join("\n")));
    written.and_then(|()| path.canonicalize()).map_err(ArtifactError::io("write", path))
}

struct Cloner<'a> {
    git: Git<'a>,
    depth: Option<u32>,
    /// The limits apply to all of it.
    tree: &'a Path,
    policy: &'a Policy,
}

impl Cloner<'_> {
    /// Clones into `dir`, which Git refuses unless it is empty.
    async fn check_out(&self, url: &str, reference: Option<&str>, dir: &Path) -> Result<(), ArtifactError> {
        // An abbreviated hash can only be resolved with the complete history.
        let is_abbreviated = reference.is_some_and(|reference| is_hash(reference) && reference.len() < 40);
        let depth = self.depth.filter(|_| !is_abbreviated).map(|depth| format!("--depth={depth}"));
        let download = async |command: &[&str], operands: &[&str]| {
            let options = ["--quiet", "--no-recurse-submodules"];
            let args = [command, &options, depth.as_deref().as_slice(), &["--"], operands].concat();
            bounded(self.git.run(url, dir, &args), self.tree, "the repository", 1, self.policy).await
        };
        download(&["clone", "--no-checkout"], &[url, "."]).await?;
        let wanted = match reference {
            None => "HEAD".to_owned(),
            // The reference may be a branch, a tag or a commit; fetch whatever the server has for it.
            Some(reference) => match download(&["fetch"], &["origin", reference]).await {
                // Not all servers accept hashes, but the commit was already fetched with the branches.
                Err(ArtifactError::Get { .. }) if is_hash(reference) => format!("{reference}^{{commit}}"),
                fetched => fetched.map(|_| "FETCH_HEAD".to_owned())?,
            },
        };
        let checkout = ["checkout", "--quiet", "--force", "--detach", &wanted];
        // The checked-out files need space in addition to the downloaded ones.
        bounded(self.git.run(url, dir, &checkout), self.tree, "the unpacked content", 2, self.policy).await.map(drop)
    }
}

fn is_hash(reference: &str) -> bool {
    (4..=64).contains(&reference.len()) && reference.chars().all(|c| c.is_ascii_hexdigit())
}

/// Aborts Git as soon as `tree` exceeds `times` the allowed size. The exact size is checked when it has
/// finished.
async fn bounded(
    work: impl Future<Output = Result<Vec<u8>, ArtifactError>>,
    tree: &Path,
    what: &'static str,
    times: u8,
    policy: &Policy,
) -> Result<Vec<u8>, ArtifactError> {
    let bytes_max = policy.bytes_max.saturating_mul(times.into());
    let entries_max = policy.files_max.saturating_mul(times.into());
    let watch = async {
        loop {
            tokio::time::sleep(SIZE_CHECK_INTERVAL).await;
            let (entries, bytes) = size(tree, entries_max);
            if bytes > bytes_max {
                return Err(ArtifactError::TooLarge { what, bytes: policy.bytes_max });
            }
            if entries > entries_max {
                return Err(ArtifactError::TooManyEntries(policy.files_max));
            }
        }
    };
    tokio::select! {
        biased;
        done = work => done,
        outgrown = watch => outgrown,
    }
}

/// Number and total size of the entries, counting at most `entries_max`. Git may be writing meanwhile.
fn size(tree: &Path, entries_max: usize) -> (usize, u64) {
    let mut open = vec![tree.to_owned()];
    let mut entries = 0;
    let mut bytes = 0_u64;
    while let Some(dir) = open.pop() {
        for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
            let Ok(meta) = entry.metadata() else { continue };
            entries += 1;
            bytes = bytes.saturating_add(meta.len());
            if entries > entries_max {
                return (entries, bytes);
            }
            if meta.is_dir() {
                open.push(entry.path());
            }
        }
    }
    (entries, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_saved_on_windows_is_written_as_ssh_reads_it() {
        let dir = tempfile::tempdir().expect("dir");
        let path = write_key(&SshKey("\u{feff}BEGIN\r\nkey\r\nEND".into()), &dir.path().join("key")).expect("writes");
        assert_eq!(std::fs::read_to_string(path).expect("reads"), "BEGIN\nkey\nEND\n");
    }

    #[tokio::test]
    async fn git_is_aborted_when_it_exceeds_the_limits() {
        let dir = tempfile::tempdir().expect("dir");
        std::fs::create_dir(dir.path().join("objects")).expect("makes");
        std::fs::write(dir.path().join("objects/pack"), [1; 3000]).expect("writes");
        let bounds = |bytes_max, files_max| Policy { bytes_max, files_max, ..Policy::default() };
        let endless = async |policy: Policy| {
            bounded(std::future::pending(), dir.path(), "the repository", 1, &policy).await.expect_err("has no end")
        };
        assert!(matches!(endless(bounds(2000, 100)).await, ArtifactError::TooLarge { bytes: 2000, .. }));
        assert!(matches!(endless(bounds(1 << 20, 1)).await, ArtifactError::TooManyEntries(1)));
    }
}
