//! The recovery file: the secrets that a recovery needs. All that changes over time is in the backups, so the file stays
//! valid until the location or its credentials change.

use crate::pasted::Pasted;
use crate::schedule::{Access, absolute};
use anyhow::{Context as _, Result, anyhow, bail};
use firefly_store::BackupPlace;
use firefly_types::ClusterSecret;
use firefly_types::atomic_file::{self, Durability, Mode};
use fs3_backup::{Destination, Repository};
use serde::{Deserialize, Serialize};
use std::fs;
use std::path::Path;

const HEADER: &str = "\
# Firefly recovery file. Keep it secret, and keep it outside the cluster.
# It gives full access to the cluster and its backups. Without it, the backups cannot be read.
#
# To recover on new machines:   ff cluster create --recover THIS_FILE
# On a single machine:          ff up --recover THIS_FILE
# restic reads the backups with the location and the password below.

";

#[derive(Serialize, Deserialize)]
struct Contents {
    cluster_secret: String,
    #[serde(flatten)]
    access: Access,
}

/// The error has the line and the cause, and no secret.
fn parse_pasted(text: &str) -> Result<(ClusterSecret, Access), String> {
    let pasted = Pasted::new(text);
    let required = |key| pasted.field(key)?.ok_or_else(|| format!("it has no line `{key} = \"...\"`"));
    let (line, secret) = required("cluster_secret")?;
    let secret = ClusterSecret::from_hex(&secret)
        .ok_or_else(|| format!("in line {line}, `cluster_secret` does not have 64 hexadecimal digits"))?;
    let (line, location) = required("location")?;
    let location = location
        .parse()
        .map_err(|_| format!("in line {line}, `location` is neither a directory nor s3://BUCKET/PREFIX"))?;
    let s3_credentials = pasted.field("s3_credentials")?.map(|(_, text)| text);
    Ok((secret, Access { location, password: required("password")?.1, s3_credentials }))
}

pub(crate) fn read(path: &Path) -> Result<(ClusterSecret, Access)> {
    // A password may have the characters that are replaced in pasted text, so the exact text comes first.
    let exact = |text: &str| {
        let Contents { cluster_secret, access } = toml::from_str(text).ok()?;
        Some((ClusterSecret::from_hex(&cluster_secret)?, access))
    };
    let text = fs3_backup::read_text(path).map_err(|error| error.to_string());
    text.and_then(|text| exact(&text).map_or_else(|| parse_pasted(&text), Ok)).map_err(|cause| {
        anyhow!(
            "cannot read the recovery file {}: {cause}. It is the file from `ff backup schedule set`",
            path.display()
        )
    })
}

/// As [`read`], for a repository that may have `moved`. Its S3 credentials then come from the standard sources.
pub(crate) fn read_at(path: &Path, moved: Option<&BackupPlace>) -> Result<(ClusterSecret, Access)> {
    let (secret, access) = read(path)?;
    let Some(location) = moved.map(absolute).transpose()?.filter(|moved| *moved != access.location) else {
        return Ok((secret, access));
    };
    Ok((secret, Access { s3_credentials: location.s3_access()?, location, ..access }))
}

/// The repository of a recovery file.
pub fn read_destination(path: &Path, moved: Option<&BackupPlace>) -> Result<Destination> {
    Ok(read_at(path, moved)?.1.destination(None))
}

/// Opens the repository that a recovery file names. If it is missing, a new one would not help.
pub async fn open_repository(destination: &Destination) -> Result<Repository> {
    if !Repository::exists(destination).await? {
        bail!(
            "cannot find the file backup: there is no repository in {}; check that it is mounted, or give its new \
             location with --repo",
            destination.place
        );
    }
    Repository::open(destination).await
}

/// The cluster secret in a recovery file.
pub fn read_secret(path: &Path) -> Result<ClusterSecret> {
    Ok(read(path)?.0)
}

