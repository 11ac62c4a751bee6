//! `ff fs summary` and `info`.

use super::cluster::state_name;
use super::looking::kind_name;
use super::{connect, myself, print};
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

/// Directories that are listed at once: hides the round trips.
const AT_ONCE: usize = 16;

/// Entries asked for at once; the server sends as many as fit into an answer.
const PAGE: u32 = 1000;

/// What lies below a directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Sum {
    files: u64,
    directories: u64,
    others: u64,
    bytes: u64,
}

/// One directory's own content, and the directories in it.
struct Listed {
    sum: Sum,
    directories: Vec<(String, u64)>,
    /// Files with several names, each of which would count again.
    linked: Vec<Inode>,
}

async fn list(fs: &Fs3, who: &Credentials, path: String, id: u64) -> Result<Listed> {
    let mut listed = Listed { sum: Sum::default(), directories: Vec::new(), linked: Vec::new() };
    let mut cursor = Vec::new();
    loop {
        let page = match fs.readdir(who, id, &cursor, PAGE, true).await {
            Ok(page) => page,
            Err(error) => bail!("{path}: {error}"),
        };
        for entry in page.entries {
            let kind = entry.kind();
            let inode = entry.inode.unwrap_or_default();
            match kind {
                InodeKind::Directory => {
                    let name = String::from_utf8_lossy(&entry.name).into_owned();
                    listed.directories.push((join(&path, &name), inode.inode_id));
                }
                InodeKind::File if inode.nlink > 1 => listed.linked.push(inode),
                InodeKind::File => {
                    listed.sum.files += 1;
                    listed.sum.bytes += inode.length;
                }
                _ => listed.sum.others += 1,
            }
            cursor = entry.cursor;
        }
        if page.end {
            return Ok(listed);
        }
    }
}

