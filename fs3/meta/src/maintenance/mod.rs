//! Background work and repair.

pub(crate) mod census;
pub(crate) mod inheritance;
pub(crate) mod orphans;
pub(crate) mod quota_scan;
pub(crate) mod term;
pub(crate) mod trash;
pub(crate) mod trees;
