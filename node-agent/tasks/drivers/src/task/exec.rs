//! `alloc exec`: the agent's side, and the packets that carry a command's streams between the agent and the supervisor.
//!
//! After the supervisor's `Done`, the connection carries packets instead of requests: a 32-bit
//! big-endian length, a kind, and that many bytes. Closing the connection kills the command.

use crate::protocol::{ExecOverrides, ExecRequest, Request};
use crate::task::handle::{HandleError, TaskHandle};
use std::io::{self, Read, Write};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};

/// Largest packet; the length is checked before memory is allocated.
const PACKET_BYTES_MAX: usize = 1 << 20;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExecInput {
    Stdin(Vec<u8>),
    CloseStdin,
    Resize {
        width: u16,
        height: u16,
    },
    /// Signal for the command, such as `SIGTERM`.
    Signal(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExecOutput {
    Stdout(Vec<u8>),
    Stderr(Vec<u8>),
    /// Exit code: 128 plus the signal's number for a signal, 126 or 127 if the command cannot be executed,
    /// as in shells. Always the last packet.
    Exited(i32),
}

/// A command that runs inside a task. Dropping both halves kills it.
#[derive(Debug)]
pub struct ExecStreams {
    sender: ExecSender,
    receiver: ExecReceiver,
}

#[derive(Debug)]
pub struct ExecSender(OwnedWriteHalf);

#[derive(Debug)]
pub struct ExecReceiver(OwnedReadHalf);

impl TaskHandle {
    /// Starts a command inside the running task.
    pub async fn exec(&self, request: &ExecRequest) -> Result<ExecStreams, HandleError> {
        self.open_streams(&Request::Exec(request.clone())).await
    }

    /// As [`Self::exec`], in a container of the built-in runtime. Without a command, a held container's own runs.
    pub async fn exec_as(&self, request: &ExecRequest, overrides: ExecOverrides) -> Result<ExecStreams, HandleError> {
        self.open_streams(&Request::ExecAs(request.clone(), overrides)).await
    }

    async fn open_streams(&self, request: &Request) -> Result<ExecStreams, HandleError> {
        let (from, to) = self.upgrade(request).await?.into_split();
        Ok(ExecStreams { sender: ExecSender(to), receiver: ExecReceiver(from) })
    }
}

impl ExecStreams {
    pub fn split(self) -> (ExecSender, ExecReceiver) {
        (self.sender, self.receiver)
    }
}

impl ExecSender {
    pub async fn send(&mut self, input: ExecInput) -> io::Result<()> {
        self.0.write_all(&encode(&Packet::from(input))?).await
    }
}

impl ExecReceiver {
    /// The next output. `None` if the supervisor went away before it reported the exit code.
    pub async fn next(&mut self) -> Option<ExecOutput> {
        Packet::receive(&mut self.0).await.ok()?.output().ok()
    }
}

/// A packet in either direction.
struct Packet {
    kind: u8,
    bytes: Vec<u8>,
}

const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const CLOSE_STDIN: u8 = 3;
const RESIZE: u8 = 4;
const SIGNAL: u8 = 5;
const EXITED: u8 = 6;

impl From<ExecInput> for Packet {
    fn from(input: ExecInput) -> Self {
        match input {
            ExecInput::Stdin(bytes) => Self { kind: STDIN, bytes },
            ExecInput::CloseStdin => Self { kind: CLOSE_STDIN, bytes: Vec::new() },
            ExecInput::Resize { width, height } => {
                Self { kind: RESIZE, bytes: [width.to_be_bytes(), height.to_be_bytes()].concat() }
            }
            ExecInput::Signal(name) => Self { kind: SIGNAL, bytes: name.into_bytes() },
        }
    }
}

impl From<ExecOutput> for Packet {
    fn from(output: ExecOutput) -> Self {
        match output {
            ExecOutput::Stdout(bytes) => Self { kind: STDOUT, bytes },
            ExecOutput::Stderr(bytes) => Self { kind: STDERR, bytes },
            ExecOutput::Exited(code) => Self { kind: EXITED, bytes: code.to_be_bytes().to_vec() },
        }
    }
}

impl Packet {
    async fn receive(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let mut header = [0; 5];
        from.read_exact(&mut header).await?;
        let mut packet = Self { kind: header[4], bytes: vec![0; length(header)?] };
        from.read_exact(&mut packet.bytes).await?;
        Ok(packet)
    }

    fn input(self) -> io::Result<ExecInput> {
        match (self.kind, self.bytes.as_slice()) {
            (STDIN, _) => Ok(ExecInput::Stdin(self.bytes)),
            (CLOSE_STDIN, _) => Ok(ExecInput::CloseStdin),
            (RESIZE, &[a, b, c, d]) => {
                Ok(ExecInput::Resize { width: u16::from_be_bytes([a, b]), height: u16::from_be_bytes([c, d]) })
            }
            (SIGNAL, name) => Ok(ExecInput::Signal(String::from_utf8_lossy(name).into_owned())),
            _ => Err(unknown(self.kind)),
        }
    }

    fn output(self) -> io::Result<ExecOutput> {
        match (self.kind, self.bytes.as_slice()) {
            (STDOUT, _) => Ok(ExecOutput::Stdout(self.bytes)),
            (STDERR, _) => Ok(ExecOutput::Stderr(self.bytes)),
            (EXITED, &[a, b, c, d]) => Ok(ExecOutput::Exited(i32::from_be_bytes([a, b, c, d]))),
            _ => Err(unknown(self.kind)),
        }
    }
}

pub(crate) fn read_input(mut from: impl Read) -> io::Result<ExecInput> {
    let mut header = [0; 5];
    from.read_exact(&mut header)?;
    let mut packet = Packet { kind: header[4], bytes: vec![0; length(header)?] };
    from.read_exact(&mut packet.bytes)?;
    packet.input()
}

pub(crate) async fn receive_input(from: &mut (impl AsyncRead + Unpin)) -> io::Result<ExecInput> {
    Packet::receive(from).await?.input()
}

pub(crate) async fn send_output(to: &mut (impl AsyncWrite + Unpin), output: ExecOutput) -> io::Result<()> {
    to.write_all(&encode(&Packet::from(output))?).await
}

pub(crate) fn write_output(mut to: impl Write, output: ExecOutput) -> io::Result<()> {
    to.write_all(&encode(&Packet::from(output))?)
}

fn encode(packet: &Packet) -> io::Result<Vec<u8>> {
    let length = u32::try_from(packet.bytes.len()).ok().filter(|_| packet.bytes.len() <= PACKET_BYTES_MAX);
    let length = length.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "the packet exceeds 1 MiB"))?;
    Ok([&length.to_be_bytes()[..], &[packet.kind], &packet.bytes].concat())
}

fn length([a, b, c, d, _]: [u8; 5]) -> io::Result<usize> {
    let length = u32::from_be_bytes([a, b, c, d]) as usize;
    let too_large = || io::Error::new(io::ErrorKind::InvalidData, format!("a packet of {length} bytes is too large"));
    (length <= PACKET_BYTES_MAX).then_some(length).ok_or_else(too_large)
}

fn unknown(kind: u8) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("invalid packet type {kind}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_survive_a_round_trip() {
        for input in [
            ExecInput::Stdin(b"x\0y".to_vec()),
            ExecInput::CloseStdin,
            ExecInput::Resize { width: 300, height: 2 },
            ExecInput::Signal("SIGHUP".into()),
        ] {
            let bytes = encode(&Packet::from(input.clone())).expect("encodes");
            assert_eq!(read_input(&bytes[..]).expect("decodes"), input);
        }
    }

    #[test]
    fn hostile_packets_are_errors() {
        for bytes in [&b"\0\0\0\x01\x09x"[..], b"\0\0\0\x01\x04x", b"\xff\xff\xff\xff\0", b"\0\0"] {
            assert!(read_input(bytes).is_err(), "{bytes:?}");
        }
    }
}
