//! Runs additional commands in a running container.

use crate::engine::Engine;
use crate::error::EngineError;
use crate::frames::Frames;
use crate::requests::upgrade;
use bollard::exec::{CreateExecOptions, ResizeExecOptions};
use tokio::net::unix::OwnedWriteHalf;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExecOptions {
    pub argv: Vec<String>,
    pub env: Vec<String>,
    pub user: Option<String>,
    pub tty: bool,
}

/// A running command. Dropping its streams does not end it.
#[derive(Debug)]
pub struct ExecSession {
    pub id: String,
    pub output: Frames,
    pub input: OwnedWriteHalf,
}

impl Engine {
    pub async fn exec(&self, container: &str, exec: &ExecOptions) -> Result<ExecSession, EngineError> {
        let options = CreateExecOptions {
            attach_stdin: Some(true),
            attach_stdout: Some(true),
            attach_stderr: Some(true),
            tty: Some(exec.tty),
            env: (!exec.env.is_empty()).then(|| exec.env.clone()),
            cmd: Some(exec.argv.clone()),
            user: exec.user.clone(),
            ..CreateExecOptions::default()
        };
        let created = self.docker.create_exec(container, options).await;
        let id = created.map_err(EngineError::from_engine("prepare the command"))?.id;
        let path = format!("/exec/{id}/start");
        let body = format!("{{\"Detach\":false,\"Tty\":{}}}", exec.tty);
        let (output, input) = upgrade(&self.socket, "run the command", &path, &body, exec.tty).await?;
        Ok(ExecSession { id, output, input })
    }

    /// The command's exit code; `None` while it is running.
    pub async fn exec_code(&self, id: &str) -> Result<Option<i64>, EngineError> {
        let inspected = self.docker.inspect_exec(id).await.map_err(EngineError::from_engine("inspect the command"))?;
        Ok(if inspected.running.unwrap_or(false) { None } else { Some(inspected.exit_code.unwrap_or(-1)) })
    }

    /// Process id of the command on the node, while it is running.
    pub async fn exec_pid(&self, id: &str) -> Result<Option<i32>, EngineError> {
        let inspected = self.docker.inspect_exec(id).await.map_err(EngineError::from_engine("inspect the command"))?;
        let pid = inspected.pid.filter(|pid| *pid > 0 && inspected.running.unwrap_or(false));
        Ok(pid.and_then(|pid| i32::try_from(pid).ok()))
    }

    pub async fn exec_resize(&self, id: &str, width: u16, height: u16) -> Result<(), EngineError> {
        let resized = self.docker.resize_exec(id, ResizeExecOptions { height, width }).await;
        resized.map_err(EngineError::from_engine("resize the terminal"))
    }
}
