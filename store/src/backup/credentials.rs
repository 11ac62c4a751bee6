//! The endpoint and credentials of an S3 server, from the standard sources: the environment, `~/.aws`, or a file
//! of the same form.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Connection settings and credentials.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Access {
    /// `None`: Amazon's.
    pub(super) endpoint: Option<String>,
    pub(super) region: String,
    pub(super) key: String,
    pub(super) secret: String,
    /// The session token of temporary credentials.
    pub(super) token: Option<String>,
    /// Virtual-hosted addressing: the bucket's name is part of the host name.
    pub(super) is_in_host: Option<bool>,
    /// A CA bundle to use instead of the system's.
    pub(super) certificates: Option<PathBuf>,
}

/// A parsed file: values by section and key. Below a key without a value, `endpoint_url` is `s3.endpoint_url`.
type Sections = BTreeMap<String, BTreeMap<String, String>>;

fn parse(text: &str) -> Sections {
    let mut sections = Sections::new();
    let (mut section, mut above) = ("default".to_owned(), String::new());
    for line in text.lines() {
        let is_below = line.starts_with([' ', '\t']) && !above.is_empty();
        let line = line.trim();
        if line.is_empty() || line.starts_with(['#', ';']) {
            continue;
        }
        if let Some(name) = line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) {
            let name = name.trim();
            section = name.strip_prefix("profile ").unwrap_or(name).trim().to_owned();
            above.clear();
        } else if let Some((key, value)) = line.split_once('=') {
            let (mut key, value) = (key.trim().to_lowercase(), value.trim());
            if is_below {
                key = format!("{above}.{key}");
            } else {
                above = if value.is_empty() { key.clone() } else { String::new() };
            }
            sections.entry(section.clone()).or_default().insert(key, value.to_owned());
        }
    }
    sections
}

