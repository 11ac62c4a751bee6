//! POSIX ACLs, as `setfacl` sets them, and their enforcement on every node.

use firefly_local::Shape;
use firefly_tests::Cluster;
use firefly_tests::member::shell_as;
use std::ffi::CString;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

const ANN: u32 = 1000;
const BOB: u32 = 1001;

/// The ACL, with a mask entry, that `setfacl -m u:ANN:RIGHTS` produces on a file with this mode.
fn acl(mode: u32, rights: u16) -> Vec<u8> {
    let bits = |shift: u32| (mode >> shift & 7) as u16;
    let entries = [
        (1, bits(6), u32::MAX),
        (2, rights, ANN),
        (4, 0, u32::MAX),
        (0x10, bits(3), u32::MAX),
        (0x20, bits(0), u32::MAX),
    ];
    let entry = |(tag, rights, id): (u16, u16, u32)| {
        [&tag.to_le_bytes()[..], &rights.to_le_bytes(), &id.to_le_bytes()].concat()
    };
    [2u32.to_le_bytes().to_vec(), entries.into_iter().flat_map(entry).collect()].concat()
}

fn set(path: &Path, name: &str, value: &[u8]) -> io::Result<()> {
    let (path, name) = (CString::new(path.as_os_str().as_bytes()).unwrap(), CString::new(name).unwrap());
    // SAFETY: both strings are NUL-terminated, and the length is that of the value.
    let set = unsafe { libc::setxattr(path.as_ptr(), name.as_ptr(), value.as_ptr().cast(), value.len(), 0) };
    if set == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

fn get(path: &Path, name: &str) -> Option<Vec<u8>> {
    let (path, name) = (CString::new(path.as_os_str().as_bytes()).unwrap(), CString::new(name).unwrap());
    let mut value = vec![0u8; 4096];
    // SAFETY: both strings are NUL-terminated, and the length is that of the buffer.
    let got = unsafe { libc::getxattr(path.as_ptr(), name.as_ptr(), value.as_mut_ptr().cast(), value.len()) };
    value.truncate(usize::try_from(got).ok()?);
    Some(value)
}

const ACCESS: &str = "system.posix_acl_access";
const DEFAULT: &str = "system.posix_acl_default";

#[test]
fn an_acl_is_enforced_on_every_node_as_soon_as_it_is_set() {
    let mut cluster =
        Cluster::start_shape(&Shape { port_base: 0, storage_servers: 2, agents: 0, ..Shape::default() });
    let (here, there) = (cluster.mount(), cluster.mount());
    let [dir, seen] = [&here, &there].map(|node| node.join("dir"));
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("file"), "text").unwrap();
    let mode = |path: &Path| fs::metadata(path).unwrap().mode() & 0o7777;
    let chmod = |path: &Path, mode| fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    chmod(&dir, 0o700);
    let reads = |user| shell_as(user, "cat \"$0\"/file", &seen).code == 0;
    let writes = |user| shell_as(user, "echo more > \"$0\"/made", &seen).code == 0;

    assert!(!reads(ANN) && get(&dir, ACCESS).is_none());
    set(&dir, ACCESS, &acl(0o750, 7)).unwrap();
    assert!(reads(ANN) && !reads(BOB) && !writes(ANN), "the mask limits the user's permissions");
    assert_eq!((mode(&seen), get(&seen, ACCESS)), (0o750, Some(acl(0o750, 7))));
    chmod(&seen, 0o770);
    assert_eq!(get(&dir, ACCESS), Some(acl(0o770, 7)), "chmod sets the mask");
    assert!(writes(ANN) && !writes(BOB));
    assert_eq!(shell_as(0, "ls -ld \"$0\" | cut -c1-11", &dir).ok(), "drwxrwx---+\n");
    // A permission revoked on one node is also revoked on the node that has just used it.
    set(&dir, ACCESS, &acl(0o700, 7)).unwrap();
    assert!(!reads(ANN));
    set(&dir, ACCESS, b"no list").unwrap_err();

    // New entries inherit the default ACL, which overrides the umask.
    set(&dir, ACCESS, &acl(0o770, 7)).unwrap();
    set(&dir, DEFAULT, &acl(0o770, 6)).unwrap();
    assert!(cluster.local.kill_role("meta").unwrap());
    cluster.up();
    shell_as(0, "umask 077; echo new > \"$0\"/new; mkdir \"$0\"/sub; echo in > \"$0\"/sub/in", &seen).ok();
    assert_eq!(
        [mode(&dir.join("new")), mode(&dir.join("sub")), mode(&dir.join("sub/in"))],
        [0o660, 0o770, 0o660]
    );
    shell_as(ANN, "cat \"$0\"/new && echo by ann >> \"$0\"/new", &dir).ok();
    assert!(shell_as(BOB, "cat \"$0\"/new", &dir).code != 0);
    assert_eq!(get(&dir.join("sub"), DEFAULT), Some(acl(0o770, 6)));
    assert!(get(&dir.join("new"), DEFAULT).is_none());
    // Without a default ACL, the umask applies.
    shell_as(0, "umask 027; echo new > \"$0\"/plain; mkdir \"$0\"/folder", &here).ok();
    assert_eq!([mode(&there.join("plain")), mode(&there.join("folder"))], [0o640, 0o750]);
}
