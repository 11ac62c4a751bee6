//! NCCL's settings, read as NCCL reads them: from the environment, then the user's file, then the site's.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::path::PathBuf;

const SITE_FILE: &str = "/etc/nccl.conf";

/// The values of all `NCCL_*` settings.
#[derive(Default)]
pub(crate) struct NcclSettings(BTreeMap<String, String>);

impl NcclSettings {
    /// The settings of this process.
    pub(crate) fn read() -> Self {
        let named = std::env::var_os("NCCL_CONF_FILE").filter(|path| !path.is_empty()).map(PathBuf::from);
        let user_file = named.or_else(|| Some(std::env::home_dir()?.join(".nccl.conf")));
        let mut settings = Self::default();
        for (name, value) in std::env::vars_os() {
            settings.add(&name.to_string_lossy(), &value.to_string_lossy());
        }
        for file in user_file.into_iter().chain([SITE_FILE.into()]) {
            settings = settings.with_file(&String::from_utf8_lossy(&std::fs::read(file).unwrap_or_default()));
        }
        settings
    }

    /// Adds the lines `NAME=value` of a file. Earlier values win.
    pub(crate) fn with_file(mut self, text: &str) -> Self {
        for (name, value) in text.lines().filter_map(|line| line.split_once('=')) {
            self.add(name, value);
        }
        self
    }

    fn add(&mut self, name: &str, value: &str) {
        if name.starts_with("NCCL_") {
            self.0.entry(name.into()).or_insert_with(|| value.into());
        }
    }

    /// The names of the settings that have a value.
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str).filter(|name| self.text(name).is_some())
    }

    pub(crate) fn text(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// A number in C's notation, such as `106` or `0x6a`. A value above `max` is reported and ignored.
    pub(crate) fn number(&self, name: &str, max: u32) -> Option<u32> {
        let text = self.text(name)?;
        let (digits, mut end) = (CString::new(text).ok()?, std::ptr::null_mut());
        // SAFETY: the string ends with a zero, and `end` is valid for writing.
        let number = unsafe { libc::strtoll(digits.as_ptr(), &raw mut end, 0) };
        let valid = u32::try_from(number).ok().filter(|&n| n <= max && end.cast_const() != digits.as_ptr());
        // -1 selects NCCL's default.
        if valid.is_none() && number != -1 {
            tracing::warn!("{name}={text} has no effect: it must be a number of at most {max}");
        }
        valid
    }

    /// Whether a switch is on.
    pub(crate) fn is_on(&self, name: &str) -> bool {
        self.number(name, u32::MAX).is_some_and(|number| number != 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_value_wins_and_numbers_have_cs_notation() {
        let settings = NcclSettings::default()
            .with_file("#NCCL_A=9\nNCCL_A=0x6a\nNCCL_B=\nNCCL_C==eth0\nOTHER=1\nNCCL_D")
            .with_file("NCCL_A=1\nNCCL_B=2\nNCCL_D=010 # octal\nNCCL_E=yes");
        assert_eq!(Vec::from_iter(settings.names()), ["NCCL_A", "NCCL_C", "NCCL_D", "NCCL_E"]);
        assert_eq!(settings.text("NCCL_C"), Some("=eth0"));
        let numbers = ["NCCL_A", "NCCL_B", "NCCL_D", "NCCL_E"].map(|name| settings.number(name, 255));
        assert_eq!(numbers, [Some(106), None, Some(8), None]);
        assert_eq!(settings.number("NCCL_A", 105), None);
    }
}
