//! POSIX permission bits. The server and the client's cache share this rule.

/// Whether `mode` grants all of `rights` (4: read, 2: write, 1: execute) to a user other than root. The first
/// class that matches decides (POSIX 4.5): an owner without the bit is refused even if everybody else has it.
pub fn grants(mode: u32, is_owner: bool, is_in_group: bool, rights: u32) -> bool {
    let shift = match (is_owner, is_in_group) {
        (true, _) => 6,
        (false, true) => 3,
        (false, false) => 0,
    };
    mode >> shift & rights == rights
}
