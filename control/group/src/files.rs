//! Files that go with a store: the member that leads writes them, the others copy them, so that whoever leads next has
//! them. They only grow, and lie in one folder.

use firefly_proto::status::to_status;
use firefly_proto::store::{File, ListFilesReply, ListFilesRequest, ReadFileReply, ReadFileRequest};
use firefly_store::Store;
use firefly_types::{ClusterSecret, ErrorKind, WireError};
use std::collections::HashSet;
use std::fs::{self, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tonic::Status;

/// Between two looks at what is new: what a lost leader had got since then is gone, unless whoever sent it has it still.
const LOOK: Duration = Duration::from_secs(1);
/// Bytes read at once.
const PIECE: u32 = 1 << 20;

fn refused(error: &io::Error) -> Status {
    let kind =
        if error.kind() == io::ErrorKind::NotFound { ErrorKind::NotFound } else { ErrorKind::Internal };
    to_status(&WireError::new(kind, format!("cannot read an auxiliary file of the store: {error}")))
}

/// Only names of files in the folder itself lead anywhere.
fn path(folder: &Path, name: &str) -> io::Result<PathBuf> {
    match Path::new(name).file_name() {
        Some(file) if file == name => Ok(folder.join(name)),
        _ => Err(io::ErrorKind::NotFound.into()),
    }
}

fn files(folder: &Path) -> io::Result<Vec<File>> {
    let mut files = Vec::new();
    let entries = match fs::read_dir(folder) {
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
    let mut bytes = vec![0; PIECE as usize];
    loop {
        match file.read(&mut bytes)? {
            0 => return Ok(crc),
            n => crc = crc32c::crc32c_append(crc, &bytes[..n]),
        }
    }
}

/// Answers [`ListFilesRequest`].
pub(crate) fn list(folder: &Path) -> Result<ListFilesReply, Status> {
    Ok(ListFilesReply { files: files(folder).map_err(|error| refused(&error))? })
}

/// Answers [`ReadFileRequest`].
pub(crate) fn read(folder: &Path, request: &ReadFileRequest) -> Result<ReadFileReply, Status> {
    let read = || {
        let path = path(folder, &request.name)?;
        if request.checksum_of > 0 {
            return Ok(ReadFileReply { bytes: Vec::new(), checksum: checksum(&path, request.checksum_of)? });
        }
        let mut file = fs::File::open(path)?;
        file.seek(SeekFrom::Start(request.from))?;
        let mut bytes = Vec::new();
        file.take(request.most.min(PIECE).into()).read_to_end(&mut bytes)?;
        Ok(ReadFileReply { bytes, checksum: 0 })
    };
    read().map_err(|error: io::Error| refused(&error))
}

/// Copies what the member that leads has, until this one does. Nothing is removed here: whoever leads knows what may go.
pub(crate) async fn follow(store: &Store, folder: &Path, secret: &ClusterSecret) -> ! {
    let mut same = HashSet::new();
    loop {
        tokio::time::sleep(LOOK).await;
        if let Err(error) = copy(store, folder, secret, &mut same).await {
            tracing::debug!(
                error = error.message(),
                "cannot copy the store's auxiliary files; retrying later"
            );
        }
    }
}

/// `same`: files that begin as those of the member that leads do.
async fn copy(
    store: &Store,
    folder: &Path,
    secret: &ClusterSecret,
    same: &mut HashSet<(u64, String)>,
) -> Result<(), Status> {
    let members = store.members().await.map_err(|error| to_status(&error.into()))?;
    let Some(leader) = members.into_iter().find(|member| member.leads) else { return Ok(()) };
    let mut client = crate::links::client(&leader.address, secret).map_err(|e| to_status(&e.into()))?;
    let theirs = client.list_files(ListFilesRequest {}).await?.into_inner().files;
    fs::create_dir_all(folder).map_err(|error| refused(&error))?;
    for File { name, length } in theirs {
        let path = path(folder, &name).map_err(|error| refused(&error))?;
        let mut have = fs::metadata(&path).map_or(0, |metadata| metadata.len());
        // This member may have led itself, and have written something else.
        if have > 0 && !same.contains(&(leader.id, name.clone())) {
            let both = have.min(length);
            let request =
                ReadFileRequest { name: name.clone(), checksum_of: both, ..ReadFileRequest::default() };
            let is_same = have <= length
                && both > 0
                && client.read_file(request).await?.into_inner().checksum
                    == checksum(&path, both).map_err(|error| refused(&error))?;
            if !is_same {
                fs::remove_file(&path).map_err(|error| refused(&error))?;
                have = 0;
            }
        }
        same.insert((leader.id, name.clone()));
        while have < length {
            let request =
                ReadFileRequest { name: name.clone(), from: have, most: PIECE, ..ReadFileRequest::default() };
            let bytes = client.read_file(request).await?.into_inner().bytes;
            if bytes.is_empty() {
                break;
            }
            let file = OpenOptions::new().create(true).append(true).mode(0o600).open(&path);
            file.and_then(|mut file| file.write_all(&bytes)).map_err(|error| refused(&error))?;
            have += bytes.len() as u64;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_in_the_folder_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("logs");
        fs::create_dir_all(folder.join("more")).unwrap();
        fs::write(dir.path().join("secret"), "no").unwrap();
        fs::write(folder.join("j1.log"), "hello").unwrap();
        assert_eq!(list(&folder).unwrap().files, [File { name: "j1.log".into(), length: 5 }]);
        let ask = |name: &str, from| {
            let request = ReadFileRequest { name: name.into(), from, most: 3, checksum_of: 0 };
            read(&folder, &request).map(|reply| String::from_utf8(reply.bytes).unwrap())
        };
        assert_eq!((ask("j1.log", 0).unwrap(), ask("j1.log", 3).unwrap()), ("hel".into(), "lo".into()));
        for name in ["../secret", "..", ".", "", "/etc/passwd", "more", "none"] {
            assert!(ask(name, 0).is_err(), "{name}");
        }
    }
}
