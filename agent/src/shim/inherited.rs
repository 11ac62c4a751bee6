//! The files that a job's dependencies have written into their code snapshots, and their copy into the job's own.
//!
//! They are copied and not linked, so that a job can overwrite its input without changing the results of another.

use firefly_types::ByteSize;
use scheduler_job::snapshot::{
    BYTECODE, DEPENDENCIES_FILE, Identity, MAX_BYTES, MAX_FILES, PIXI, Record, identity,
};
use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// Each entry by its path within a snapshot, with its full path. A directory precedes its entries.
type Outputs = BTreeMap<PathBuf, (PathBuf, Metadata)>;

/// Does this once for all ranks and attempts that use `snapshot`. The other snapshots are beside one of `places`.
/// Without `can_clone`, the size is limited.
pub(super) fn add_outputs(snapshot: &Path, places: &[PathBuf], can_clone: bool) -> io::Result<()> {
    let path = snapshot.join(DEPENDENCIES_FILE);
    if !path.exists() {
        return Ok(());
    }
    let list = File::options().read(true).write(true).open(path)?;
    list.lock()?;
    if list.metadata()?.len() == 0 {
        return Ok(());
    }
    let record: Record = serde_json::from_str(&io::read_to_string(&list)?)?;
    let (own, mut outputs) = (originals(&record), Outputs::new());
    for id in &record.dependencies {
        // The snapshot of a forgotten job is gone if that job has written nothing.
        if let Some(dir) = places.iter().map(|place| place.with_file_name(id)).find(|dir| dir.exists()) {
            let record = read_record(&dir).map_err(|error| about(&dir, &error))?;
            find_outputs(&dir, &record, &mut outputs).map_err(|error| about(&dir, &error))?;
            // A file that the user has changed since then stays.
            for (name, _) in originals(&record).iter().filter(|(name, file)| own.get(*name) == Some(file)) {
                if is_missing(&dir.join(name)) && !is_missing(&snapshot.join(name)) {
                    fs::remove_file(snapshot.join(name)).map_err(|error| about(name, &error))?;
                }
            }
        }
    }
    // The user's later edit counts, as it would in a shared directory.
    outputs.retain(|name, (_, file)| own.get(name).is_none_or(|original| original.2 <= identity(file).2));
    if !can_clone && outputs.values().map(|(_, file)| file.len()).sum::<u64>() > MAX_BYTES {
        return Err(excess(&ByteSize(MAX_BYTES).to_string()));
    }
    for (name, (from, file)) in &outputs {
        copy(from, file, snapshot, name).map_err(|error| about(from, &error))?;
    }
    list.set_len(0).and_then(|()| list.sync_all())
}

fn about(path: &Path, error: &io::Error) -> io::Error {
    io::Error::other(format!("{}: {error}", path.display()))
}

fn excess(limit: &str) -> io::Error {
    io::Error::other(format!(
        "it exceeds {limit}; write it to an existing directory that .gitignore excludes"
    ))
}

fn is_missing(path: &Path) -> bool {
    path.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

fn read_record(snapshot: &Path) -> io::Result<Record> {
    match fs::read(snapshot.with_extension("json")) {
        Err(error) if error.kind() == ErrorKind::NotFound => Err(io::Error::other(
            "its job has been forgotten, so its output cannot be told from its code; copy the output into the \
             working directory, and submit again",
        )),
        read => Ok(serde_json::from_slice(&read?)?),
    }
}

/// The regular files of the working directory that were copied into a snapshot.
fn originals(record: &Record) -> BTreeMap<PathBuf, Identity> {
    let copies = record.origins.values().filter(|origin| origin.link.is_none());
    copies.filter_map(|origin| Some((origin.name.clone().into(), origin.identity?))).collect()
}

/// Adds the entries that were not copied into a snapshot. As in a shared directory, the newest of one name counts.
fn find_outputs(snapshot: &Path, record: &Record, outputs: &mut Outputs) -> io::Result<()> {
    let mut dirs = vec![PathBuf::new()];
    while let Some(dir) = dirs.pop() {
        for entry in snapshot.join(&dir).read_dir()? {
            let entry = entry?;
            let (name, path, file) = (dir.join(entry.file_name()), entry.path(), entry.metadata()?);
            // A virtual environment works only at its own path.
            let is_private =
                [BYTECODE, PIXI, DEPENDENCIES_FILE].iter().any(|private| name.ends_with(private));
            if is_private || (file.is_dir() && path.join("pyvenv.cfg").exists()) {
                continue;
            }
            dirs.extend(file.is_dir().then(|| name.clone()));
            let is_newest = outputs.get(&name).is_none_or(|(_, other)| identity(other).2 < identity(&file).2);
            if is_newest && !record.files.contains(&identity(&file)) {
                outputs.insert(name, (path, file));
            }
            if outputs.len() > MAX_FILES {
                return Err(excess(&format!("{MAX_FILES} files")));
            }
        }
    }
    Ok(())
}

fn copy(from: &Path, file: &Metadata, snapshot: &Path, name: &Path) -> io::Result<()> {
    let to = &snapshot.join(name);
    // A link leads to the live working directory, which a snapshot must not change.
    if name.ancestors().skip(1).any(|dir| snapshot.join(dir).is_symlink()) {
        return Err(io::Error::other(
            "this job's snapshot has a link in place of its directory; move it there",
        ));
    }
    fs::create_dir_all(to.parent().unwrap_or(snapshot))?;
    if file.is_dir() {
        return fs::create_dir_all(to);
    }
    if to.symlink_metadata().is_ok() {
        fs::remove_file(to)?;
    }
    if file.is_symlink() {
        std::os::unix::fs::symlink(from.read_link()?, to)?;
    } else if file.is_file() {
        fs::copy(from, to)?;
        let copy = File::open(to)?;
        // Programs find their latest checkpoint by this time.
        copy.sync_all().and_then(|()| copy.set_modified(file.modified()?))?;
    }
    Ok(())
}
