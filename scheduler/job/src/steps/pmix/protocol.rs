//! The messages between `srun` and the PMIx servers of its step.
//!
//! A packet has the lengths of its two parts (u32, little endian), a JSON message, and data of the PMIx library. A final
//! newline keeps the output's masker from withholding the last bytes.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;

const HEADER_BYTES: usize = 8;
const MAX_PACKET_BYTES: usize = 1 << 30;

/// One node of a step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Unique within the step.
    pub name: String,
    /// An earlier node has the same host name, so the two may be agents of one machine.
    pub shares_host: bool,
    pub tasks: Vec<u32>,
}

/// From `srun` to a server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    /// The first order. `node` is the server's position in `nodes`.
    Start { namespace: String, nodes: Vec<Node>, node: usize },
    /// The result of the server's `Fence` or `Fetch`, with data. The status is PMIx's.
    Reply { request: u64, status: i32 },
    /// Another server needs the data of a local task.
    Serve { node: usize, request: u64, task: u32 },
    /// A local task has exited.
    Exited { task: u32 },
}

/// From a server to `srun`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Report {
    /// The answer to `Start`: the variables with which each local task finds the server.
    Ready { variables: BTreeMap<u32, BTreeMap<String, String>> },
    /// The answer to `Start` on a node without the default library.
    NotInstalled { cause: String },
    /// A local task has initialised PMIx.
    Connected,
    /// The local participants have entered a barrier, with data. `tasks` is sorted, and empty for all tasks.
    Fence { request: u64, tasks: Vec<u32> },
    /// A local task needs the data of another node's task.
    Fetch { request: u64, task: u32 },
    /// The answer to `Serve`, with data.
    Served { node: usize, request: u64, status: i32 },
    /// A task has called `MPI_Abort`.
    Aborted { task: u32, code: i32 },
    /// The answer to `Exited`, if the task had not finalised PMIx.
    Unfinished { task: u32, was_connected: bool },
}

pub fn encode(message: &impl Serialize, data: &[u8]) -> Vec<u8> {
    let json = serde_json::to_vec(message).unwrap_or_default();
    // The receiver refuses a length that is too large.
    let length = |part: &[u8]| u32::try_from(part.len()).unwrap_or(u32::MAX).to_le_bytes();
    [&length(&json)[..], &length(data), &json, data, b"\n"].concat()
}

/// Splits a byte stream into packets.
#[derive(Default)]
pub struct Decoder(Vec<u8>);

impl Decoder {
    pub fn push(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    /// The next complete message, with its data.
    pub fn take<T: DeserializeOwned>(&mut self) -> io::Result<Option<(T, Vec<u8>)>> {
        let Some(&[a, b, c, d, e, f, g, h]) = self.0.first_chunk::<HEADER_BYTES>() else { return Ok(None) };
        let data_start = HEADER_BYTES + u32::from_le_bytes([a, b, c, d]) as usize;
        let end = data_start + u32::from_le_bytes([e, f, g, h]) as usize;
        if end > MAX_PACKET_BYTES {
            return Err(io::Error::other(format!("a PMIx message of {end} bytes is too large")));
        }
        if self.0.len() <= end {
            return Ok(None);
        }
        let message = serde_json::from_slice(&self.0[HEADER_BYTES..data_start])?;
        let data = self.0[data_start..end].to_vec();
        self.0.drain(..=end);
        Ok(Some((message, data)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn packets_survive_any_split_and_no_bytes_cause_a_panic(data: Vec<u8>, size in 1..50_usize) {
            let (order, mut decoder, mut taken) = (Order::Exited { task: 3 }, Decoder::default(), Vec::new());
            for piece in encode(&order, &data).repeat(2).chunks(size) {
                decoder.push(piece);
                taken.extend(std::iter::from_fn(|| decoder.take::<Order>().unwrap()));
            }
            prop_assert_eq!(taken, vec![(order, data.clone()); 2]);
            decoder.push(&[data.first().map_or(0, |byte| byte % 8), 0, 0, 0]);
            decoder.push(&data);
            let _ = decoder.take::<Order>();
        }
    }
}
