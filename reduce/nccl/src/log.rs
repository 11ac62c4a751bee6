//! Messages on standard error.

use firefly_types::lock;
use std::collections::BTreeSet;
use std::io::Write;
use std::sync::Mutex;

pub(crate) fn log(message: &str) {
    // One write keeps the lines of several ranks apart. A closed stream must not stop the trainer.
    let _ = std::io::stderr().write_all(format!("ffnccl: {message}\n").as_bytes());
}

/// Logs a message that several communicators or calls may have.
pub(crate) fn log_once(message: String) {
    static LOGGED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    if lock(&LOGGED).insert(message.clone()) {
        log(&message);
    }
}
