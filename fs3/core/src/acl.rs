//! POSIX ACLs, following POSIX 1003.1e draft 17 as Linux does (acl(5)).
//!
//! Every ACL has entries for the owner, the owning group and others, which are the permission bits.
//! It may have entries for named users and groups. It then also has a mask, which limits all
//! entries except those of the owner and others, and which the mode shows as its group bits.

/// Read, write and execute, as in a triple of permission bits.
type Permissions = u8;

/// The entry type, in sort order. The values are Linux's.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[repr(u16)]
enum Tag {
    Owner = 0x01,
    User = 0x02,
    OwningGroup = 0x04,
    Group = 0x08,
    Mask = 0x10,
    Others = 0x20,
}

const TAGS: [Tag; 6] = [Tag::Owner, Tag::User, Tag::OwningGroup, Tag::Group, Tag::Mask, Tag::Others];

/// The id in entries that name no user or group.
const UNDEFINED_ID: u32 = u32::MAX;

/// The first field of an ACL's extended attribute.
const VERSION: u32 = 2;

/// Limit on entries, because every permission check reads the ACL.
pub const MAX_ENTRIES: usize = 1024;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Entry {
    tag: Tag,
    permissions: Permissions,
    id: u32,
}

/// A valid ACL.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Acl(Vec<Entry>);

/// The subject of a permission check.
pub trait Subject {
    /// Whether it is this user.
    fn is_user(&self, uid: u32) -> bool;
    /// Whether the user is in this group.
    fn is_in(&self, gid: u32) -> bool;
}

