//! The one target that cargo requires of a package.
