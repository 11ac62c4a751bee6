//! The manager's wall clock, as a second opinion on this machine's.

use firefly_types::clock::unix_ms;
use std::sync::atomic::{AtomicI64, Ordering};
use tonic::Response;

const HEADER: &str = "firefly-unix-ms";

/// The manager's clock minus this machine's.
static OFFSET_MS: AtomicI64 = AtomicI64::new(0);

/// A manager's reply with its time.
pub fn reply_with_time<T>(reply: T) -> Response<T> {
    let mut response = Response::new(reply);
    response.metadata_mut().insert(HEADER, unix_ms().into());
    response
}

pub(crate) fn observe<T>(response: &Response<T>) {
    let theirs = response.metadata().get(HEADER).and_then(|value| value.to_str().ok()?.parse::<i64>().ok());
    if let Some(theirs) = theirs {
        OFFSET_MS.store(theirs.saturating_sub_unsigned(unix_ms()), Ordering::Relaxed);
    }
}

/// How far the manager's clock was ahead of this machine's when the session was last renewed. Zero if unknown.
pub fn manager_clock_offset_ms() -> i64 {
    OFFSET_MS.load(Ordering::Relaxed)
}
