//! Support for tests that need something from their machine, such as root or FUSE.

/// Environment variable that turns every skipped test into a failure. CI sets it to `1`.
pub const REQUIRE_ALL: &str = "FIREFLY_REQUIRE_ALL";

/// Reports that the calling test cannot run on this machine. The caller returns afterwards.
///
/// # Panics
///
/// If [`REQUIRE_ALL`] is `1`, because Rust's test harness counts an early return as a pass.
#[track_caller]
pub fn skip(reason: &str) {
    let required = std::env::var_os(REQUIRE_ALL).is_some_and(|value| value == "1");
    assert!(!required, "this test cannot run here ({reason}), and {REQUIRE_ALL}=1 forbids skipping it");
    eprintln!("skipped: {reason}");
}
