//! Network frames: RPC, handshakes, RDMA negotiation, channels and join tokens.

#![no_main]

firefly_fuzz::target!(firefly_net::fuzzing::DECODERS, firefly_registry::DECODERS);
