//! `ff fs summary` and `info`.

use super::cluster::state_name;
use super::looking::kind_name;
use super::{print, with_fs};
use anyhow::{Result, bail};
use firefly_console::table::table;
use firefly_context::Global;
use firefly_proto::mgmtd::{PublicState, RoutingTable};
use firefly_types::ByteSize;
use fs3_client::path::join;
use fs3_client::{Credentials, Fs3, Inode, InodeKind};
use fs3_core::coding::CODED;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use serde_json::{Value, json};
use std::collections::HashSet;

/// Directories in flight, to hide the round trips.
const MAX_IN_FLIGHT: usize = 16;

/// Entries per `readdir` request. The server returns fewer if they do not fit into a reply.
const PAGE_ENTRIES: u32 = 1000;

/// Totals of a directory tree.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Totals {
    files: u64,
    directories: u64,
    others: u64,
    bytes: u64,
}

/// The totals of one directory's entries, and its subdirectories.
struct Listing {
    totals: Totals,
    directories: Vec<(String, u64)>,
    /// Files with several hard links, which must be counted once.
    linked: Vec<Inode>,
}

async fn list(fs: &Fs3, who: &Credentials, path: String, id: u64) -> Result<Listing> {
    let mut listing = Listing { totals: Totals::default(), directories: Vec::new(), linked: Vec::new() };
    let mut cursor = Vec::new();
    loop {
        let page = match fs.readdir(who, id, &cursor, PAGE_ENTRIES, true).await {
            Ok(page) => page,
            Err(error) => bail!("{path}: {error}"),
        };
        for entry in page.entries {
            let kind = entry.kind();
            let inode = entry.inode.unwrap_or_default();
            match kind {
                InodeKind::Directory => {
                    let name = String::from_utf8_lossy(&entry.name).into_owned();
                    listing.directories.push((join(&path, &name), inode.inode_id));
                }
                InodeKind::File if inode.nlink > 1 => listing.linked.push(inode),
                InodeKind::File => {
                    listing.totals.files += 1;
                    listing.totals.bytes += inode.length;
                }
                _ => listing.totals.others += 1,
            }
            cursor = entry.cursor;
        }
        if page.end {
            return Ok(listing);
        }
    }
}

pub(super) async fn summary(path: &str, global: &Global) -> Result<()> {
    let totals = with_fs(global, "summary", async |fs| {
        let root = fs.inode(path, true).await?;
        if root.kind() != InodeKind::Directory {
            bail!("{path} is not a directory: use `ff fs stat` for a file");
        }
        let (mut totals, mut linked) = (Totals::default(), HashSet::new());
        let (mut waiting, mut running) = (vec![(path.to_owned(), root.inode_id)], FuturesUnordered::new());
        loop {
            while running.len() < MAX_IN_FLIGHT
                && let Some((path, id)) = waiting.pop()
            {
                running.push(list(fs.client(), fs.credentials(), path, id));
            }
            let Some(listing) = running.next().await else { break };
            let listing = listing?;
            totals.files += listing.totals.files;
            totals.others += listing.totals.others;
            totals.bytes += listing.totals.bytes;
            totals.directories += listing.directories.len() as u64;
            for file in listing.linked {
                if linked.insert(file.inode_id) {
                    totals.files += 1;
                    totals.bytes += file.length;
                }
            }
            waiting.extend(listing.directories);
        }
        drop(running);
        Ok(totals)
    })
    .await?;
    let Totals { files, directories, others, bytes } = totals;
    if global.json {
        return print(&json!({
            "path": path, "files": files, "directories": directories, "others": others, "bytes": bytes,
        }));
    }
    let mut out = table(&["PATH", "FILES", "DIRECTORIES", "OTHERS", "SIZE"]);
    let size = format!("{} ({bytes} bytes)", ByteSize(bytes));
    out.add_row([path.to_owned(), files.to_string(), directories.to_string(), others.to_string(), size]);
    println!("{out}");
    Ok(())
}

/// The chunks of a file on one chain.
#[derive(Debug, PartialEq, Eq)]
struct ChainChunks {
    chain: u32,
    /// Index of the first chunk. The stride to the next is the number of chains.
    first: u64,
    chunks: u64,
}

/// The distribution of `chunks` chunks over `chains`, without the sorted, inclusive ranges in `excluded`.
fn distribution(chunks: u64, chains: &[u32], excluded: &[(u64, u64)]) -> Vec<ChainChunks> {
    let width = chains.len() as u64;
    let used = chains.iter().zip(0..chunks).filter_map(|(chain, position)| {
        // The number of chunks before `end` on this chain.
        let before = |end: u64| end.saturating_sub(position).div_ceil(width);
        let skipped: u64 = excluded.iter().map(|(first, last)| before(last + 1) - before(*first)).sum();
        let skip_range = |next: u64, (first, last): &(u64, u64)| match (*first..=*last).contains(&next) {
            true => next + width * ((last - next) / width + 1),
            false => next,
        };
        let next = excluded.iter().fold(position, skip_range);
        let count = before(chunks) - skipped;
        (count > 0).then_some(ChainChunks { chain: *chain, first: next, chunks: count })
    });
    used.collect()
}

