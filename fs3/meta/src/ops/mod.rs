//! The operations, one noun a file. Each is a plain function of a running [`crate::op::Op`] and a
//! request that the door has already looked at; the caller commits.

pub(crate) mod acl;
pub(crate) mod attr;
pub(crate) mod clone;
pub(crate) mod coding;
pub(crate) mod create;
pub(crate) mod dir_attr;
pub(crate) mod holes;
pub(crate) mod inherit;
pub(crate) mod inline;
pub(crate) mod inventory;
pub(crate) mod link;
pub(crate) mod names;
pub(crate) mod open;
pub(crate) mod orphan;
pub(crate) mod quota;
pub(crate) mod readdir;
pub(crate) mod reclaim;
pub(crate) mod rename;
pub(crate) mod restored;
pub(crate) mod sharing;
pub(crate) mod snapshot;
pub(crate) mod statfs;
pub(crate) mod trash;
pub(crate) mod tree;
pub(crate) mod xattr;
