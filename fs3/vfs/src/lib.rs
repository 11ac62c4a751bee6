//! Access to fs3 by path, without a mount. `docs/library.md` is the guide.
//!
//! ```no_run
//! # async fn example() -> fs3_vfs::Result<()> {
//! let fs = fs3_vfs::Vfs::connect(None, "example").await?;
//! fs.create_dir_all("/data", 0o777).await?;
//! fs.write("/data/hello", b"hello").await?;
//! assert_eq!(fs.read("/data/hello").await?, b"hello");
//! fs.shutdown().await
//! # }
//! ```
//!
//! Paths start at the file system's root, with or without a leading `/`, and need not be UTF-8. Reads see every
//! change that has returned on any node. All calls need a tokio runtime.

mod connect;
pub mod copy;
mod error;
mod file;
mod metadata;
mod new_file;
mod ranges;
mod vfs;

pub use connect::process_credentials;
pub use error::{Error, Result};
pub use file::File;
pub use metadata::{DirEntry, FileKind, Metadata};
pub use new_file::NewFile;
pub use ranges::ReadRange;
pub use vfs::{Replace, Vfs};
