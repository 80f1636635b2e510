//! Protocol between the agent and a supervisor: frames of a 32-bit big-endian length and JSON over a
//! Unix socket.
//!
//! The first request of a connection is `Hello` with a version that the agent supports. The supervisor
//! answers with the same version, or with its newest one if it does not support that, and then closes
//! the connection. So the agent finds a common version and does not use newer requests. A supervisor is
//! as old as its task, which may be several upgrades older than the agent.

use crate::task::state::{ExitStatus, State};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

/// Supported protocol versions; the newest is that of this build's supervisors. Raise the oldest only
/// when no task started with it can be left: a supervisor with an unsupported version can be neither
/// adopted nor killed.
pub const SUPPORTED_VERSIONS: RangeInclusive<u32> = 1..=1;

/// Largest frame; the length is checked before memory is allocated. The largest legitimate content is a
/// task's environment.
pub const FRAME_BYTES_MAX: usize = 8 << 20;

pub(crate) const SOCKET: &str = "sock";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    Hello {
        version: u32,
    },
    Status,
    /// Answered when the task is running or has failed to start.
    AwaitStart,
    Signal {
        signal: String,
    },
    /// Sends the signal at once, and SIGKILL to the whole cgroup after the timeout. Answered immediately.
    Kill {
        signal: String,
        timeout_ms: u64,
    },
    /// Answered with `Exited`, or with `StillRunning` after half a minute, so that the supervisor notices a
    /// vanished agent.
    Wait,
    /// The exit status has been recorded, so the supervisor can exit. Refused while the task is running.
    Forget,
    /// Runs an additional command in the task. After `Done`, the connection carries its streams.
    Exec(ExecRequest),
    /// The same in a container of the built-in runtime. Supervisors before 0.5.0 close the connection.
    ExecAs(ExecRequest, ExecOverrides),
}

/// What replaces the container's own settings for one command.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecOverrides {
    pub user: Option<String>,
    pub work_dir: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecRequest {
    /// Command line. The program is searched for like the task's own.
    pub argv: Vec<String>,
    /// Use a terminal instead of three pipes.
    pub tty: bool,
    /// Additional environment variables, which override the task's own.
    pub env: BTreeMap<String, String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    Hello { version: u32 },
    Status(State),
    Done,
    StillRunning,
    Exited(ExitStatus),
    Refused { reason: String },
}

impl Reply {
    /// The variant's name, for error messages.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Hello { .. } => "Hello",
            Self::Status(_) => "Status",
            Self::Done => "Done",
            Self::StillRunning => "StillRunning",
            Self::Exited(_) => "Exited",
            Self::Refused { .. } => "Refused",
        }
    }
}

/// The version with which a supervisor answers a `Hello`.
pub(crate) fn negotiate(supported: &RangeInclusive<u32>, requested: u32) -> u32 {
    if supported.contains(&requested) { requested } else { *supported.end() }
}

pub(crate) fn encode<T: Serialize>(message: &T) -> io::Result<Vec<u8>> {
    let body = serde_json::to_vec(message).map_err(io::Error::other)?;
    let length = u32::try_from(body.len()).ok().filter(|_| body.len() <= FRAME_BYTES_MAX);
    let length = length.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "the message is too large"))?;
    Ok([&length.to_be_bytes()[..], &body].concat())
}

pub(crate) fn decode<T: DeserializeOwned>(body: &[u8]) -> io::Result<T> {
    serde_json::from_slice(body).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

pub(crate) fn frame_length(header: [u8; 4]) -> io::Result<usize> {
    let length = u32::from_be_bytes(header) as usize;
    if length <= FRAME_BYTES_MAX {
        Ok(length)
    } else {
        Err(io::Error::new(io::ErrorKind::InvalidData, format!("a frame of {length} bytes is too large")))
    }
}

pub(crate) fn write_frame<T: Serialize>(mut to: impl Write, message: &T) -> io::Result<()> {
    to.write_all(&encode(message)?)
}

/// Reads a frame; `UnexpectedEof` if the other side has closed the connection.
pub(crate) fn read_frame<T: DeserializeOwned>(mut from: impl Read) -> io::Result<T> {
    let mut header = [0; 4];
    from.read_exact(&mut header)?;
    let mut body = vec![0; frame_length(header)?];
    from.read_exact(&mut body)?;
    decode(&body)
}

/// A path for the socket that fits into `sockaddr_un`, however deep the directory is. Valid while the
/// returned file is open.
pub(crate) fn socket_path(control: &Path) -> io::Result<(File, PathBuf)> {
    daemon::short_path(control, SOCKET)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_survive_a_round_trip() {
        let request = Request::Kill { signal: "SIGTERM".into(), timeout_ms: 5 };
        let bytes = encode(&request).expect("encodes");
        assert_eq!(read_frame::<Request>(&bytes[..]).expect("decodes"), request);
    }

    #[test]
    fn supervisor_accepts_every_supported_version() {
        assert_eq!([1, 2, 3, 4].map(|requested| negotiate(&(2..=3), requested)), [3, 2, 3, 3]);
    }

    #[test]
    fn hostile_frames_are_errors() {
        assert_eq!(read_frame::<Request>(&[][..]).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        assert_eq!(read_frame::<Request>(&[0, 0, 0, 9, b'x'][..]).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        assert_eq!(read_frame::<Request>(&[0xff; 64][..]).unwrap_err().kind(), io::ErrorKind::InvalidData);
        assert_eq!(read_frame::<Request>(&b"\0\0\0\x04nope"[..]).unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}