/// Writes the file with mode 0600. It replaces only one that has the same secret and password.
pub(crate) fn write(path: &Path, secret: &ClusterSecret, access: &Access) -> Result<()> {
    let is_outdated_copy =
        |(old, of): (ClusterSecret, Access)| old == *secret && of.password == access.password;
    if fs::symlink_metadata(path).is_ok() && !read(path).is_ok_and(is_outdated_copy) {
        bail!(
            "cannot write the recovery file {}: it exists, and other backups may need it; choose another name",
            path.display()
        );
    }
    let text = toml::to_string_pretty(&Contents { cluster_secret: secret.to_hex(), access: access.clone() })?;
    atomic_file::replace_shared(path, format!("{HEADER}{text}"), Mode::PRIVATE, Durability::SyncAll)
        .with_context(|| format!("cannot write the recovery file {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn the_file_is_private_and_never_replaces_another_password() {
        let dir = tempfile::tempdir().unwrap();
        let (path, secret) = (dir.path().join("recovery"), ClusterSecret::from_bytes([1; 32]));
        let s3_credentials = Some("[default]\nregion = r\n".into());
        let access =
            Access { location: "s3://one/two".parse().unwrap(), password: "pw".into(), s3_credentials };
        write(&path, &secret, &access).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        let fields = format!(
            "cluster_secret = \"{}\"\nlocation = \"s3://one/two\"\npassword = \"pw\"\ns3_credentials = \"\"\"\n\
             [default]\nregion = r\n\"\"\"\n",
            "01".repeat(32)
        );
        assert_eq!(fs::read_to_string(&path).unwrap(), format!("{HEADER}{fields}"));
        let moved = Access { location: "/backup".parse().unwrap(), s3_credentials: None, ..access };
        write(&path, &secret, &moved).unwrap();
        assert!(write(&path, &secret, &Access { password: "other".into(), ..moved.clone() }).is_err());
        assert!(write(&path, &ClusterSecret::generate(), &moved).is_err());
        assert!(read(&path).unwrap() == (secret, moved));

        fs::write(&path, "password = \"hidden").unwrap();
        assert!(!format!("{:#}", read(&path).err().unwrap()).contains("hidden"));
    }

    #[test]
    fn an_editor_may_save_the_file_and_no_damage_reveals_a_secret() {
        let dir = tempfile::tempdir().unwrap();
        let (path, secret) = (dir.path().join("recovery"), ClusterSecret::from_bytes([1; 32]));
        let access = Access {
            location: "s3://one/two".parse().unwrap(),
            password: "hidden".into(),
            s3_credentials: None,
        };
        write(&path, &secret, &access).unwrap();
        let text = fs::read_to_string(&path).unwrap();
        let parse = |bytes: &[u8]| fs::write(&path, bytes).map(|()| read(&path)).unwrap();
        let each_line = |before: &str| text.lines().flat_map(|line| [before, line, "\n"]).collect::<String>();
        for saved in [
            text.replace('\n', "\r\n"),
            format!("\u{feff}{text}"),
            text.trim_end().to_owned(),
            text.replace(' ', "\u{a0}"),
            text.replace('\n', " "),
            text.replace("= \"", "=\n\u{201c}").replace("\"\n", "\u{201d}\u{200b}\n"),
            format!("Hello,\n```toml\n{text}```\n-- \nAnn"),
            each_line("> "),
        ] {
            assert!(parse(saved.as_bytes()).unwrap() == (secret.clone(), access.clone()), "{saved:?}");
        }
        for (damaged, cause) in [
            (
                text.replace("\"hidden", "\"hid\nden"),
                "in line 10, the value of `password` has no closing quote",
            ),
            (text.replace("0101\"", "\""), "in line 8, `cluster_secret` does not have 64"),
            (text.replace("password =", ""), "it has no line `password"),
            (format!("{text}password = \"hidden\""), "line 11 sets `password` again, after line 10"),
        ] {
            let error = format!("{:#}", parse(damaged.as_bytes()).err().unwrap());
            assert!(error.contains(cause) && !error.contains("hid") && !error.contains("0101"), "{error}");
        }
        let fields = &text.as_bytes()[HEADER.len()..];
        for at in 0..fields.len() {
            let replaced = [0, b'"', b'\n', b'\\', b'[', 0xff]
                .map(|byte| [&fields[..at], &[byte], &fields[at + 1..]].concat());
            for damaged in replaced.iter().map(Vec::as_slice).chain([&fields[..at]]) {
                let error = parse(damaged).err().map(|error| format!("{error:#}"));
                assert!(error.is_none_or(|error| error.ends_with("`ff backup schedule set`")), "{damaged:?}");
            }
        }
    }
}
