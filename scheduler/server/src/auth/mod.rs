//! Authentication, authorisation and auditing of users.
//!
//! ```text
//! request ──▶ gate: authenticates a cluster member (secret) or a user (token or Unix account)
//!               │   and checks the role's permissions (`rights`)
//!               ▼
//!             service: limits access to the caller's jobs (`Caller::check`)
//!               ▼
//!             actor ── stores tokens and audit entries in the journal, like jobs
//! ```
//!
//! * Only a keyed hash of a token is stored. The token itself is returned once.
//! * A change and its audit entry are committed together.
//! * When a token expires or is revoked, its web sessions and open streams end too.
//! * When a Unix account is deleted, all credentials of its user end (`accounts`).

mod access;
mod accounts;
mod audit;
mod caller;
mod gate;
mod job_scope;
mod job_tokens;
mod keys;
mod name_service;
mod node_keys;
mod rights;
mod tokens;

pub(crate) use access::Access;
pub(crate) use accounts::{Absences, AccountId, AccountUpdate, Finding};
pub(crate) use audit::{Audit, AuditEntry};
pub(crate) use caller::Caller;
pub(crate) use gate::{Gate, Guard, allowed, sender};
pub(crate) use job_tokens::{JobTokens, job_token};
pub(crate) use keys::Keys;
pub(crate) use name_service::{LocalFiles, machine_name};
pub(crate) use node_keys::review_node;
pub(crate) use rights::Role;
#[cfg(test)]
pub(crate) use rights::{may, tests::rpcs};
pub(crate) use tokens::{Kind, New, Refused, Token, TokenRequest, Tokens, fresh, hash_of};
