//! Auxiliary files of a store. The leader writes them and the followers copy them, so that the next leader
//! has them. They are append-only and all in one directory.

use crate::links::{Member, client};
use firefly_proto::status::to_status;
use firefly_proto::store::{File, ListFilesReply, ListFilesRequest, ReadFileReply, ReadFileRequest};
use firefly_store::Store;
use firefly_types::{ClusterSecret, ErrorKind, WireError};
use std::collections::HashSet;
use std::fs::{self, OpenOptions};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tonic::Status;

/// Interval between copies. Data that a failed leader received since the last one is lost, unless its sender
/// still has it.
const COPY_INTERVAL: Duration = Duration::from_secs(1);
/// Bytes per read.
const MAX_READ_BYTES: u32 = 1 << 20;

fn to_grpc_error(error: &io::Error) -> Status {
    let kind =
        if error.kind() == io::ErrorKind::NotFound { ErrorKind::NotFound } else { ErrorKind::Internal };
    to_status(&WireError::new(kind, format!("cannot read an auxiliary file of the store: {error}")))
}

/// Resolves a name, which must be a plain file name within the directory.
fn path(files_dir: &Path, name: &str) -> io::Result<PathBuf> {
    match Path::new(name).file_name() {
        Some(file) if file == name => Ok(files_dir.join(name)),
        _ => Err(io::ErrorKind::NotFound.into()),
    }
}

fn files(files_dir: &Path) -> io::Result<Vec<File>> {
    let mut files = Vec::new();
    let entries = match fs::read_dir(files_dir) {
        // Nothing has been written yet.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(files),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let metadata = entry.metadata()?;
        if let (true, Ok(name)) = (metadata.is_file(), entry.file_name().into_string()) {
            files.push(File { name, length: metadata.len() });
        }
    }
    Ok(files)
}

fn checksum(path: &Path, length: u64) -> io::Result<u32> {
    let (mut file, mut crc) = (fs::File::open(path)?.take(length), 0);
    let mut bytes = vec![0; MAX_READ_BYTES as usize];
    loop {
        match file.read(&mut bytes)? {
            0 => return Ok(crc),
            n => crc = crc32c::crc32c_append(crc, &bytes[..n]),
        }
    }
}

/// Handles [`ListFilesRequest`].
pub(crate) fn list(files_dir: &Path, known_digest: u64) -> Result<ListFilesReply, Status> {
    let files = files(files_dir).map_err(|error| to_grpc_error(&error))?;
    let digest = BuildHasherDefault::<DefaultHasher>::new().hash_one(&files);
    Ok(ListFilesReply { files: if digest == known_digest { Vec::new() } else { files }, digest })
}

/// Handles [`ReadFileRequest`].
pub(crate) fn read(files_dir: &Path, request: &ReadFileRequest) -> Result<ReadFileReply, Status> {
    let read = || {
        let path = path(files_dir, &request.name)?;
        if request.checksum_of > 0 {
            return Ok(ReadFileReply { bytes: Vec::new(), checksum: checksum(&path, request.checksum_of)? });
        }
        let mut file = fs::File::open(path)?;
        file.seek(SeekFrom::Start(request.from))?;
        let mut bytes = Vec::new();
        file.take(request.most.min(MAX_READ_BYTES).into()).read_to_end(&mut bytes)?;
        Ok(ReadFileReply { bytes, checksum: 0 })
    };
    read().map_err(|error: io::Error| to_grpc_error(&error))
}

/// The leader from which a follower copies.
struct Source {
    address: String,
    client: Member,
    /// Of the last list that was copied completely.
    digest: u64,
}

/// Copies the leader's files, until the future is dropped. It deletes nothing, because only the leader knows
/// what may be deleted.
pub(crate) async fn follow(store: &Store, files_dir: &Path, secret: &ClusterSecret) -> ! {
    let (mut verified, mut source) = (HashSet::new(), None);
    loop {
        tokio::time::sleep(COPY_INTERVAL).await;
        if let Err(error) = copy(store, files_dir, secret, &mut verified, &mut source).await {
            tracing::debug!(
                error = error.message(),
                "cannot copy the store's auxiliary files; retrying later"
            );
        }
    }
}

