//! What `srun`, hub and hosts say to each other over one TCP connection each.
//!
//! First both prove that they hold the job's secret, bound to fresh numbers of both. Then frames follow: a letter, the
//! length (u32, little endian), and so many bytes: `j` JSON ([`Say`]), `0` input, `1` output, `2` errors.

use super::Want;
use firefly_types::ClusterSecret;
use rustix::net::sockopt;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

/// Largest frame: a command with its environment is below it by far.
const MOST_BYTES: u32 = 8 << 20;
/// Whoever does not prove itself within this time is nobody.
const HANDSHAKE: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Say {
    /// Host to hub: this process of the job can be given a command.
    Offer(u32),
    /// `srun` to hub.
    Ask(Want),
    /// `srun` to hub: what follows is for this process, and what comes back from it.
    Take(u32),
    /// Hub to `srun`: for what it waits.
    Waits(String),
    /// Hub to `srun`: never.
    Refused(String),
    /// Hub to `srun`: go on.
    Granted(Granted),
    /// `srun` to host.
    Run(Run),
    /// `srun` to host: a signal for the command.
    Signal(i32),
    /// `srun` to host: there is no more input.
    InputEnd,
    /// Host to `srun`: so much of the input was read.
    Read(u64),
    /// Host to `srun`: the command's end. The last frame.
    Ended(Ended),
    /// Hub to host: the script has ended.
    Over,
}

/// A step and its processes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Granted {
    pub(crate) step: u64,
    pub(crate) ranks: Vec<u32>,
    /// Processes of the job on each node.
    pub(crate) each: u32,
    /// Where its first process can be reached, and a port there that nobody else has.
    pub(crate) address: String,
    pub(crate) port: u16,
    /// What the launcher gave to the script, of that which differs between processes or steps: a script that changed
    /// it means it.
    pub(crate) given: BTreeMap<String, String>,
}

/// A command for one process of a step.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Run {
    pub(crate) command: Vec<String>,
    pub(crate) directory: String,
    /// The script's environment, without what differs between processes.
    pub(crate) env: BTreeMap<String, String>,
    pub(crate) step: Granted,
    /// Its number in the step.
    pub(crate) task: u32,
    pub(crate) input: bool,
}

/// How a command ended.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Ended {
    /// As a shell tells it: 128 and the signal if one ended it.
    pub(crate) code: i32,
    pub(crate) signal: Option<i32>,
    /// What it left in its error file, or why it could not be run.
    pub(crate) detail: String,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Frame {
    Say(Box<Say>),
    Input(Vec<u8>),
    Output(Vec<u8>),
    Errors(Vec<u8>),
}

impl From<Say> for Frame {
    fn from(say: Say) -> Self {
        Self::Say(Box::new(say))
    }
}

pub(crate) async fn write(to: &mut (impl AsyncWrite + Unpin), frame: &Frame) -> io::Result<()> {
    let json;
    let (letter, bytes) = match frame {
        Frame::Say(say) => {
            json = serde_json::to_vec(say).map_err(io::Error::other)?;
            (b'j', &json)
        }
        Frame::Input(bytes) => (b'0', bytes),
        Frame::Output(bytes) => (b'1', bytes),
        Frame::Errors(bytes) => (b'2', bytes),
    };
    let length = u32::try_from(bytes.len()).ok().filter(|n| *n <= MOST_BYTES);
    let length =
        length.ok_or_else(|| io::Error::other("the command and its environment are too large to send"))?;
    let mut whole = Vec::with_capacity(bytes.len() + 5);
    whole.push(letter);
    whole.extend_from_slice(&length.to_le_bytes());
    whole.extend_from_slice(bytes);
    to.write_all(&whole).await
}

