//! The fields of `/proc/PID/stat`.

/// The line of a process that exists.
pub(crate) fn read(pid: impl std::fmt::Display) -> Option<String> {
    firefly_types::procfs::read(&format!("/proc/{pid}/stat")).ok()
}

pub(crate) struct Fields<'a> {
    pub(crate) name: &'a str,
    /// From the state on.
    rest: Vec<&'a str>,
}

impl<'a> Fields<'a> {
    pub(crate) fn of(line: &'a str) -> Option<Self> {
        // The name may contain anything, brackets too.
        let (name, rest) = line.split_once('(')?.1.rsplit_once(')')?;
        Some(Self { name, rest: rest.split_whitespace().collect() })
    }

    /// The letter that `ps` shows for the main thread.
    pub(crate) fn state(&self) -> Option<char> {
        self.rest.first()?.chars().next()
    }

    /// The field with this number in proc(5), where the state is field 3.
    pub(crate) fn get(&self, number: usize) -> Option<u64> {
        self.rest.get(number - 3)?.parse().ok()
    }
}
