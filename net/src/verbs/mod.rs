//! Verbs objects that RPC's links and reduce's channels share: declarations, devices, ports,
//! queue pairs. Each owner destroys what it made, in the order that the library asks for: queue
//! pair, completion queue, channel; then memory regions; then the device.

pub(crate) mod completions;
pub(crate) mod device;
#[cfg(test)]
pub(crate) mod ear;
pub(crate) mod ffi;
pub(crate) mod negotiate;
#[cfg(test)]
pub(crate) mod null;
pub(crate) mod pairing;
pub(crate) mod port;
pub(crate) mod queue;
pub(crate) mod rail;
pub(crate) mod slab;
pub(crate) mod status;
pub(crate) mod topology;
pub(crate) mod window;

pub(crate) use completions::Completions;
pub(crate) use device::{Device, Keys, Reach, Region};
pub(crate) use port::Port;
pub(crate) use queue::{Completion, Done, Op, Queue, QueueOptions, Remote, Request};
pub(crate) use rail::{ActiveRail, Rail, Watcher};
pub(crate) use window::MemoryWindow;
