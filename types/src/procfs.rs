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

/// The line in `/proc/PID/stat` of a process that exists.
pub fn read_stat(pid: impl std::fmt::Display) -> Option<String> {
    read(&format!("/proc/{pid}/stat")).ok()
}

/// The fields of `/proc/PID/stat`.
pub struct StatFields<'a> {
    /// The command's name, without the parentheses.
    pub name: &'a str,
    /// From the state on.
    rest: Vec<&'a str>,
}

impl<'a> StatFields<'a> {
    /// Splits a line of [`read_stat`].
    pub fn of(line: &'a str) -> Option<Self> {
        // The name may contain anything, brackets too.
        let (name, rest) = line.split_once('(')?.1.rsplit_once(')')?;
        Some(Self { name, rest: rest.split_whitespace().collect() })
    }

    /// The letter that `ps` shows for the main thread.
    pub fn state(&self) -> Option<char> {
        self.rest.first()?.chars().next()
    }

    /// The field with this number in proc(5), where the state is field 3.
    pub fn get(&self, number: usize) -> Option<u64> {
        self.rest.get(number - 3)?.parse().ok()
    }
}
