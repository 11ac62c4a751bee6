//! The protocol version table. Processes exchange their version when they connect, over gRPC and over `net` frames.
//!
//! | Version | Release | Change |
//! | --- | --- | --- |
//! | 1 to 3 | 0.1.0 to 0.4.0 | These are refused. |
//! | 4 | 0.5.0 | It sends no version over gRPC, so `control/src/protocol.rs` recognises it by its replies. |
//! | 5 | 0.6.0 | gRPC carries the version, and TLS can follow the `net` handshake ([`has_data_tls`]). |
//!
//! Raise [`CURRENT`] in each release that changes a message, and [`OLDEST`] to the version of the release before it.

use std::fmt::Display;

/// The version of this build.
pub const CURRENT: u16 = 5;

/// The oldest version that is accepted, for a rolling upgrade and its rollback.
pub const OLDEST: u16 = 4;

/// The release that speaks [`OLDEST`].
const OLDEST_RELEASE: &str = "0.5.0";

/// Whether the `net` handshake of this version negotiates TLS.
pub const fn has_data_tls(version: u16) -> bool {
    version >= 5
}

/// The one refusal of a peer that is older than [`OLDEST`].
pub fn refusal(peer: impl Display) -> String {
    format!(
        "{peer} runs a Firefly release before {OLDEST_RELEASE}, which cannot work with {}: stop it and upgrade it; \
         see docs/upgrades.md",
        env!("CARGO_PKG_VERSION")
    )
}
