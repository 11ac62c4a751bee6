//! User account lookup through the system's name service.

/// What the system's name service calls a user.
pub fn user_name(uid: u32) -> Option<String> {
    Some(name_and_home(uid)?.0)
}

/// Name and home folder.
pub fn name_and_home(uid: u32) -> Option<(String, String)> {
    entry(uid).map(|(name, home, _)| (name, home))
}

/// Name and primary group.
pub fn name_and_gid(uid: u32) -> Option<(String, u32)> {
    entry(uid).map(|(name, _, gid)| (name, gid))
}

fn entry(uid: u32) -> Option<(String, String, u32)> {
    let mut buffer = vec![0u8; 16 << 10];
    let mut result = std::ptr::null_mut();
    // SAFETY: `entry` and `buffer` live until their last use below; getpwuid_r writes only into
    // them; `result` is checked before `entry` is read, and its texts are then NUL-terminated strings
    // inside `buffer`.
    unsafe {
        let mut entry = std::mem::zeroed::<libc::passwd>();
        let code =
            libc::getpwuid_r(uid, &raw mut entry, buffer.as_mut_ptr().cast(), buffer.len(), &raw mut result);
        if code != 0 || result.is_null() || entry.pw_dir.is_null() || entry.pw_name.is_null() {
            return None;
        }
        let text = |text| std::ffi::CStr::from_ptr(text).to_str().ok().map(str::to_owned);
        Some((text(entry.pw_name)?, text(entry.pw_dir)?, entry.pw_gid))
    }
}

/// The groups of a user whose primary group is `gid`, including that one.
pub fn groups_of(user: &str, gid: u32) -> Vec<u32> {
    let Ok(user) = std::ffi::CString::new(user) else { return vec![gid] };
    let mut count: libc::c_int = 256;
    loop {
        let mut groups = vec![0u32; count.unsigned_abs() as usize];
        // SAFETY: `user` is NUL-terminated, and `groups` has `count` entries.
        let result = unsafe { libc::getgrouplist(user.as_ptr(), gid, groups.as_mut_ptr(), &raw mut count) };
        // After a failure, `count` is the number of entries that are needed.
        let needed = usize::try_from(count).unwrap_or(0);
        if result >= 0 {
            groups.truncate(needed);
            return groups;
        }
        if needed <= groups.len() {
            return vec![gid];
        }
    }
}
