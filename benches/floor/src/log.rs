//! The log: one file that is zero-filled once and then written as a ring. Each batch is one durable write.

use std::io;
use std::path::Path;

use krita_runtime::glommio::{GlommioFile, GlommioRuntime};
use krita_runtime::{BLOCK_SIZE, Disk, File, OpenOptions};

const LENGTH: u64 = 64 << 20;
const FILL: usize = 1 << 20;

/// The log of one node.
pub struct Log {
    file: GlommioFile,
    position: u64,
}

impl Log {
    /// Creates the file, or overwrites it with zeros.
    pub async fn create(runtime: &GlommioRuntime, path: &Path) -> io::Result<Self> {
        let options = OpenOptions { write: true, create: true, durable_writes: true };
        let file = runtime.open(path, options).await?;
        for position in (0..LENGTH).step_by(FILL) {
            let mut zeros = file.buffer(FILL);
            zeros.fill(0);
            file.write_at(zeros, position).await?;
        }
        Ok(Self { file, position: 0 })
    }

    /// Writes a batch, and returns once it is durable.
    pub async fn write(&mut self, batch: &[u8]) -> io::Result<()> {
        let mut buffer = self.file.buffer(batch.len().next_multiple_of(BLOCK_SIZE));
        let length = buffer.len() as u64;
        buffer[..batch.len()].copy_from_slice(batch);
        buffer[batch.len()..].fill(0);
        if self.position + length > LENGTH {
            self.position = 0;
        }
        let position = self.position;
        self.position += length;
        self.file.write_at(buffer, position).await
    }
}
