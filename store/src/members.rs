//! The membership of a group, and the members' addresses.

use crate::StoreError;
use crate::record::{take, take_bytes, take_u32, take_u64};
use raft::eraftpb::ConfState;
use std::collections::BTreeMap;

const VERSION: u8 = 1;
/// Members of a group at most, learners included.
pub(crate) const MAX_MEMBERS: usize = 16;
/// Longest address, bytes.
pub(crate) const MAX_ADDRESS_BYTES: usize = 256;

/// The only member of a group that has never grown.
pub(crate) const FIRST: u64 = 1;

/// The upper half of a group's id. Restore and recovery keep it, so it differs only for a store that started empty.
pub(crate) fn origin_of(group: u64) -> u32 {
    (group >> 32) as u32
}

/// An id for a new group that continues the data of `origin`. Never 0.
pub(crate) fn successor_group(origin: u32) -> u64 {
    (u64::from(origin) << 32) | u64::from(rand::random::<u32>().max(1))
}

/// The members as of one log entry.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Members {
    /// Tells groups apart: the store id of the first member. 0 until a new member has heard it.
    pub(crate) group: u64,
    pub(crate) state: ConfState,
    pub(crate) addresses: BTreeMap<u64, String>,
}

impl Members {
    /// A group of one.
    pub(crate) fn alone(store_id: u64) -> Self {
        Self::only(store_id, FIRST)
    }

    /// A group that has nobody but `id`.
    pub(crate) fn only(group: u64, id: u64) -> Self {
        let state = ConfState { voters: vec![id], ..ConfState::default() };
        Self { group, state, addresses: BTreeMap::new() }
    }

    /// Whether `id` is the only voter.
    pub(crate) fn decides(&self, id: u64) -> bool {
        self.state.voters == [id] && self.state.voters_outgoing.is_empty()
    }

    /// Whether there is nobody else.
    pub(crate) fn is_alone(&self, id: u64) -> bool {
        self.decides(id) && self.state.learners.is_empty()
    }

    /// For the checkpoint and for members that get a snapshot of the store.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        out.extend_from_slice(&self.group.to_le_bytes());
        out.push(u8::from(self.state.auto_leave));
        let ConfState { voters, learners, voters_outgoing, learners_next, .. } = &self.state;
        for ids in [voters, learners, voters_outgoing, learners_next] {
            out.extend_from_slice(&(ids.len() as u32).to_le_bytes());
            ids.iter().for_each(|id| out.extend_from_slice(&id.to_le_bytes()));
        }
        out.extend_from_slice(&(self.addresses.len() as u32).to_le_bytes());
        for (id, address) in &self.addresses {
            out.extend_from_slice(&id.to_le_bytes());
            out.extend_from_slice(&(address.len() as u32).to_le_bytes());
            out.extend_from_slice(address.as_bytes());
        }
        out
    }

    /// `None` if the bytes are something else.
    pub(crate) fn decode(mut bytes: &[u8]) -> Option<Self> {
        let bytes = &mut bytes;
        if take(bytes, 1)?[0] != VERSION {
            return None;
        }
        let (group, auto_leave) = (take_u64(bytes)?, take(bytes, 1)?[0] != 0);
        let mut ids = || -> Option<Vec<u64>> {
            let n = take_u32(bytes).filter(|n| *n <= MAX_MEMBERS)?;
            (0..n).map(|_| take_u64(bytes)).collect()
        };
        let (voters, learners, voters_outgoing, learners_next) = (ids()?, ids()?, ids()?, ids()?);
        let state = ConfState { voters, learners, voters_outgoing, learners_next, auto_leave };
        let mut addresses = BTreeMap::new();
        for _ in 0..take_u32(bytes).filter(|n| *n <= 2 * MAX_MEMBERS)? {
            let id = take_u64(bytes)?;
            addresses.insert(id, String::from_utf8(take_bytes(bytes, MAX_ADDRESS_BYTES)?).ok()?);
        }
        bytes.is_empty().then_some(Self { group, state, addresses })
    }
}

/// The context of a membership change, which raft does not interpret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Introduction {
    pub(crate) group: u64,
    pub(crate) id: u64,
    /// The member's address; empty if it leaves.
    pub(crate) address: String,
}

impl Introduction {
    pub(crate) fn encode(&self) -> Vec<u8> {
        [&self.group.to_le_bytes(), &self.id.to_le_bytes(), self.address.as_bytes()].concat()
    }

    pub(crate) fn decode(mut bytes: &[u8]) -> Option<Self> {
        let (group, id) = (take_u64(&mut bytes)?, take_u64(&mut bytes)?);
        let address =
            String::from_utf8(bytes.to_vec()).ok().filter(|text| text.len() <= MAX_ADDRESS_BYTES)?;
        Some(Self { group, id, address })
    }

    /// Checks the limits of a group.
    pub(crate) fn check(&self, members: &Members) -> Result<(), StoreError> {
        let ConfState { voters, learners, .. } = &members.state;
        let is_new = !voters.contains(&self.id) && !learners.contains(&self.id);
        if self.id == 0 || self.address.len() > MAX_ADDRESS_BYTES {
            return Err(StoreError::Member(format!(
                "a member needs an id of 1 or higher and an address of at most {MAX_ADDRESS_BYTES} bytes"
            )));
        }
        if is_new && voters.len() + learners.len() == MAX_MEMBERS {
            return Err(StoreError::Member(format!("a group has at most {MAX_MEMBERS} members")));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn sample() -> Members {
        let state = ConfState {
            voters: vec![1, 2],
            learners: vec![3],
            voters_outgoing: vec![1],
            learners_next: vec![],
            auto_leave: true,
        };
        Members { group: 7, state, addresses: [(2, "h:1".to_owned())].into() }
    }

    #[test]
    fn golden_bytes() {
        let hex: String = sample().encode().iter().map(|b| format!("{b:02x}")).collect();
        let wanted = [
            "01070000000000000001",                     // version, group, leaves by itself
            "0200000001000000000000000200000000000000", // voters
            "010000000300000000000000",                 // learners
            "010000000100000000000000",                 // voters of the group before
            "00000000",                                 // learners of the next
            "01000000020000000000000003000000683a31",   // addresses
        ];
        assert_eq!(hex, wanted.concat());
        assert_eq!(Members::decode(&sample().encode()), Some(sample()));
    }

    proptest! {
        #[test]
        fn any_bytes_are_read_without_panic(bytes in proptest::collection::vec(any::<u8>(), 0..80)) {
            let _ = Members::decode(&bytes);
            let _ = Members::decode(&[&[VERSION], bytes.as_slice()].concat());
            let _ = Introduction::decode(&bytes);
        }

        #[test]
        fn cut_bytes_are_refused(keep in 0usize..72) {
            let bytes = sample().encode();
            prop_assert_eq!(Members::decode(&bytes[..keep.min(bytes.len() - 1)]), None);
        }
    }
}
