//! Tickets: a metadata server's permission for an access key to read or write a file's data on storage servers.

use firefly_proto::meta::DataTicket;
use firefly_types::lock;
use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

/// The tickets of all files that a client is using, by data id. Empty for a client with the cluster secret.
#[derive(Clone, Default)]
pub struct Tickets(Arc<Table>);

#[derive(Default)]
struct Table {
    entries: Mutex<HashMap<u64, Entry>>,
    /// Whether a ticket was ever added. Until then, reads need no lock.
    is_used: AtomicBool,
}

#[derive(Default)]
struct Entry {
    read: u64,
    write: u64,
    holders: usize,
}

impl Tickets {
    /// A holder without tickets.
    pub fn holder(&self) -> TicketHolder {
        TicketHolder { all: self.clone(), held: HashSet::new() }
    }

    /// The ticket for reading, or 0.
    pub(crate) fn read(&self, data: u64) -> u64 {
        self.reader()(data)
    }

    /// As [`Tickets::read`] for many data ids. The result holds the lock.
    pub(crate) fn reader(&self) -> impl Fn(u64) -> u64 {
        let tickets = self.0.is_used.load(Ordering::Acquire).then(|| lock(&self.0.entries));
        move |data| tickets.as_ref().and_then(|tickets| tickets.get(&data)).map_or(0, |entry| entry.read)
    }

    /// The ticket for writing, or else for reading, or 0.
    pub(crate) fn strongest(&self, data: u64) -> u64 {
        lock(&self.0.entries)
            .get(&data)
            .map_or(0, |entry| if entry.write != 0 { entry.write } else { entry.read })
    }
}

/// Keeps the tickets of one file available until it is dropped. Old ones stay, because requests may be in flight.
pub struct TicketHolder {
    all: Tickets,
    held: HashSet<u64>,
}

impl TicketHolder {
    /// Adds the tickets of a reply. An open file keeps its rights when its mode changes.
    pub fn add(&mut self, tickets: &[DataTicket]) {
        for ticket in tickets {
            self.all.0.is_used.store(true, Ordering::Release);
            let mut all = lock(&self.all.0.entries);
            let entry = all.entry(ticket.data_id).or_default();
            entry.holders += usize::from(self.held.insert(ticket.data_id));
            (entry.read, entry.write) = (entry.read.max(ticket.read), entry.write.max(ticket.write));
        }
    }
}

impl Drop for TicketHolder {
    fn drop(&mut self) {
        for data in &self.held {
            let mut all = lock(&self.all.0.entries);
            match all.get_mut(data) {
                Some(entry) if entry.holders > 1 => entry.holders -= 1,
                _ => drop(all.remove(data)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ticket_lasts_until_its_last_holder_is_dropped() {
        let tickets = Tickets::default();
        let (mut writer, mut reader) = (tickets.holder(), tickets.holder());
        writer.add(&[DataTicket { data_id: 1, read: 5, write: 6 }; 2]);
        reader.add(&[DataTicket { data_id: 1, read: 5, write: 0 }]);
        assert_eq!((tickets.read(1), tickets.strongest(1), tickets.strongest(2)), (5, 6, 0));
        drop(writer);
        assert_eq!(tickets.read(1), 5);
        drop(reader);
        assert!(lock(&tickets.0.entries).is_empty());
    }
}