/// The next frame; `None` at the end of the connection.
pub(crate) async fn read(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Frame>> {
    let mut head = [0; 5];
    match from.read_exact(&mut head).await {
        Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        other => other?,
    };
    let length = u32::from_le_bytes([head[1], head[2], head[3], head[4]]);
    if length > MOST_BYTES {
        return Err(io::Error::other(format!("step protocol error: a frame of {length} bytes is too large")));
    }
    let mut bytes = vec![0; length as usize];
    from.read_exact(&mut bytes).await?;
    Ok(Some(match head[0] {
        b'j' => Frame::Say(serde_json::from_slice(&bytes).map_err(io::Error::other)?),
        b'0' => Frame::Input(bytes),
        b'1' => Frame::Output(bytes),
        b'2' => Frame::Errors(bytes),
        other => return Err(io::Error::other(format!("step protocol error: unknown frame type {other}"))),
    }))
}

/// Connects to the hub; both sides have proven themselves then.
pub(crate) async fn connect(hub: &str, secret: &ClusterSecret) -> io::Result<TcpStream> {
    let shake = async {
        let mut stream = TcpStream::connect(hub).await?;
        set_up(&stream)?;
        let mine = fresh();
        let mut theirs = [0; 32];
        stream.read_exact(&mut theirs).await?;
        stream.write_all(&mine).await?;
        stream.write_all(&secret.prove(&[b"step client", &theirs, &mine])).await?;
        let mut proof = [0; 32];
        stream.read_exact(&mut proof).await?;
        if secret.verify(&[b"step hub", &theirs, &mine], &proof) {
            Ok(stream)
        } else {
            Err(io::Error::other(
                "authentication failed: the program at this address does not hold the job's \
                 secret",
            ))
        }
    };
    tokio::time::timeout(HANDSHAKE, shake).await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
}

/// The hub's side of it.
pub(crate) async fn accept(stream: &mut TcpStream, secret: &ClusterSecret) -> io::Result<()> {
    let shake = async {
        set_up(stream)?;
        let mine = fresh();
        let (mut theirs, mut proof) = ([0; 32], [0; 32]);
        stream.write_all(&mine).await?;
        stream.read_exact(&mut theirs).await?;
        stream.read_exact(&mut proof).await?;
        if !secret.verify(&[b"step client", &mine, &theirs], &proof) {
            return Err(io::Error::other("authentication failed: the peer does not hold the job's secret"));
        }
        stream.write_all(&secret.prove(&[b"step hub", &mine, &theirs])).await
    };
    tokio::time::timeout(HANDSHAKE, shake).await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
}

/// Hosts may have nothing to do for days: the connection must not be forgotten on the way.
fn set_up(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, Duration::from_secs(60))?;
    sockopt::set_tcp_keepintvl(stream, Duration::from_secs(10))?;
    Ok(())
}

/// 32 bytes that were never used before.
fn fresh() -> [u8; 32] {
    ClusterSecret::generate().prove(&[b"nonce"])
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn only_who_holds_the_jobs_secret_is_heard() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let hub = listener.local_addr().unwrap().to_string();
        let (ours, other) = (ClusterSecret::generate(), ClusterSecret::generate());
        for (theirs, known) in [(&ours, true), (&other, false)] {
            let (client, server) = tokio::join!(connect(&hub, theirs), async {
                let mut stream = listener.accept().await.unwrap().0;
                accept(&mut stream, &ours).await.map(|()| stream)
            });
            assert_eq!((client.is_ok(), server.is_ok()), (known, known));
            if let (Ok(mut client), Ok(mut server)) = (client, server) {
                for frame in [Say::Over.into(), Frame::Output(b"a\n".to_vec()), Say::Take(3).into()] {
                    write(&mut client, &frame).await.unwrap();
                    assert_eq!(read(&mut server).await.unwrap(), Some(frame));
                }
                client.write_all(b"1\xff\xff\xff\xff").await.unwrap();
                assert!(read(&mut server).await.is_err(), "too long");
                drop(client);
                assert_eq!(read(&mut server).await.unwrap(), None);
            }
        }
    }
}