pub(super) async fn summary(path: &str, global: &Global) -> Result<()> {
    let (_, fs) = connect(global, "summary").await?;
    let who = myself()?;
    let top = fs.stat_path(&who, path, true).await?;
    if top.kind() != InodeKind::Directory {
        bail!("{path} is not a directory: use `ff fs stat` for a file");
    }
    let (mut sum, mut linked) = (Sum::default(), HashSet::new());
    let (mut waiting, mut running) = (vec![(path.to_owned(), top.inode_id)], FuturesUnordered::new());
    loop {
        while running.len() < AT_ONCE
            && let Some((path, id)) = waiting.pop()
        {
            running.push(list(&fs, &who, path, id));
        }
        let Some(listed) = running.next().await else { break };
        let listed = listed?;
        sum.files += listed.sum.files;
        sum.others += listed.sum.others;
        sum.bytes += listed.sum.bytes;
        sum.directories += listed.directories.len() as u64;
        for file in listed.linked {
            if linked.insert(file.inode_id) {
                sum.files += 1;
                sum.bytes += file.length;
            }
        }
        waiting.extend(listed.directories);
    }
    drop(running);
    fs.shutdown().await?;
    let Sum { files, directories, others, bytes } = sum;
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

/// Where the chunks of a file lie on one chain.
#[derive(Debug, PartialEq, Eq)]
struct Part {
    chain: u32,
    /// The first of its chunks; the next ones follow after as many as there are chains.
    first: u64,
    chunks: u64,
}

/// How `chunks` chunks are spread over `chains`, but for those that lie elsewhere, in order.
fn spread(chunks: u64, chains: &[u32], elsewhere: &[(u64, u64)]) -> Vec<Part> {
    let width = chains.len() as u64;
    let used = chains.iter().zip(0..chunks).filter_map(|(chain, place)| {
        // Of the chunks before `end`, how many lie on this chain.
        let before = |end: u64| end.saturating_sub(place).div_ceil(width);
        let gone: u64 = elsewhere.iter().map(|(first, last)| before(last + 1) - before(*first)).sum();
        let behind = |next: u64, (first, last): &(u64, u64)| match (*first..=*last).contains(&next) {
            true => next + width * ((last - next) / width + 1),
            false => next,
        };
        let next = elsewhere.iter().fold(place, behind);
        let count = before(chunks) - gone;
        (count > 0).then_some(Part { chain: *chain, first: next, chunks: count })
    });
    used.collect()
}

/// Copies of a chain: target, node, address, state.
fn copies(routing: &RoutingTable, chain: u32) -> Vec<(u32, u32, String, PublicState)> {
    let Some(chain) = routing.chains.iter().find(|known| known.chain_id == chain) else { return Vec::new() };
    let copy = |(target, state): (&u32, PublicState)| {
        let node = routing.targets.iter().find(|known| known.target_id == *target)?.node_id;
        let address = routing.nodes.iter().find(|known| known.node_id == node).map(|n| n.address.clone());
        Some((*target, node, address.unwrap_or_default(), state))
    };
    chain.targets.iter().zip(chain.states()).filter_map(copy).collect()
}

fn copies_text(routing: &RoutingTable, chain: u32) -> String {
    let copies = copies(routing, chain).into_iter().map(|(target, node, address, state)| {
        let state = if state == PublicState::Serving { "" } else { state_name(state) };
        format!("t{target} on n{node} {address} {state}").trim_end().to_owned()
    });
    copies.collect::<Vec<String>>().join("\n")
}

pub(super) async fn info(path: &str, global: &Global) -> Result<()> {
    let (_, fs) = connect(global, "info").await?;
    let inode = fs.stat_path(&myself()?, path, true).await?;
    let routing = fs.routing().current();
    fs.shutdown().await?;
    let Some(layout) = &inode.layout else {
        bail!("{path} is a {}: only files have chunks", kind_name(inode.kind()));
    };
    let chunks = inode.length.div_ceil(u64::from(layout.chunk_bytes.max(1)));
    let coded = inode.shares.iter().filter(|share| share.generation == CODED.get());
    let elsewhere: Vec<(u64, u64)> = coded.map(|share| (share.first.into(), share.last.into())).collect();
    let parts = spread(chunks, &layout.chains, &elsewhere);
    if global.json {
        let part = |part: &Part| {
            let copies: Vec<Value> = copies(routing.table(), part.chain)
                .into_iter()
                .map(|(target, node, address, state)| {
                    json!({ "target": target, "node": node, "address": address, "state": state_name(state) })
                })
                .collect();
            json!({ "chain": part.chain, "first_chunk": part.first, "chunks": part.chunks, "copies": copies })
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
        let which = match part.chunks {
            1 => part.first.to_string(),
            _ => format!("{}, {}, …", part.first, part.first + layout.chains.len() as u64),
        };
        out.add_row([
            format!("c{}", part.chain),
            part.chunks.to_string(),
            which,
            copies_text(routing.table(), part.chain),
        ]);
    }
    for coded in &inode.coded {
        let which = format!("{}+{} from {}", coded.data_chunks, coded.parity_chunks, coded.first);
        for chain in &coded.chains {
            let (chain, copies) = (format!("c{chain}"), copies_text(routing.table(), *chain));
            out.add_row([chain, "erasure-coded".into(), which.clone(), copies]);
        }
    }
    println!("{out}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_chunk_lies_on_one_chain() {
        let part = |chain, first, chunks| Part { chain, first, chunks };
        assert_eq!(spread(0, &[7, 8], &[]), []);
        assert_eq!(spread(1, &[7, 8], &[]), [part(7, 0, 1)]);
        assert_eq!(spread(5, &[7, 8], &[]), [part(7, 0, 3), part(8, 1, 2)]);
        assert_eq!(spread(100, &[1, 2, 3], &[]).iter().map(|part| part.chunks).sum::<u64>(), 100);
        // Unless it is coded.
        assert_eq!(spread(5, &[7, 8], &[(0, 4)]), []);
        assert_eq!(spread(7, &[7, 8], &[(0, 2), (4, 4)]), [part(7, 6, 1), part(8, 3, 2)]);
    }
}
