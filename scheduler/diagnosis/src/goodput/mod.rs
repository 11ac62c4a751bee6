//! The split of a job's allocated time into productive time and losses.
