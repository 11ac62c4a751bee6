//! The offer to route a communicator's calls, which travels in its `ncclUniqueId`.
//!
//! All ranks must know whether an agreement follows the first collective, although their settings and files may differ.
//! The process that creates the ID decides that, and writes it into bytes that NCCL leaves unused. Without an offer,
//! the library only forwards and counts the communicator's calls.

use crate::log::log_once;
use crate::nccl::{self, Comm, KNOWN_VERSIONS};
use crate::policy::{Mode, Route, measured_results};
use firefly_types::lock;
use std::collections::BTreeMap;
use std::sync::Mutex;

/// NCCL uses fewer than half of an ID's bytes.
const OFFER_START: usize = 96;

/// An error is the reason why NCCL gets all calls.
pub(crate) type Offer = Result<(), Route>;

static OFFERS: Mutex<BTreeMap<Comm, Offer>> = Mutex::new(BTreeMap::new());

/// An `ncclUniqueId`.
#[derive(Clone, Copy)]
#[repr(C)]
pub struct UniqueId([u8; 128]);

impl UniqueId {
    /// Adds this process's offer.
    pub(crate) fn add_offer(&mut self) {
        // With this variable, each rank creates the same ID for itself.
        if is_known_version() && std::env::var_os("NCCL_COMM_ID").is_none() {
            let text = format!("{:32}", serde_json::json!(own_offer()).to_string());
            self.0[OFFER_START..].copy_from_slice(text.as_bytes());
        }
    }

    pub(crate) fn offer(&self) -> Offer {
        if !is_known_version() {
            return Err(Route::UnknownVersion);
        }
        serde_json::from_slice(&self.0[OFFER_START..]).unwrap_or(Err(Route::NoOffer))
    }
}

fn is_known_version() -> bool {
    let version = nccl::version().unwrap_or(0);
    let is_known = KNOWN_VERSIONS.contains(&version);
    if !is_known {
        log_once(format!("NCCL gets all calls: its version {version} is unknown; update Firefly"));
    }
    is_known
}

fn own_offer() -> Offer {
    match Mode::from_env() {
        Ok(Mode::Nccl) => Err(Route::Forced),
        Ok(Mode::Auto) => measured_results(|_| true, "these GPUs").map(drop).map_err(|(route, cause)| {
            log_once(format!("NCCL gets all calls: {cause}"));
            route
        }),
        // The agreement reports an invalid mode on every rank.
        Ok(Mode::Ffreduce | Mode::Verify) | Err(_) => Ok(()),
    }
}

pub(crate) fn of(comm: Comm) -> Offer {
    lock(&OFFERS).get(&comm).copied().unwrap_or(Err(Route::NoOffer))
}

/// Gives the offer to a new communicator. Returns false if NCCL has not stored one.
///
/// # Safety
/// `comm` is null or valid for reading.
pub(crate) unsafe fn assign(comm: *const Comm, offer: Offer) -> bool {
    // SAFETY: the caller's promise.
    let created = unsafe { comm.as_ref() }.filter(|comm| comm.0 != 0);
    created.map(|&comm| lock(&OFFERS).insert(comm, offer)).is_some()
}

/// NCCL may give the same address to a later communicator.
pub(crate) fn forget(comm: Comm) {
    lock(&OFFERS).remove(&comm);
}