/// `verified` holds the files that are known to be a prefix of the leader's.
async fn copy(
    store: &Store,
    files_dir: &Path,
    secret: &ClusterSecret,
    verified: &mut HashSet<(u64, String)>,
    source: &mut Option<Source>,
) -> Result<(), Status> {
    let members = store.members().await.map_err(|error| to_status(&error.into()))?;
    let Some(leader) = members.into_iter().find(|member| member.leads) else { return Ok(()) };
    source.take_if(|source| source.address != leader.address);
    let Source { client, digest, .. } = match source {
        Some(source) => source,
        None => {
            let client = client(&leader.address, secret).map_err(|e| to_status(&e.into()))?;
            source.insert(Source { address: leader.address, client, digest: 0 })
        }
    };
    let theirs = client.list_files(ListFilesRequest { known_digest: *digest }).await?.into_inner();
    fs::create_dir_all(files_dir).map_err(|error| to_grpc_error(&error))?;
    for File { name, length } in theirs.files {
        let path = path(files_dir, &name).map_err(|error| to_grpc_error(&error))?;
        let mut have = fs::metadata(&path).map_or(0, |metadata| metadata.len());
        // This member may have been the leader and written different data.
        if have > 0 && !verified.contains(&(leader.id, name.clone())) {
            let both = have.min(length);
            let request =
                ReadFileRequest { name: name.clone(), checksum_of: both, ..ReadFileRequest::default() };
            let is_same = have <= length
                && both > 0
                && client.read_file(request).await?.into_inner().checksum
                    == checksum(&path, both).map_err(|error| to_grpc_error(&error))?;
            if !is_same {
                fs::remove_file(&path).map_err(|error| to_grpc_error(&error))?;
                have = 0;
            }
        }
        verified.insert((leader.id, name.clone()));
        while have < length {
            let request = ReadFileRequest {
                name: name.clone(),
                from: have,
                most: MAX_READ_BYTES,
                ..ReadFileRequest::default()
            };
            let bytes = client.read_file(request).await?.into_inner().bytes;
            if bytes.is_empty() {
                break;
            }
            let file = OpenOptions::new().create(true).append(true).mode(0o600).open(&path);
            file.and_then(|mut file| file.write_all(&bytes)).map_err(|error| to_grpc_error(&error))?;
            have += bytes.len() as u64;
        }
    }
    *digest = theirs.digest;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_known_list_is_not_sent_again() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("j1.log"), "one").unwrap();
        let digest = list(dir.path(), 0).unwrap().digest;
        assert_eq!(list(dir.path(), digest).unwrap(), ListFilesReply { files: Vec::new(), digest });
        fs::write(dir.path().join("j1.log"), "one two").unwrap();
        assert_eq!(list(dir.path(), digest).unwrap().files.len(), 1);
    }

    #[test]
    fn only_files_in_the_directory_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let files_dir = dir.path().join("logs");
        fs::create_dir_all(files_dir.join("more")).unwrap();
        fs::write(dir.path().join("secret"), "no").unwrap();
        fs::write(files_dir.join("j1.log"), "hello").unwrap();
        assert_eq!(list(&files_dir, 0).unwrap().files, [File { name: "j1.log".into(), length: 5 }]);
        let ask = |name: &str, from| {
            let request = ReadFileRequest { name: name.into(), from, most: 3, checksum_of: 0 };
            read(&files_dir, &request).map(|reply| String::from_utf8(reply.bytes).unwrap())
        };
        assert_eq!((ask("j1.log", 0).unwrap(), ask("j1.log", 3).unwrap()), ("hel".into(), "lo".into()));
        for name in ["../secret", "..", ".", "", "/etc/passwd", "more", "none"] {
            assert!(ask(name, 0).is_err(), "{name}");
        }
    }
}
