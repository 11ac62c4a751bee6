//! Text files in `/proc`.

use std::io::{self, Read};

/// The name of this machine, unless it has none.
pub fn host_name() -> Option<String> {
    Some(read("/proc/sys/kernel/hostname").ok()?.trim().to_owned()).filter(|name| !name.is_empty())
}

/// Reads a file that contains a process's name. The kernel cuts that at 15 bytes, also inside a character, so
/// `read_to_string` would fail for some processes.
pub fn read(path: &str) -> io::Result<String> {
    // These files report no size. Without `take`, the standard library would ask for it.
    let mut bytes = Vec::with_capacity(4096);
    std::fs::File::open(path)?.take(u64::MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