/// The replicas of a chain: target, node, address and state.
fn replicas(routing: &RoutingTable, chain: u32) -> Vec<(u32, u32, String, PublicState)> {
    let Some(chain) = routing.chains.iter().find(|known| known.chain_id == chain) else { return Vec::new() };
    let replica = |(target, state): (&u32, PublicState)| {
        let node = routing.targets.iter().find(|known| known.target_id == *target)?.node_id;
        let address = routing.nodes.iter().find(|known| known.node_id == node).map(|n| n.address.clone());
        Some((*target, node, address.unwrap_or_default(), state))
    };
    chain.targets.iter().zip(chain.states()).filter_map(replica).collect()
}

fn replicas_text(routing: &RoutingTable, chain: u32) -> String {
    let replicas = replicas(routing, chain).into_iter().map(|(target, node, address, state)| {
        let state = if state == PublicState::Serving { "" } else { state_name(state) };
        format!("t{target} on n{node} {address} {state}").trim_end().to_owned()
    });
    replicas.collect::<Vec<String>>().join(", ")
}

pub(super) async fn info(path: &str, global: &Global) -> Result<()> {
    let (inode, routing) = with_fs(global, "info", async |fs| {
        let inode = fs.inode(path, true).await?;
        let routing = fs.client().routing().current();
        Ok((inode, routing))
    })
    .await?;
    let Some(layout) = &inode.layout else {
        bail!("{path} is a {}: only files have chunks", kind_name(inode.kind()));
    };
    let chunks = inode.length.div_ceil(u64::from(layout.chunk_bytes.max(1)));
    let coded = inode.shares.iter().filter(|share| share.generation == CODED.get());
    let excluded: Vec<(u64, u64)> = coded.map(|share| (share.first.into(), share.last.into())).collect();
    let parts = distribution(chunks, &layout.chains, &excluded);
    if global.json {
        let part = |part: &ChainChunks| {
            let replicas: Vec<Value> = replicas(routing.table(), part.chain)
                .into_iter()
                .map(|(target, node, address, state)| {
                    json!({ "target": target, "node": node, "address": address, "state": state_name(state) })
                })
                .collect();
            json!({ "chain": part.chain, "first_chunk": part.first, "chunks": part.chunks, "copies": replicas })
        };
        return print(&json!({
            "path": path,
            "length": inode.length,
            "stored_bytes": inode.stored_bytes.unwrap_or(inode.length),
            "chunk_bytes": layout.chunk_bytes,
            "chunks": chunks,
            "chains": parts.iter().map(part).collect::<Vec<_>>(),
            "coded": inode.coded.iter().map(|coded| json!({
                "first_chunk": coded.first, "end": coded.length, "chains": coded.chains,
                "data_chunks": coded.data_chunks, "parity_chunks": coded.parity_chunks,
            })).collect::<Vec<_>>(),
        }));
    }
    let each = ByteSize(layout.chunk_bytes.into());
    println!("{path}: {} in {chunks} chunks of {each}, data d{}", ByteSize(inode.length), inode.data_id);
    if chunks == 0 {
        return Ok(());
    }
    let mut out = table(&["CHAIN", "CHUNKS", "INDEXES", "REPLICAS"]);
    for part in parts {
        let indexes = match part.chunks {
            1 => part.first.to_string(),
            _ => format!("{}, {}, …", part.first, part.first + layout.chains.len() as u64),
        };
        out.add_row([
            format!("c{}", part.chain),
            part.chunks.to_string(),
            indexes,
            replicas_text(routing.table(), part.chain),
        ]);
    }
    for coded in &inode.coded {
        let indexes = format!("{}+{} from {}", coded.data_chunks, coded.parity_chunks, coded.first);
        for chain in &coded.chains {
            let (chain, replicas) = (format!("c{chain}"), replicas_text(routing.table(), *chain));
            out.add_row([chain, "erasure-coded".into(), indexes.clone(), replicas]);
        }
    }
    println!("{out}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_chunk_is_on_one_chain() {
        let part = |chain, first, chunks| ChainChunks { chain, first, chunks };
        assert_eq!(distribution(0, &[7, 8], &[]), []);
        assert_eq!(distribution(1, &[7, 8], &[]), [part(7, 0, 1)]);
        assert_eq!(distribution(5, &[7, 8], &[]), [part(7, 0, 3), part(8, 1, 2)]);
        assert_eq!(distribution(100, &[1, 2, 3], &[]).iter().map(|part| part.chunks).sum::<u64>(), 100);
        // Erasure-coded chunks are on other chains.
        assert_eq!(distribution(5, &[7, 8], &[(0, 4)]), []);
        assert_eq!(distribution(7, &[7, 8], &[(0, 2), (4, 4)]), [part(7, 6, 1), part(8, 3, 2)]);
    }
}
