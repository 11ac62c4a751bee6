//! Network frames: RPC, handshakes, RDMA negotiation and channels.

#![no_main]

firefly_fuzz::target!(firefly_net::fuzzing::DECODERS);
