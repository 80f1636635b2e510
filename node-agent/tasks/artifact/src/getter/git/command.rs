//! Runs the node's `git` without the node's Git configuration and the repository's hooks.

use crate::ArtifactError;
use artifact_source::redacted;
use http_client::Proxies;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Command;

const STDOUT_BYTES_MAX: u64 = 64 << 20;
/// Bounded, because servers can make Git print anything there.
const STDERR_BYTES_MAX: u64 = 4 << 10;

const OR_GRANT: &str = "or add \"git\" to the node's `client.artifact.node_credentials`";

/// How Git reaches servers.
pub struct Git<'a> {
    pub proxies: &'a Proxies,
    /// An absolute path.
    pub key_file: Option<PathBuf>,
    /// Those in `/root/.ssh` and `/root/.netrc`.
    pub may_use_roots_keys: bool,
}

impl Git<'_> {
    /// Runs Git in `dir` and returns what it printed. Errors name `url`. Dropping the future kills Git and its helpers.
    pub async fn run(&self, url: &str, dir: &Path, args: &[&str]) -> Result<Vec<u8>, ArtifactError> {
        let fail = |reason: String| ArtifactError::Get { url: redacted(url), reason };
        let mut git = Command::new("git");
        self.set_environment(&mut git);
        git.args(["-c", "core.hooksPath=/dev/null", "-c", "core.fsmonitor=false", "-c", "protocol.file.allow=never"]);
        // Background maintenance would write to `.git` while it is being removed.
        git.args(["-c", "gc.auto=0", "-c", "maintenance.auto=false"]).arg("-C").arg(dir).args(args);
        let output = output(git).await;
        let output = output.map_err(|error| fail(format!("failed to run git: {error}; install it on this node")))?;
        if output.stdout.len() as u64 >= STDOUT_BYTES_MAX {
            return Err(ArtifactError::TooLarge { what: "the repository's list of files", bytes: STDOUT_BYTES_MAX });
        }
        if output.status.success() {
            return Ok(output.stdout);
        }
        // Git repeats the address that it was given.
        let text = String::from_utf8_lossy(&output.stderr).replace(url, &redacted(url));
        Err(fail(format!("git: {}", explain(&text))))
    }

    fn set_environment(&self, git: &mut Command) {
        let home = if self.may_use_roots_keys { "/root" } else { "/nonexistent" };
        git.env_clear().env("PATH", "/usr/local/bin:/usr/bin:/bin").env("HOME", home);
        git.env("GIT_CONFIG_NOSYSTEM", "1").env("GIT_CONFIG_GLOBAL", "/dev/null").env("GIT_TERMINAL_PROMPT", "0");

        // SSH finds root's home whatever the variable says, and its configuration files may name keys.
        let mut ssh = "ssh -oBatchMode=yes".to_owned();
        if !self.may_use_roots_keys {
            ssh.push_str(" -F /dev/null");
        }
        if let Some(file) = &self.key_file {
            // A shell reads the command, and the path contains the task's name.
            ssh.push_str(r#" -i "$ARTIFACT_SSH_KEY""#);
            git.env("ARTIFACT_SSH_KEY", file);
        } else if !self.may_use_roots_keys {
            ssh.push_str(" -oPubkeyAuthentication=no");
        }
        git.env("GIT_ALLOW_PROTOCOL", "https:http:ssh").env("GIT_SSH_COMMAND", ssh);

        let Proxies { http, https, no_proxy } = self.proxies;
        git.envs([("http_proxy", http), ("https_proxy", https)].into_iter().filter(|(_, url)| !url.is_empty()));
        // curl knows `*` only as the whole list, and has no exception for loopback.
        let direct = format!("localhost,127.0.0.1,::1,{}", no_proxy.replace("*.", "."));
        git.env("no_proxy", if no_proxy.split(',').any(|rule| rule.trim() == "*") { "*" } else { &direct });
    }
}

