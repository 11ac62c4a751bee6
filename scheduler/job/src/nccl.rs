//! The delivery of `libffnccl.so`, which gives large NCCL collectives to ffreduce.

use std::collections::BTreeMap;
use std::path::PathBuf;

/// The variable that selects the route. A job that sets it gets the library.
pub const ROUTE_VARIABLE: &str = "FIREFLY_NCCL";
/// Its values.
pub const ROUTES: [&str; 4] = ["auto", "ffreduce", "nccl", "verify"];
const FILE_NAME: &str = "libffnccl.so";
const SEPARATORS: [char; 2] = [':', ' '];

/// The library of this program: beside it in a build directory, or where the packages put it.
pub fn library() -> Result<PathBuf, String> {
    let program = std::env::current_exe().map_err(|error| format!("cannot find {FILE_NAME}: {error}"))?;
    let beside = program.with_file_name(FILE_NAME);
    let installed = program.with_file_name("../lib/firefly").join(FILE_NAME);
    let found = beside.canonicalize().or_else(|_| installed.canonicalize()).map_err(|_| {
        let program = program.display();
        format!("cannot find {FILE_NAME} beside {program} or in ../lib/firefly; copy it there, or install the package")
    })?;
    if found.to_str().is_none_or(|path| path.contains(SEPARATORS)) {
        return Err(format!("cannot preload {}: its path has a space or a colon; move it", found.display()));
    }
    Ok(found)
}

/// A value of `LD_PRELOAD` with the library, and without another machine's copy of it.
pub fn preload_list(list: &str) -> Result<String, String> {
    let library = library()?.to_string_lossy().into_owned();
    let others = list.split(SEPARATORS).filter(|entry| !entry.is_empty() && !entry.ends_with(FILE_NAME));
    // It must precede a preloaded NCCL.
    Ok(Vec::from_iter([library.as_str()].into_iter().chain(others)).join(":"))
}

/// Whether an environment selects a route.
pub fn is_wanted(env: &BTreeMap<String, String>) -> bool {
    env.get(ROUTE_VARIABLE).is_some_and(|route| !route.is_empty())
}

/// Adds the library to an environment that selects a route.
pub fn preload(env: &mut BTreeMap<String, String>) -> Result<(), String> {
    if is_wanted(env) {
        let list = preload_list(env.get("LD_PRELOAD").map_or("", String::as_str))?;
        env.insert("LD_PRELOAD".into(), list);
    }
    Ok(())
}
