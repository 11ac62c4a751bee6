//! Directory listings for the caches of clients.

pub(crate) mod listing_cache;
pub(crate) mod listings;