/// Shortens Git's error output, and adds the next step to SSH's failures.
fn explain(stderr: &str) -> String {
    if stderr.contains("Host key verification failed") {
        let problem = if stderr.contains("HAS CHANGED") { "has changed" } else { "is unknown" };
        return format!(
            "the server's SSH host key {problem}; check it and put it in /etc/ssh/ssh_known_hosts on the node"
        );
    }
    if stderr.contains("Permission denied (") {
        let first = stderr.lines().next().unwrap_or_default().trim_end_matches('.');
        return format!(
            "{first}; set `sshkey` to a key that the server accepts and that has no passphrase, {OR_GRANT}"
        );
    }
    if stderr.contains("terminal prompts disabled") {
        return format!("the server asks for a password; write it into the URL, {OR_GRANT}");
    }
    stderr.lines().filter(|line| !line.trim().is_empty()).take(3).collect::<Vec<_>>().join("; ")
}

/// Kills a process group when it is dropped.
struct Group(Option<Pid>);

impl Drop for Group {
    fn drop(&mut self) {
        if let Some(id) = self.0 {
            let _ = killpg(id, Signal::SIGKILL);
        }
    }
}

async fn output(mut command: Command) -> io::Result<Output> {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.process_group(0).spawn()?;
    // Dropped before the child, while the group's id cannot have been reused.
    let mut group = Group(child.id().map(|id| Pid::from_raw(id.cast_signed())));
    let stdout = head(child.stdout.take(), STDOUT_BYTES_MAX);
    let stderr = head(child.stderr.take(), STDERR_BYTES_MAX);
    let (stdout, stderr) = tokio::try_join!(stdout, stderr)?;
    let status = child.wait().await?;
    group.0.take();
    Ok(Output { status, stdout, stderr })
}

/// Reads a pipe to its end and returns the first bytes.
async fn head(pipe: Option<impl AsyncRead + Unpin>, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut kept = Vec::new();
    if let Some(mut pipe) = pipe {
        (&mut pipe).take(bytes_max).read_to_end(&mut kept).await?;
        tokio::io::copy(&mut pipe, &mut tokio::io::sink()).await?;
    }
    Ok(kept)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_of_ssh_name_the_next_step() {
        let changed =
            "@@@@\r\n@ WARNING: REMOTE HOST IDENTIFICATION HAS CHANGED! @\r\n@@@@\r\nHost key verification failed.\r\n";
        for (stderr, expected) in [
            (changed, "host key has changed; check it"),
            ("Host key verification failed.\r\nfatal: x\n", "host key is unknown; check it"),
            (
                "git@h: Permission denied (publickey).\r\nfatal: x\n",
                "git@h: Permission denied (publickey); set `sshkey`",
            ),
            ("fatal: a\n\nb\n", "fatal: a; b"),
        ] {
            assert!(explain(stderr).contains(expected), "{}", explain(stderr));
        }
    }

    #[tokio::test]
    #[ignore = "needs ssh"]
    async fn ssh_gets_the_jobs_key_whatever_its_path_contains_and_roots_only_if_granted() {
        let settings = async |key_file: Option<&Path>, may_use_roots_keys| {
            let mut shell = Command::new("/bin/sh");
            let key_file = key_file.map(Path::to_owned);
            Git { proxies: &Proxies::default(), key_file, may_use_roots_keys }.set_environment(&mut shell);
            // With -G, ssh prints its settings and does not connect.
            shell.args(["-c", r#"eval "$GIT_SSH_COMMAND -F /dev/null -G 127.0.0.1""#]);
            String::from_utf8(output(shell).await.unwrap().stdout).unwrap()
        };
        let key = tempfile::Builder::new().prefix("a b'\"$(x)").tempfile().unwrap();
        let with_key = settings(Some(key.path()), false).await;
        let files: Vec<&str> = with_key.lines().filter_map(|line| line.strip_prefix("identityfile ")).collect();
        assert_eq!(files, [key.path().to_str().unwrap()]);
        assert!(settings(None, false).await.contains("pubkeyauthentication false\n"));
        assert!(settings(None, true).await.contains("pubkeyauthentication true\n"));
    }
}
