//! Exchange of the ranks' connection details (cards) through the store. Rank 0 reads every card and
//! publishes them together, so the number of store requests is linear in the number of ranks.

use crate::store::{Store, StoreError};
use std::time::Instant;

/// The maximum size of one value, which every store accepts.
const MAX_VALUE_BYTES: usize = 48 << 10;

pub(crate) struct CardExchange<'a> {
    pub(crate) store: &'a dyn Store,
    /// Adds the group's prefix to a key.
    pub(crate) key: &'a dyn Fn(&str) -> String,
    pub(crate) deadline: Instant,
}

/// Concatenates the cards, each prefixed with its length.
fn join(cards: &[Vec<u8>]) -> Vec<u8> {
    cards.iter().flat_map(|card| [&(card.len() as u32).to_le_bytes(), card.as_slice()].concat()).collect()
}

fn split(mut bytes: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut cards = Vec::new();
    while !bytes.is_empty() {
        let (length, rest) = bytes.split_first_chunk::<4>()?;
        let (card, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        cards.push(card.to_vec());
        bytes = rest;
    }
    Some(cards)
}

impl CardExchange<'_> {
    fn get(&self, name: &str) -> Result<Vec<u8>, StoreError> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        self.store.get(&(self.key)(name), left)
    }

    /// Reads every rank's card.
    pub(crate) fn gather(&self, size: u32) -> Result<Vec<Vec<u8>>, StoreError> {
        (0..size).map(|rank| self.get(&format!("r{rank}"))).collect()
    }

    pub(crate) fn publish(&self, cards: &[Vec<u8>]) -> Result<(), StoreError> {
        let all = join(cards);
        let parts: Vec<&[u8]> = all.chunks(MAX_VALUE_BYTES).collect();
        for (nth, part) in parts.iter().enumerate() {
            self.store.set(&(self.key)(&format!("all{nth}")), part)?;
        }
        self.store.set(&(self.key)("all"), parts.len().to_string().as_bytes())
    }

    /// Reads the combined cards that rank 0 has published.
    pub(crate) fn read(&self) -> Result<Vec<Vec<u8>>, StoreError> {
        let invalid =
            || StoreError::Failed("rank 0 published invalid connection details for the group".into());
        let parts = String::from_utf8(self.get("all")?).ok().and_then(|count| count.parse::<u32>().ok());
        let mut all = Vec::new();
        for nth in 0..parts.ok_or_else(invalid)? {
            all.extend(self.get(&format!("all{nth}"))?);
        }
        split(&all).ok_or_else(invalid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::MemoryStore;
    use std::time::Duration;

    #[test]
    fn other_ranks_read_the_cards_that_rank_0_gathered() {
        let store = MemoryStore::default();
        let key = |name: &str| format!("g/{name}");
        let exchange =
            CardExchange { store: &store, key: &key, deadline: Instant::now() + Duration::from_millis(50) };
        assert!(matches!(exchange.read(), Err(StoreError::Timeout { .. })));
        let cards: Vec<Vec<u8>> =
            (0..1500_u32).map(|rank| vec![rank as u8; 100 + rank as usize % 7]).collect();
        for (rank, card) in cards.iter().enumerate() {
            store.set(&key(&format!("r{rank}")), card).unwrap();
        }
        let gathered = exchange.gather(1500).unwrap();
        exchange.publish(&gathered).unwrap();
        assert_eq!(exchange.read().unwrap(), cards);
        assert_eq!(split(&join(&cards)[1..]), None);
    }
}