impl Acl {
    /// Parses the value of `system.posix_acl_access` or `..._default`: version (4 bytes), then tag
    /// (2), permissions (2) and id (4) for each entry, little-endian. `None`: the ACL is invalid.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let (version, entries) = bytes.split_at_checked(4)?;
        if version != VERSION.to_le_bytes()
            || !entries.len().is_multiple_of(8)
            || entries.len() / 8 > MAX_ENTRIES
        {
            return None;
        }
        let entry = |bytes: &[u8; 8]| {
            let number = |at: usize| u16::from_le_bytes([bytes[at], bytes[at + 1]]);
            let tag = TAGS.into_iter().find(|tag| *tag as u16 == number(0))?;
            let id = u32::from_le_bytes([bytes[4], bytes[5], bytes[6], bytes[7]]);
            let id = if matches!(tag, Tag::User | Tag::Group) {
                Some(id).filter(|id| *id != UNDEFINED_ID)?
            } else {
                UNDEFINED_ID
            };
            Some(Entry {
                tag,
                permissions: Permissions::try_from(number(2)).ok().filter(|permissions| *permissions <= 7)?,
                id,
            })
        };
        let acl = Self(entries.as_chunks::<8>().0.iter().map(entry).collect::<Option<_>>()?);
        acl.is_valid().then_some(acl)
    }

    fn is_valid(&self) -> bool {
        let count = |tag| self.0.iter().filter(|entry| entry.tag == tag).count();
        let names = count(Tag::User) + count(Tag::Group);
        self.0.is_sorted_by_key(|entry| entry.tag)
            && [Tag::Owner, Tag::OwningGroup, Tag::Others].into_iter().all(|tag| count(tag) == 1)
            && (count(Tag::Mask) == 1 || (count(Tag::Mask) == 0 && names == 0))
    }

    /// The inverse of [`Acl::parse`].
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = VERSION.to_le_bytes().to_vec();
        for entry in &self.0 {
            bytes.extend((entry.tag as u16).to_le_bytes());
            bytes.extend(u16::from(entry.permissions).to_le_bytes());
            bytes.extend(entry.id.to_le_bytes());
        }
        bytes
    }

    fn permissions(&self, tag: Tag) -> Option<Permissions> {
        self.0.iter().find(|entry| entry.tag == tag).map(|entry| entry.permissions)
    }

    /// The entry that the mode's group bits stand for.
    fn group_class(&self) -> Tag {
        if self.permissions(Tag::Mask).is_some() { Tag::Mask } else { Tag::OwningGroup }
    }

    /// The corresponding nine permission bits.
    pub fn mode(&self) -> u32 {
        let bits =
            [Tag::Owner, self.group_class(), Tag::Others].map(|tag| self.permissions(tag).unwrap_or(0));
        bits.into_iter().fold(0, |mode, permissions| mode << 3 | u32::from(permissions))
    }

    /// Whether an entry of the group class grants `wanted` to a user or group other than root's. `gid` is the
    /// owning group.
    pub fn grants_somebody_but_root(&self, gid: u32, wanted: Permissions) -> bool {
        let mask = self.permissions(Tag::Mask).unwrap_or(7);
        let mut granting = self.0.iter().filter(|entry| entry.permissions & mask & wanted == wanted);
        granting.any(|entry| match entry.tag {
            Tag::User | Tag::Group => entry.id != 0,
            Tag::OwningGroup => gid != 0,
            Tag::Owner | Tag::Mask | Tag::Others => false,
        })
    }

    /// Whether the mode alone expresses this ACL.
    pub fn is_mode(&self) -> bool {
        self.0.len() == 3
    }

    /// Applies a chmod.
    pub fn set_mode(&mut self, mode: u32) {
        self.change(|tag, _| match tag {
            0 => (mode >> 6 & 7) as Permissions,
            1 => (mode >> 3 & 7) as Permissions,
            _ => (mode & 7) as Permissions,
        });
    }

    /// The ACL that a new inode with this mode inherits from this default ACL. The umask does not
    /// apply.
    pub fn for_new(&self, mode: u32) -> Self {
        let mut acl = self.clone();
        acl.change(|class, permissions| permissions & (mode >> (6 - 3 * class) & 7) as Permissions);
        acl
    }

    /// Changes the entries for the mode's owner (0), group (1) and other (2) bits.
    fn change(&mut self, to: impl Fn(u32, Permissions) -> Permissions) {
        let group = self.group_class();
        for entry in &mut self.0 {
            let class = match entry.tag {
                Tag::Owner => 0,
                tag if tag == group => 1,
                Tag::Others => 2,
                _ => continue,
            };
            entry.permissions = to(class, entry.permissions);
        }
    }

    /// Whether the ACL grants all of `wanted` on an inode with this owner and group.
    pub fn grants(&self, (owner, group): (u32, u32), who: &impl Subject, wanted: Permissions) -> bool {
        let has = |permissions: Permissions| permissions & wanted == wanted;
        if who.is_user(owner) {
            return self.permissions(Tag::Owner).is_some_and(has);
        }
        let mask = self.permissions(Tag::Mask).unwrap_or(7);
        let of = |tag| self.0.iter().filter(move |entry| entry.tag == tag);
        if let Some(named) = of(Tag::User).find(|entry| who.is_user(entry.id)) {
            return has(named.permissions & mask);
        }
        let own = of(Tag::OwningGroup).map(|entry| (group, entry.permissions));
        let mut groups = own.chain(of(Tag::Group).map(|entry| (entry.id, entry.permissions)));
        let mut is_member = false;
        if groups.any(|(gid, permissions)| {
            let is_in = who.is_in(gid);
            is_member |= is_in;
            is_in && has(permissions & mask)
        }) {
            return true;
        }
        // A member of a listed group never falls back to the entry for others.
        !is_member && self.permissions(Tag::Others).is_some_and(has)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct User(u32, &'static [u32]);

    impl Subject for User {
        fn is_user(&self, uid: u32) -> bool {
            self.0 == uid
        }

        fn is_in(&self, gid: u32) -> bool {
            self.1.contains(&gid)
        }
    }

    fn acl(entries: &[(u16, u16, u32)]) -> Option<Acl> {
        let mut bytes = vec![2, 0, 0, 0];
        for (tag, permissions, id) in entries {
            bytes.extend(tag.to_le_bytes());
            bytes.extend(permissions.to_le_bytes());
            bytes.extend(id.to_le_bytes());
        }
        let acl = Acl::parse(&bytes);
        assert!(acl.as_ref().is_none_or(|acl| acl.encode() == bytes));
        acl
    }

    const NONE: u32 = UNDEFINED_ID;

    /// u::rw-, u:7:rwx, g::r--, g:8:-w-, m::rw-, o::--x
    fn full() -> Acl {
        let entries = [(1, 6, NONE), (2, 7, 7), (4, 4, NONE), (8, 2, 8), (0x10, 6, NONE), (0x20, 1, NONE)];
        acl(&entries).unwrap()
    }

    #[test]
    fn invalid_acls_are_rejected() {
        assert!(acl(&[(1, 7, NONE), (4, 5, NONE), (0x20, 5, NONE)]).is_some());
        for wrong in [
            &[][..],
            &[(1, 7, NONE), (4, 5, NONE)],
            &[(1, 7, NONE), (0x20, 5, NONE), (4, 5, NONE)],
            &[(1, 8, NONE), (4, 5, NONE), (0x20, 5, NONE)],
            &[(3, 7, NONE), (4, 5, NONE), (0x20, 5, NONE)],
            &[(1, 7, NONE), (2, 7, 5), (4, 5, NONE), (0x20, 5, NONE)],
            &[(1, 7, NONE), (2, 7, NONE), (4, 5, NONE), (0x10, 7, NONE), (0x20, 5, NONE)],
            &[(1, 7, NONE), (1, 7, NONE), (4, 5, NONE), (0x20, 5, NONE)],
        ] {
            assert!(acl(wrong).is_none(), "{wrong:?}");
        }
        for wrong in [&[][..], &[1, 0, 0, 0], &[2, 0, 0, 0, 1], &[2, 0, 0]] {
            assert!(Acl::parse(wrong).is_none());
        }
        let many: Vec<_> = (0..MAX_ENTRIES as u32).map(|id| (2, 7, id)).collect();
        let rest = [(4, 5, NONE), (0x10, 7, NONE), (0x20, 5, NONE)];
        assert!(acl(&[&[(1, 7, NONE)], &many[..], &rest].concat()).is_none());
    }

    #[test]
    fn the_first_matching_entry_decides() {
        let acl = full();
        let has = |who, wanted| acl.grants((1, 2), &who, wanted);
        assert!(has(User(1, &[]), 6) && !has(User(1, &[8]), 1), "the owner, whatever their groups");
        assert!(has(User(7, &[]), 6) && !has(User(7, &[]), 1), "the mask bounds a named user");
        assert!(has(User(9, &[2]), 4) && !has(User(9, &[2]), 2), "the owning group");
        assert!(has(User(9, &[8]), 2) && !has(User(9, &[8]), 4), "a named group");
        assert!(has(User(9, &[2, 8]), 4) && has(User(9, &[2, 8]), 2) && !has(User(9, &[2, 8]), 6));
        assert!(has(User(9, &[]), 1) && !has(User(9, &[8]), 1), "others are users that no entry matches");
    }

    #[test]
    fn the_group_bits_of_the_mode_are_the_mask() {
        let mut acl = full();
        assert_eq!((acl.mode(), acl.is_mode()), (0o661, false));
        acl.set_mode(0o740);
        assert_eq!(acl.mode(), 0o740);
        assert!(!acl.grants((1, 2), &User(9, &[8]), 2) && acl.grants((1, 2), &User(7, &[]), 4));
        let new = full().for_new(0o646);
        assert_eq!(new.mode(), 0o640);
        let mut plain = super::Acl::parse(&full().encode()).unwrap();
        plain.0.retain(|entry| !matches!(entry.tag, Tag::User | Tag::Group | Tag::Mask));
        plain.set_mode(0o751);
        assert_eq!((plain.mode(), plain.is_mode()), (0o751, true));
    }
}
