//! A mock GPU node for unit tests.

#[path = "../../tests/all/support/gpu_node.rs"]
mod files;

use super::driver::Driver;
pub(crate) use files::rows;

pub(crate) struct MockNode(pub(crate) tempfile::TempDir);

impl MockNode {
    pub(crate) fn new(gpus: u32) -> Self {
        let dir = tempfile::tempdir().unwrap();
        files::install(dir.path(), gpus);
        Self(dir)
    }

    pub(crate) fn driver(&self) -> Driver {
        let program = |name| self.0.path().join("bin").join(name);
        Driver {
            program: program("nvidia-smi"),
            modprobe: program("nvidia-modprobe"),
            ..Driver::new(self.0.path().into())
        }
    }

    pub(crate) fn write(&self, path: &str, text: &str) {
        files::write(self.0.path(), path, text);
    }
}
