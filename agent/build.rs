//! Lists the sources of the probe and compiles its library. `src/observe/delivery.rs` embeds both.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=probe");
    let mut sources = Vec::new();
    find_sources(Path::new("probe"), &mut sources)?;
    sources.sort();
    let entries = sources.iter().filter_map(|path| path.to_str()?.strip_prefix("probe/")).map(|name| {
        format!("({name:?}, include_str!(concat!(env!(\"CARGO_MANIFEST_DIR\"), \"/probe/\", {name:?}))),")
    });
    let out = PathBuf::from(env::var_os("OUT_DIR").unwrap_or_default());
    let compiled = Command::new(env::var_os("RUSTC_LINKER").unwrap_or("cc".into()))
        .args(["-Os", "-s", "-shared", "-fPIC", "-nostdlib", "-ffreestanding", "-fno-stack-protector"])
        .args(["probe/preload.c", "probe/code_check.c", "-o"])
        .arg(out.join("preload.so"))
        .status()?;
    if !compiled.success() {
        return Err(io::Error::other(format!("cannot compile the probe's library: {compiled}")));
    }
    fs::write(out.join("probe_sources.rs"), format!("&[{}]", entries.collect::<String>()))
}

fn find_sources(dir: &Path, sources: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            find_sources(&path, sources)?;
        } else if path.extension().is_some_and(|extension| extension == "py" || extension == "sh") {
            sources.push(path);
        }
    }
    Ok(())
}
