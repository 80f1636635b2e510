//! Runs the script of a check that a configuration file defines, directly on the node.

use super::error::ProbeError;
use super::{CHECK_OUTPUT_BYTES_MAX, ProbeResult};
use crate::config::ScriptChecks;
use model::Health;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use std::io;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use tokio::time::timeout;

/// For a script that runs as another user, and so does not get the agent's environment.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// How long output is read after the script has ended. A process that it has left behind may keep the pipe open.
const DRAIN_TIME: Duration = Duration::from_millis(100);

/// A script, whose whole process group is killed if it is dropped before it has ended.
struct Script(Child);

/// Exit code 0 passes, 1 warns, and anything else is critical. Dropping the future kills the script.
pub async fn run(program: &str, args: &[String], settings: ScriptChecks) -> Result<ProbeResult, ProbeError> {
    let failed = |source| ProbeError::Command { program: program.to_owned(), source };
    let (mut script, mut printed) = spawn(program, args, settings).map_err(failed)?;
    let mut output = Vec::new();
    let status = {
        let mut reading = std::pin::pin!(read_tail(&mut printed, &mut output));
        tokio::select! {
            () = &mut reading => script.0.wait().await,
            status = script.0.wait() => {
                let _ = timeout(DRAIN_TIME, reading).await;
                status
            }
        }
    };
    let health = match status.map_err(failed)?.code() {
        Some(0) => Health::Passing,
        Some(1) => Health::Warning,
        _ => Health::Critical,
    };
    Ok(ProbeResult { health, output: String::from_utf8_lossy(&output).into_owned() })
}

/// Both of the script's streams go to the returned pipe.
fn spawn(program: &str, args: &[String], settings: ScriptChecks) -> io::Result<(Script, pipe::Receiver)> {
    let (sender, receiver) = pipe::pipe()?;
    let output = sender.into_blocking_fd()?;
    let mut command = Command::new(program);
    command.args(args).stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output).process_group(0);
    if let Some((uid, gid)) = settings.run_as.filter(|(uid, _)| *uid != nix::unistd::geteuid().as_raw()) {
        // Setting the user also drops root's supplementary groups.
        command.uid(uid).gid(gid).current_dir("/").env_clear().env("PATH", PATH);
    }
    Ok((Script(command.spawn()?), receiver))
}

/// Keeps the end of the output, which says more than its beginning.
async fn read_tail(pipe: &mut pipe::Receiver, output: &mut Vec<u8>) {
    let mut chunk = vec![0; CHECK_OUTPUT_BYTES_MAX];
    while let Ok(length @ 1..) = pipe.read(&mut chunk).await {
        output.extend_from_slice(&chunk[..length]);
        output.drain(..output.len().saturating_sub(CHECK_OUTPUT_BYTES_MAX));
    }
}

impl Drop for Script {
    fn drop(&mut self) {
        // It has an id until it is reaped, and until then no other group can have that id.
        if let Some(id) = self.0.id().and_then(|id| i32::try_from(id).ok()) {
            let _ = killpg(Pid::from_raw(id), Signal::SIGKILL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> [String; 2] {
        ["-c".to_owned(), script.to_owned()]
    }

    #[tokio::test]
    async fn the_exit_code_is_the_status_and_both_streams_are_the_output() {
        for (script, health, output) in [
            ("echo well", Health::Passing, "well\n"),
            ("echo a; echo b >&2; exit 1", Health::Warning, "a\nb\n"),
            ("exit 2", Health::Critical, ""),
            ("kill -9 $$", Health::Critical, ""),
        ] {
            let result = run("sh", &shell(script), ScriptChecks::default()).await.unwrap();
            assert_eq!(result, ProbeResult { health, output: output.to_owned() }, "{script}");
        }
        let missing = run("/no/such/program", &[], ScriptChecks::default()).await.unwrap_err();
        assert!(missing.to_string().contains("/no/such/program"), "{missing}");
    }

    #[tokio::test]
    async fn only_the_end_of_a_long_output_is_kept() {
        let script = shell("head -c 1000000 /dev/zero; echo end");
        let ProbeResult { output, .. } = run("sh", &script, ScriptChecks::default()).await.unwrap();
        assert!(output.len() == CHECK_OUTPUT_BYTES_MAX && output.ends_with("end\n"));
    }

    #[tokio::test]
    async fn dropping_a_script_kills_its_children() {
        let (script, mut printed) = spawn("sh", &shell("sleep 600 & echo; wait"), ScriptChecks::default()).unwrap();
        printed.read_u8().await.unwrap();
        drop(script);
        // The pipe ends when no process has it any more.
        timeout(Duration::from_secs(30), read_tail(&mut printed, &mut Vec::new())).await.unwrap();
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn a_script_runs_as_its_user() {
        let settings = ScriptChecks { run_as: Some((54_321, 54_322)) };
        let result = run("sh", &shell("echo $(id -u) $(id -G) ${HOME:-none}"), settings).await;
        assert_eq!(result.unwrap().output, "54321 54322 none\n");
    }

    #[tokio::test]
    async fn a_script_never_runs_as_the_agent_instead_of_its_user() {
        let settings = ScriptChecks { run_as: Some((54_321, 54_322)) };
        let user = run("sh", &shell("id -u"), settings).await.ok().map(|result| result.output);
        assert!(matches!(user.as_deref(), None | Some("54321\n")), "{user:?}");
    }
}
