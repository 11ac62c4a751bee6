//! `ff fs cat` and `clone`.

use super::{print, with_fs};
use anyhow::{Result, bail};
use firefly_console::out::Out;
use firefly_console::plural;
use firefly_context::{Global, Usage};
use firefly_types::ByteSize;
use fs3_client::Cloned;
use fs3_client::path::COPY_BYTES;
use serde_json::json;
use std::io::Write;
use std::time::Instant;

pub(super) async fn cat(paths: &[String], global: &Global) -> Result<()> {
    if global.json {
        bail!(Usage("`ff fs cat` prints raw file contents and does not support --json".into()));
    }
    with_fs(global, "cat", async |fs| {
        for path in paths {
            let (file, mut offset) = (fs.open(path).await?, 0);
            while let data = file.read_at(offset, COPY_BYTES).await?
                && !data.is_empty()
            {
                Out.write_all(&data)?;
                offset += data.len() as u64;
            }
            file.close().await?;
        }
        Out.flush()?;
        Ok(())
    })
    .await
}

pub(super) async fn clone(from: &str, to: &str, global: &Global) -> Result<()> {
    let start = Instant::now();
    let Cloned { names, bytes } =
        with_fs(global, "clone", async |fs| Ok(fs.client().clone_path(fs.credentials(), from, to).await?))
            .await?;
    let seconds = start.elapsed().as_secs_f64();
    if global.json {
        return print(&json!({ "names": names, "bytes": bytes, "seconds": seconds }));
    }
    println!("{to}: cloned {}, {} shared, in {seconds:.2} s", plural(names, "entry"), ByteSize(bytes));
    Ok(())
}
