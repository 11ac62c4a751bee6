//! The TCP protocol between `srun`, the hub and the hosts.
//! After the [handshake](super::handshake), each frame has a type byte, a length (u32, little endian) and a payload.
//! The types are `j` for JSON ([`Message`]), `0` for input, `1` for output and `2` for errors.

use super::request::Want;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// The maximum frame size, far above that of a command with its environment.
const MAX_FRAME_BYTES: u32 = 8 << 20;

/// A connection to a hub or a shim.
pub trait Connection: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Connection for T {}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Message {
    /// Host to hub: this rank can accept a command.
    Offer(u32),
    /// `srun` to hub: a request for ranks.
    Ask(Want),
    /// `srun` to hub: relay the rest of this connection to the given rank.
    Take(u32),
    /// Hub to `srun`: the reason why the step is waiting.
    Waits(String),
    /// Hub to `srun`: the request can never be satisfied.
    Refused(String),
    /// Hub to `srun`: the step's allocation.
    Granted(Granted),
    /// `srun` to host: the command.
    Run(Run),
    /// Client to hub: a request for the running steps.
    List,
    /// Client to hub: a signal for this step. The reply is as for `List`.
    SignalStep(u64, i32),
    /// Hub to client: the running steps.
    Steps(Vec<StepInfo>),
    /// `srun` to host: the terminal's new rows and columns.
    Resize(u32, u32),
    /// Hub to `srun`, and `srun` to host: a signal for the command.
    Signal(i32),
    /// `srun` to host: end of input.
    InputEnd,
    /// Host to `srun`: the number of input bytes consumed.
    Read(u64),
    /// Host to `srun`: the bytes of memory in use, if `Run.reports_memory` is set.
    Memory(u64),
    /// Host to `srun`, and `srun` to hub: the exit status of the task or the step. This is the last frame.
    Ended(Ended),
    /// Hub to host: the script has ended.
    Over,
    /// Session to client: it has started, or it has connected and bytes follow instead of frames.
    Ready,
    /// Client to session: connect to this port of the node, given by name or number.
    Connect(String),
    /// Client to session: run an SSH server that accepts this public key.
    Ssh(String),
    /// Shim to client: the rank's own output follows.
    Attached,
}

/// A running step.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct StepInfo {
    pub step: u64,
    pub name: String,
    pub started_unix_ms: u64,
    /// The host of each task.
    pub hosts: Vec<String>,
}

/// A step's allocation.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Granted {
    pub step: u64,
    pub ranks: Vec<u32>,
    /// Each task's GPUs, as a bit mask of the job's GPUs on its node. Empty if the step did not
    /// request GPUs.
    #[serde(default)]
    pub gpus: Vec<u64>,
    /// The job's ranks per node.
    #[serde(rename = "each")]
    pub ranks_per_node: u32,
    /// The address of the step's first task, and a port reserved for the step.
    pub address: String,
    pub port: u16,
    /// The launcher's values of the overridable variables, used to detect which ones the script
    /// changed.
    #[serde(rename = "given")]
    pub launcher_env: BTreeMap<String, String>,
    /// The job's variables that name output files, for an `srun` that lacks them.
    #[serde(default)]
    pub job_env: BTreeMap<String, String>,
    /// In a step over several components, the hosts of all of them, to which `ranks` then refers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<String>,
}

/// The command for one task of a step.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Run {
    pub command: Vec<String>,
    pub directory: String,
    /// The script's environment, without per-rank variables.
    pub env: BTreeMap<String, String>,
    pub step: Granted,
    /// The task's index in the step.
    pub task: u32,
    pub input: bool,
    #[serde(default)]
    pub reports_memory: bool,
    /// The rows and columns of the task's terminal.
    #[serde(default)]
    pub terminal: Option<(u32, u32)>,
    /// The job's variables are added to `env`, because `srun` runs outside the job.
    #[serde(default)]
    pub inherits_job_env: bool,
    /// Standard output goes to a file, so the job's secret variables are masked in it.
    #[serde(default)]
    pub has_output_file: bool,
}

/// A command's exit status.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Ended {
    /// The exit code, or 128 plus the signal number, as in a shell.
    pub code: i32,
    pub signal: Option<i32>,
    /// The contents of its error file, or the reason why it could not start.
    pub detail: String,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Frame {
    Message(Box<Message>),
    Input(Vec<u8>),
    Output(Vec<u8>),
    Errors(Vec<u8>),
}

impl From<Message> for Frame {
    fn from(message: Message) -> Self {
        Self::Message(Box::new(message))
    }
}

pub async fn write(to: &mut (impl AsyncWrite + Unpin), frame: &Frame) -> io::Result<()> {
    to.write_all(&encode(frame)?).await?;
    // TLS keeps what the socket cannot take at once.
    to.flush().await
}

pub fn encode(frame: &Frame) -> io::Result<Vec<u8>> {
    let json;
    let (kind, bytes) = match frame {
        Frame::Message(message) => {
            json = serde_json::to_vec(message).map_err(io::Error::other)?;
            (b'j', &json)
        }
        Frame::Input(bytes) => (b'0', bytes),
        Frame::Output(bytes) => (b'1', bytes),
        Frame::Errors(bytes) => (b'2', bytes),
    };
    let length = u32::try_from(bytes.len()).ok().filter(|n| *n <= MAX_FRAME_BYTES);
    let length =
        length.ok_or_else(|| io::Error::other("the command and its environment are too large to send"))?;
    let mut encoded = Vec::with_capacity(bytes.len() + 5);
    encoded.push(kind);
    encoded.extend_from_slice(&length.to_le_bytes());
    encoded.extend_from_slice(bytes);
    Ok(encoded)
}

/// Reads the next frame. Returns `None` when the connection closes.
pub async fn read(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Frame>> {
    let mut head = [0; 5];
    match from.read_exact(&mut head).await {
        Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        other => other?,
    };
    let length = u32::from_le_bytes([head[1], head[2], head[3], head[4]]);
    if length > MAX_FRAME_BYTES {
        return Err(io::Error::other(format!("step protocol error: a frame of {length} bytes is too large")));
    }
    let mut bytes = vec![0; length as usize];
    from.read_exact(&mut bytes).await?;
    Ok(Some(match head[0] {
        b'j' => Frame::Message(serde_json::from_slice(&bytes).map_err(io::Error::other)?),
        b'0' => Frame::Input(bytes),
        b'1' => Frame::Output(bytes),
        b'2' => Frame::Errors(bytes),
        other => return Err(io::Error::other(format!("step protocol error: unknown frame type {other}"))),
    }))
}
