//! The snapshots of one submission. Every request runs as the job's user, so fs3 decides what they may pin.

use super::holds;
use crate::convert::status;
use firefly_proto::scheduler as wire;
use firefly_types::ErrorKind;
use fs3_client::snapshot::is_listing;
use fs3_client::{CreateSnapshotRequest, Credentials, Fs3, FsError, Inode, InodeKind, ROOT, pin_of};
use fs3_client::{SnapshotHold, UpdateSnapshotRequest};
use scheduler_core::Pin;
use std::path::Path;
use tonic::Status;

const READ_AND_SEARCH: u8 = 0o5;

fn invalid(message: impl Into<String>) -> FsError {
    FsError::invalid(ErrorKind::InvalidArgument, message)
}

/// The path as the submission names it.
fn source(pin: &Pin) -> &str {
    if pin.snapshot.is_empty() { &pin.path } else { &pin.snapshot }
}

/// The directory at a path, and the live directory's path. Links are refused, because agents mount at that path.
async fn locate(fs: &Fs3, who: &Credentials, path: &str) -> Result<(Inode, String), FsError> {
    let (mut inode, mut live) = (fs.getattr(ROOT).await?, String::new());
    for name in path.split('/').filter(|name| !name.is_empty()) {
        let parent = std::mem::take(&mut inode);
        inode = fs.lookup(who, parent.inode_id, name.as_bytes()).await?;
        match inode.kind() {
            InodeKind::Directory => {}
            InodeKind::Symlink => {
                return Err(invalid(format!("{name:?} is a symbolic link; pin its target")));
            }
            _ => return Err(invalid(format!("{name:?} is not a directory; pin the directory that has it"))),
        }
        // `.snapshots` and the snapshot's name are no part of the live path.
        if !is_listing(inode.inode_id) && !is_listing(parent.inode_id) {
            live = format!("{live}/{name}");
        }
    }
    if is_listing(inode.inode_id) {
        return Err(invalid("it is the list of snapshots; add the name of one"));
    }
    if live.is_empty() || Path::new(&live).starts_with("/.firefly") {
        return Err(invalid("jobs need to write there; pin the directory of the data set"));
    }
    fs.check_access(who, &inode, READ_AND_SEARCH).await?;
    Ok((inode, live))
}

/// Holds the snapshot that `dir` is in, or a new one of it for the pin number `index`.
async fn hold(
    fs: &Fs3,
    who: &Credentials,
    dir: &Inode,
    wanted: &Pin,
    random: &str,
    index: usize,
) -> Result<wire::Pin, FsError> {
    let hold = Some(SnapshotHold { name: holds::submission_name(random), ..SnapshotHold::default() });
    if let Some(pin) = pin_of(dir) {
        let change = UpdateSnapshotRequest { id: pin.snapshot_id, hold, ..Default::default() };
        fs.update_snapshot(who, &change).await?;
        return Ok(wire::Pin { snapshot: source(wanted).into(), ..pin });
    }
    let name = format!("pin-{random}-{index}");
    let new = CreateSnapshotRequest { inode_id: dir.inode_id, name, hold, ..Default::default() };
    let snapshot = fs.create_snapshot(who, &new).await?;
    Ok(wire::Pin {
        snapshot: format!("{}/.snapshots/{}", source(wanted).trim_end_matches('/'), snapshot.name),
        snapshot_id: snapshot.id,
        inode: dir.inode_id,
        ..wire::Pin::default()
    })
}

fn refusal(pin: &Pin, error: &FsError) -> Status {
    // A client would retry other kinds, and then report that the job may exist.
    let (kind, cause) = match error.kind() {
        ErrorKind::NotFound => (ErrorKind::NotFound, "there is no such directory on fs3".into()),
        ErrorKind::AccessDenied | ErrorKind::PermissionDenied => {
            (ErrorKind::PermissionDenied, "permission denied; you must be able to list the directory".into())
        }
        ErrorKind::TooLarge => (
            ErrorKind::TooLarge,
            format!("{error}; delete snapshots, or pin an existing one as DIR/.snapshots/NAME"),
        ),
        ErrorKind::InvalidArgument => (ErrorKind::InvalidArgument, error.to_string()),
        _ => (ErrorKind::Internal, error.to_string()),
    };
    status(kind, format!("cannot pin {}: {cause}", source(pin)))
}

/// Completes the pins, and leaves the hold of the submission `random` on each snapshot. With `defers`, the pins of live
/// directories are only checked, and those directories need not exist yet.
pub(super) async fn take(
    fs: &Fs3,
    who: &Credentials,
    wanted: &[Pin],
    random: &str,
    defers: bool,
) -> Result<Vec<Pin>, Status> {
    let mut dirs: Vec<(Option<Inode>, String)> = Vec::new();
    for pin in wanted {
        let found = locate(fs, who, source(pin)).await;
        let is_missing = match &found {
            Ok((dir, _)) => pin_of(dir)
                .is_none_or(|found| (found.snapshot_id, found.inode) != (pin.snapshot_id, pin.inode)),
            Err(error) => error.kind() == ErrorKind::NotFound,
        };
        if is_missing && !pin.snapshot.is_empty() {
            return Err(status(ErrorKind::NotFound, crate::convert::pin_to(pin).missing_message()));
        }
        let (dir, live) = match found {
            Err(_) if defers && is_missing => (None, pin.path.clone()),
            Err(error) => return Err(refusal(pin, &error)),
            Ok((dir, live)) => (Some(dir).filter(|dir| !defers || pin_of(dir).is_some()), live),
        };
        let overlaps =
            |other: &String| Path::new(other).starts_with(&live) || Path::new(&live).starts_with(other);
        if let Some((_, other)) = dirs.iter().find(|(_, other)| overlaps(other)) {
            return Err(refusal(
                pin,
                &invalid(format!("it overlaps the pin of {other}; keep only one of them")),
            ));
        }
        dirs.push((dir, live));
    }
    let mut pins = Vec::new();
    for (index, (pin, (dir, path))) in wanted.iter().zip(dirs).enumerate() {
        let held = match dir {
            Some(dir) => {
                hold(fs, who, &dir, pin, random, index).await.map_err(|error| refusal(pin, &error))?
            }
            None => wire::Pin::default(),
        };
        pins.push(crate::convert::pin_from(wire::Pin { path, ..held }));
    }
    Ok(pins)
}
