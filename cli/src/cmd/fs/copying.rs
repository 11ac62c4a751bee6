//! `ff fs cat` and `clone`.

use super::{connect, myself, print};
use crate::cmd::plural::plural;
use anyhow::{Result, bail};
use firefly_console::out::Out;
use firefly_context::{Global, Usage};
use firefly_types::ByteSize;
use fs3_client::path::COPY_BYTES;
use fs3_client::{Cloned, Credentials, Fs3};
use serde_json::json;
use std::io::Write;
use std::time::Instant;

async fn read_whole(
    fs: &Fs3,
    who: &Credentials,
    path: &str,
    mut take: impl FnMut(&[u8]) -> Result<()>,
) -> Result<()> {
    let file = fs.open_path(who, path).await?;
    let mut offset = 0;
    loop {
        let data = file.read_at(offset, COPY_BYTES, false).await?;
        if data.is_empty() {
            return Ok(file.close().await?);
        }
        take(&data)?;
        offset += data.len() as u64;
    }
}

pub(super) async fn cat(paths: &[String], global: &Global) -> Result<()> {
    if global.json {
        bail!(Usage("`ff fs cat` prints raw file contents and does not support --json".into()));
    }
    let (_, fs) = connect(global, "cat").await?;
    let who = myself(&fs)?;
    for path in paths {
        read_whole(&fs, &who, path, |data| Ok(Out.write_all(data)?)).await?;
    }
    Out.flush()?;
    Ok(fs.shutdown().await?)
}

pub(super) async fn clone(from: &str, to: &str, global: &Global) -> Result<()> {
    let start = Instant::now();
    let (_, fs) = connect(global, "clone").await?;
    let Cloned { names, bytes } = fs.clone_path(&myself(&fs)?, from, to).await?;
    fs.shutdown().await?;
    let seconds = start.elapsed().as_secs_f64();
    if global.json {
        return print(&json!({ "names": names, "bytes": bytes, "seconds": seconds }));
    }
    println!("{to}: cloned {}, {} shared, in {seconds:.2} s", plural(names, "entry"), ByteSize(bytes));
    Ok(())
}
