//! The removal of names and images from the store.

use crate::images::lock_in;
use crate::{Image, Images, image_name, list_jobs, optional};
use anyhow::{Result, anyhow, bail, ensure};
use firefly_context::Context;
use firefly_proto::scheduler::{Container, ListJobsRequest};
use scheduler_job::store::{Digest, located, name_path, personal, unknown};
use std::path::PathBuf;

/// The shortest prefix that selects an image by its digest.
const MIN_PREFIX_DIGITS: usize = 12;

/// What a request removes.
#[derive(Debug, PartialEq, Eq)]
pub struct Removal {
    digest: Digest,
    private_to: Option<String>,
    names: Vec<String>,
    /// False if the image stays, because it has other names or another owner.
    pub removes_image: bool,
}

impl Removal {
    /// The removal of a name, or of all names of a digest. A `user` removes only their own names and images.
    pub fn plan(images: &[Image], wanted: &str, user: Option<&str>) -> Result<Self> {
        let (name, digits) = (image_name(wanted), wanted.trim_start_matches("sha256:"));
        let own = |name: &str| user.map_or_else(|| name.to_owned(), |user| personal(user, name));
        let is_visible =
            |image: &&Image| user.zip(image.private_to()).is_none_or(|(user, owner)| user == owner);
        let visible = || images.iter().filter(is_visible);
        let by_name = |name: String| visible().find(|image| image.names.contains(&name));
        let has_digest =
            |image: &&Image| digits.len() >= MIN_PREFIX_DIGITS && image.digest.digits().starts_with(digits);
        // If a digest has several copies, users mean their own, and an administrator means the shared one.
        let by_digest = visible().filter(has_digest).min_by_key(|image| image.is_private != user.is_some());
        let (image, names) = match (by_name(own(&name)), by_digest.or(by_name(name.clone()))) {
            (Some(image), _) => (image, vec![own(&name)]),
            (None, Some(image)) => {
                let is_selected = |other: &&String| has_digest(&image) && own(other) == **other;
                (image, image.names.iter().filter(is_selected).cloned().collect())
            }
            (None, None) => bail!(unknown(wanted)),
        };
        let removes_image =
            names.len() == image.names.len() && user.is_none_or(|user| image.manifest.owner == user);
        ensure!(
            removes_image || !names.is_empty(),
            "permission denied: the image {wanted} is not only yours"
        );
        let private_to = image.private_to().map(str::to_owned);
        Ok(Self { digest: image.digest.clone(), private_to, names, removes_image })
    }

    /// Fails if an unfinished job would lose its image.
    pub async fn check_jobs(&self, context: &Context) -> Result<()> {
        let uses_it =
            |container: &Container| self.removes_image && container.digest == self.digest.to_string();
        for job in list_jobs(context, ListJobsRequest { arrays: true, ..Default::default() }).await? {
            let spec = job
                .spec
                .as_ref()
                .filter(|spec| self.private_to.as_ref().is_none_or(|user| *user == spec.user));
            let container = spec.and_then(|spec| spec.container.as_ref());
            if job.ended_unix_ms == 0 && container.is_some_and(uses_it) {
                bail!(
                    "cannot remove the image {}: {} uses it; stop the job, or wait for it",
                    self.digest,
                    job.label
                );
            }
        }
        Ok(())
    }
}

impl Images {
    /// Plans a removal, and locks its image.
    pub async fn begin_removal(&self, wanted: &str, user: Option<&str>) -> Result<Removal> {
        let first = Removal::plan(&self.list().await?, wanted, user)?;
        for storage in self.storages() {
            if optional(
                storage.attributes(located(first.private_to.as_deref(), first.digest.path("json"))).await,
            )?
            .is_some()
            {
                lock_in(storage, &first.digest, true).await?;
            }
        }
        // An import may have added or moved a name in the meantime.
        let removal = Removal::plan(&self.list().await?, wanted, user)?;
        ensure!(
            (&removal.digest, &removal.private_to) == (&first.digest, &first.private_to),
            "the image {wanted} has just been replaced: try again"
        );
        Ok(removal)
    }

    /// Carries out a removal from [`Images::begin_removal`].
    pub async fn remove(&self, removal: &Removal) -> Result<()> {
        let mut paths = Vec::new();
        for name in &removal.names {
            let path = name_path(name).map_err(|error| anyhow!(error))?;
            let user = name.strip_prefix('@').and_then(|rest| rest.split_once('/'));
            paths.extend(user.map(|(user, _)| located(Some(user), &path)).into_iter().chain([path]));
        }
        if removal.removes_image {
            // After an interruption between them, the image is still listed, and can be removed again.
            paths.extend(
                ["squashfs", "json"]
                    .map(|extension| located(removal.private_to.as_deref(), removal.digest.path(extension))),
            );
        }
        self.remove_files(&paths).await
    }

    /// Removes those of the files that exist.
    pub(crate) async fn remove_files(&self, paths: &[PathBuf]) -> Result<()> {
        // In the other order, a failure would uncover an older image of the same name.
        for storage in self.storages().rev() {
            for path in paths {
                if optional(storage.attributes(path).await)?.is_some() {
                    storage.remove_file(path).await?;
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use scheduler_job::store::Manifest;

    #[test]
    fn users_remove_only_their_own_names_and_images() {
        let image = |digit: &str, owner: &str, names: &[&str]| Image {
            digest: Digest::from_digits(&digit.repeat(64)).unwrap(),
            names: names.iter().map(|name| (*name).to_owned()).collect(),
            manifest: Manifest { owner: owner.into(), ..Manifest::default() },
            is_private: digit == "1",
        };
        let images = [
            image("1", "ann", &["@ann/a:1"]),
            image("2", "", &["@ann/b:1"]),
            image("3", "ann", &["c:1", "@ann/d:1"]),
        ];
        let plan = |wanted: &str, user| {
            Removal::plan(&images, wanted, user)
                .ok()
                .map(|removal| (removal.names.join(" "), removal.removes_image))
        };
        assert_eq!(plan("a:1", Some("ann")), Some(("@ann/a:1".into(), true)));
        assert_eq!(plan("b:1", Some("ann")), Some(("@ann/b:1".into(), false)));
        assert_eq!(plan("333333333333", Some("ann")), Some(("@ann/d:1".into(), false)));
        assert_eq!(plan("333333333333", None), Some(("c:1 @ann/d:1".into(), true)));
        assert_eq!(plan("c:1", None), Some(("c:1".into(), false)));
        for (wanted, user) in [("c:1", "ann"), ("@ann/a:1", "bob"), ("111111111111", "bob"), ("1", "ann")] {
            assert_eq!(plan(wanted, Some(user)), None, "{wanted}");
        }
    }
}
