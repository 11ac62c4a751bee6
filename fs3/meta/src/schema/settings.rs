//! The directory settings that a whole subtree inherits, and their record.

use super::InodeRecord;
use super::codec::{Reader, Writer};
use super::records::V1;
use crate::error::MetaError;
use fs3_core::coding::Scheme;

/// Trash and erasure coding of a directory. Stored under [`super::keys::inherited`], they are the settings that its
/// subdirectories have yet to inherit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Settings {
    /// Seconds for which removed names stay in the trash; `None`: off.
    pub keep_s: Option<u32>,
    /// How files are erasure-coded; `None`: off.
    pub coding: Option<Scheme>,
}

impl Settings {
    /// Those in the record of a directory.
    pub fn of(dir: &InodeRecord) -> Self {
        Self { keep_s: Some(dir.keeps()).filter(|seconds| *seconds > 0), coding: dir.layout.coding }
    }

    /// Writes them to the record of a directory.
    pub fn assign(self, dir: &mut InodeRecord) {
        dir.set_keeps(self.keep_s.unwrap_or(0));
        dir.layout.coding = self.coding;
    }

    /// Whether all are off.
    pub fn is_empty(self) -> bool {
        self == Self::default()
    }

    /// These, with the value of `other` for each that is off.
    pub fn or(self, other: Self) -> Self {
        Self { keep_s: self.keep_s.or(other.keep_s), coding: self.coding.or(other.coding) }
    }

    /// These, except each that is on in `other`.
    pub fn except(self, other: Self) -> Self {
        Self {
            keep_s: self.keep_s.filter(|_| other.keep_s.is_none()),
            coding: self.coding.filter(|_| other.coding.is_none()),
        }
    }

    /// The settings of a directory after a move or a clone from a parent with `old` to a parent with `new`. It keeps those that
    /// are on. It also keeps those that were off although its parent had them on, because a user chose that.
    pub fn moved(self, old: Self, new: Self) -> Self {
        self.or(new.except(old))
    }

    /// Encodes the record.
    pub fn encode(&self) -> Vec<u8> {
        let (data, parity) =
            self.coding.map_or((0, 0), |scheme| (scheme.data() as u8, scheme.parity() as u8));
        Writer::new(V1).u32(self.keep_s.unwrap_or(0)).u8(data).u8(parity).finish()
    }

    /// Decodes a stored record.
    pub fn decode(bytes: &[u8]) -> Result<Self, MetaError> {
        let mut r = Reader::new("inherited settings", bytes, V1)?;
        let keep_s = Some(r.u32()?).filter(|seconds| *seconds > 0);
        let coding = match (r.u8()?, r.u8()?) {
            (0, 0) => None,
            (data, parity) => {
                Some(Scheme::new(data.into(), parity.into()).ok_or_else(|| r.bad("invalid coding scheme"))?)
            }
        };
        r.end()?;
        Ok(Self { keep_s, coding })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_types::InodeId;

    #[test]
    fn golden_bytes() {
        let settings = Settings { keep_s: Some(0x0102_0304), coding: Scheme::new(6, 2) };
        assert_eq!(settings.encode(), [1, 4, 3, 2, 1, 6, 2]);
        for settings in [settings, Settings::default()] {
            assert_eq!(Settings::decode(&settings.encode()), Ok(settings));
        }
        assert!(Settings::decode(&[1, 0, 0, 0, 0, 1, 9]).is_err());
        assert_eq!(super::super::keys::inherited(InodeId(0x0102)), b"ms\0\0\0\0\0\0\x01\x02");
    }
}