impl Access {
    /// Resolves the settings. `variable` and `read` are the environment and the disk; `named`: a file that a configuration names.
    pub(super) fn find(
        named: Option<&Path>,
        variable: impl Fn(&str) -> Option<String>,
        read: impl Fn(&Path) -> std::io::Result<String>,
    ) -> Result<Self, String> {
        let variable = |name: &str| variable(name).filter(|value| !value.trim().is_empty());
        let sections = |path: &Path| match read(path) {
            Ok(text) => Ok(parse(&text)),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && named != Some(path) => {
                Ok(Sections::new())
            }
            Err(error) => Err(format!("cannot read {}: {error}", path.display())),
        };
        let home = |name: &str| Some(PathBuf::from(variable("HOME")?).join(".aws").join(name));
        let usual = |name: &str, file: &str| variable(name).map(PathBuf::from).or_else(|| home(file));
        // The environment does not override a file that the configuration names.
        let (files, environment) = match named {
            Some(file) => (vec![sections(file)?], None),
            None => {
                let files =
                    [usual("AWS_SHARED_CREDENTIALS_FILE", "credentials"), usual("AWS_CONFIG_FILE", "config")];
                (
                    files.iter().flatten().map(|file| sections(file)).collect::<Result<_, _>>()?,
                    Some(&variable),
                )
            }
        };
        let profile = variable("AWS_PROFILE").filter(|_| named.is_none()).unwrap_or("default".into());
        let within = |section: &str, key: &str| {
            files
                .iter()
                .find_map(|file| file.get(section)?.get(key))
                .filter(|value| !value.is_empty())
                .cloned()
        };
        let value = |names: &[&str], key: &str| {
            let set = names.iter().find_map(|name| environment?(name));
            set.or_else(|| within(&profile, &format!("s3.{key}"))).or_else(|| within(&profile, key))
        };
        // The three belong together.
        let in_environment = environment.and_then(|variable| {
            let secret = variable("AWS_SECRET_ACCESS_KEY")?;
            Some((variable("AWS_ACCESS_KEY_ID")?, secret, variable("AWS_SESSION_TOKEN")))
        });
        let in_file = || {
            let all = files
                .iter()
                .filter_map(|file| file.get(&profile))
                .find(|all| all.contains_key("aws_access_key_id"))?;
            let get = |key: &str| all.get(key).filter(|value| !value.is_empty()).cloned();
            Some((get("aws_access_key_id")?, get("aws_secret_access_key")?, get("aws_session_token")))
        };
        let (key, secret, token) = in_environment.or_else(in_file).ok_or_else(|| match named {
            Some(file) => format!(
                "{} has no `aws_access_key_id` and `aws_secret_access_key` in its section [default]",
                file.display()
            ),
            None => format!(
                "no S3 credentials found: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or add them to \
                 section [{profile}] of ~/.aws/credentials of the user that the servers run as, or name a \
                 credentials file with `backup_credentials_file`"
            ),
        })?;
        let of_services = || {
            let services = within(&profile, "services")?;
            within(&format!("services {services}"), "s3.endpoint_url")
        };
        let endpoint =
            value(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"], "endpoint_url").or_else(of_services);
        let region = value(&["AWS_REGION", "AWS_DEFAULT_REGION"], "region");
        let region = match (region, &endpoint) {
            (Some(region), _) => region,
            // Other servers seldom care.
            (None, Some(_)) => "us-east-1".into(),
            (None, None) => {
                return Err(
                    "its region is unknown: set AWS_REGION, or `region` in the credentials file; for a \
                     server other than Amazon's, set AWS_ENDPOINT_URL or `endpoint_url`"
                        .into(),
                );
            }
        };
        let is_in_host = match value(&[], "addressing_style").as_deref() {
            Some("virtual") => Some(true),
            Some("path") => Some(false),
            _ => None,
        };
        let certificates = value(&["AWS_CA_BUNDLE"], "ca_bundle").map(PathBuf::from);
        Ok(Self { endpoint, region, key, secret, token, is_in_host, certificates })
    }

    /// The settings as the text of a credentials file.
    pub(super) fn to_text(&self) -> String {
        let values = [
            ("aws_access_key_id", Some(self.key.clone())),
            ("aws_secret_access_key", Some(self.secret.clone())),
            ("aws_session_token", self.token.clone()),
            ("endpoint_url", self.endpoint.clone()),
            ("region", Some(self.region.clone())),
            ("addressing_style", self.is_in_host.map(|is| if is { "virtual" } else { "path" }.into())),
            ("ca_bundle", self.certificates.as_ref().map(|path| path.display().to_string())),
        ];
        let lines = values.into_iter().filter_map(|(key, value)| Some(format!("{key} = {}\n", value?)));
        format!("[default]\n{}", lines.collect::<String>())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(
        named: Option<&str>,
        variables: &[(&str, &str)],
        files: &[(&str, &str)],
    ) -> Result<Access, String> {
        let find = |all: &[(&str, &str)], name: &str| {
            all.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned())
        };
        let read =
            |path: &Path| find(files, path.to_str().unwrap()).ok_or(std::io::ErrorKind::NotFound.into());
        Access::find(named.map(Path::new), |name| find(variables, name), read)
    }

    #[test]
    fn the_environment_goes_before_the_files_and_keys_stay_together() {
        let credentials = "[default]\naws_access_key_id = A\naws_secret_access_key=a=/+\n# no\n[other]\n\
                           aws_access_key_id=B\naws_secret_access_key=b\naws_session_token=t\n";
        let config = "[default]\nregion = eu-west-1\ns3 =\n  addressing_style = path\n  endpoint_url = http://one\n\
                      [profile other]\nregion=r\nservices = mine\n[services mine]\ns3 =\n  endpoint_url = http://two\n";
        let files =
            [("/h/.aws/credentials", credentials), ("/h/.aws/config", config), ("/elsewhere", credentials)];
        let shown = |found: Result<Access, String>| {
            let Access { endpoint, region, key, secret, token, is_in_host, .. } = found.ok().unwrap();
            format!("{endpoint:?} {region} {key} {secret} {token:?} {is_in_host:?}")
        };
        let home = ("HOME", "/h");
        assert_eq!(
            shown(find(None, &[home], &files)),
            "Some(\"http://one\") eu-west-1 A a=/+ None Some(false)"
        );
        assert_eq!(
            shown(find(None, &[home, ("AWS_PROFILE", "other")], &files)),
            "Some(\"http://two\") r B b Some(\"t\") None"
        );
        let own = [
            ("AWS_ACCESS_KEY_ID", "C"),
            ("AWS_SECRET_ACCESS_KEY", "c"),
            ("AWS_ENDPOINT_URL", "http://three"),
        ];
        assert_eq!(
            shown(find(None, &[&[home, ("AWS_PROFILE", "other")], &own[..]].concat(), &files)),
            "Some(\"http://three\") r C c None None"
        );
        // The file alone counts, whatever the environment is.
        let named = find(Some("/elsewhere"), &[&[("AWS_PROFILE", "other")], &own[..]].concat(), &files);
        assert!(named.err().unwrap().contains("region"));
        let all = "aws_access_key_id=D\naws_secret_access_key=d\nendpoint_url=http://four\n";
        assert_eq!(
            shown(find(Some("/all"), &own, &[("/all", all)])),
            "Some(\"http://four\") us-east-1 D d None None"
        );
    }

    #[test]
    fn a_file_from_a_windows_editor_reads_like_a_clean_one() {
        let text = "[default]\naws_access_key_id = A\naws_secret_access_key = a\nregion = r\n";
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |bytes: &[u8]| {
            std::fs::write(&file, bytes).unwrap();
            crate::BackupPlace::Bucket {
                name: "b".into(),
                prefix: "p".into(),
                keys: Some(file.path().into()),
            }
            .s3_access()
            .map_err(|error| error.to_string())
        };
        let saved = format!("\u{feff}[other]\nendpoint_url = http://other\n{text}").replace('\n', "\r\n");
        for bytes in [saved.clone().into_bytes(), saved.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
            assert_eq!(read(&bytes), Ok(Some(text.into())));
        }
        assert!(read(b"\n# M\xfcller").unwrap_err().contains("line 2: this is not UTF-8"));
    }

    #[test]
    fn what_is_missing_is_said() {
        let refusal =
            |named, variables: &[(&str, &str)]| find(named, variables, &[("/empty", "")]).err().unwrap();
        assert!(refusal(None, &[("HOME", "/h")]).contains("AWS_ACCESS_KEY_ID"));
        assert!(refusal(None, &[("AWS_ACCESS_KEY_ID", "half")]).contains("no S3 credentials"));
        assert!(refusal(Some("/empty"), &[]).contains("/empty has no `aws_access_key_id`"));
        assert!(refusal(Some("/absent"), &[]).contains("cannot read /absent"));
        let keys = [("AWS_ACCESS_KEY_ID", "A"), ("AWS_SECRET_ACCESS_KEY", "a")];
        assert!(refusal(None, &keys).contains("AWS_REGION"));
    }
}
