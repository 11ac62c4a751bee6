//! Directory listings for the caches of clients. [`listing_cache::ListingCache`] owns the server's own cache of pages.
//!
//! * Grant: a listing carries a [lease](crate::lease) on each of its inodes that no other client writes.
//! * Expiry: the server drops its cached pages after one lease period.
//! * Recall: none for a cached page. It is not served once one of its inodes has changed.
//! * Failover: the cached pages are lost, and are read again.

pub(crate) mod listing_cache;
pub(crate) mod listings;
