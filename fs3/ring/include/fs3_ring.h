/* Ring I/O: reads and writes files on an fs3 mount without one system call per operation.
 *
 * The program and the mount share memory. The program queues operations, submits them together, and finds the data in the
 * shared memory. A read behaves like pread(2) with O_DIRECT: it bypasses the page cache and sees every completed write of
 * any node. A write behaves like pwrite(2) with O_DIRECT: its data are on storage when it completes. Offsets and lengths
 * need no alignment.
 *
 *     fs3_ring *ring;
 *     uint64_t id;
 *     int file = open("/mnt/fs3/data", O_RDONLY);
 *     if (fs3_ring_open(file, 64, 1 << 20, &ring) != 0)
 *         return read_with_pread(file);           // another file system, or an older mount
 *     char *memory = fs3_ring_memory(ring, NULL);
 *     fs3_ring_add(ring, file, &id);
 *     for (int i = 0; i < 64; i++)
 *         fs3_ring_read(ring, id, offsets[i], memory + i * 4096, 4096, i);
 *     fs3_ring_done done[64];
 *     size_t count;
 *     fs3_ring_wait(ring, 64, -1, done, 64, &count);   // done[n].tag names the read, done[n].result is its length
 *
 * Functions return 0 or an errno. A ring is not thread-safe: open one per thread. It belongs to the process that opened it,
 * so a forked child must open its own (EPERM otherwise).
 *
 * Link with -lfs3ring. `cargo build --release -p fs3-ring` builds target/release/libfs3ring.so.
 */
#ifndef FS3_RING_H
#define FS3_RING_H

#include <stddef.h>
#include <stdint.h>

#ifdef __cplusplus
extern "C" {
#endif

typedef struct fs3_ring fs3_ring;

/* A completed read or write. */
typedef struct fs3_ring_done {
    uint64_t tag;   /* as passed to fs3_ring_read or fs3_ring_write */
    int64_t result; /* bytes transferred (short only at end of file), or a negative errno as from pread(2) or pwrite(2) */
} fs3_ring_done;

/* Opens a ring on the mount that contains `file`, with a queue depth of `entries` (at most 4096) and `bytes` of shared memory
 * (at most 256 MiB). Both are rounded up. The memory is charged to the program.
 * ENOTSUP: the file does not support rings. EUSERS: this user has too many rings. In both cases, fall back to pread(2). */
int fs3_ring_open(int file, uint32_t entries, size_t bytes, fs3_ring **ring);

/* Returns the shared memory for reads and writes. Stores its size in `bytes`, unless that is NULL. */
void *fs3_ring_memory(const fs3_ring *ring, size_t *bytes);

/* Registers an open file of the same mount, and stores its `id` for fs3_ring_read and fs3_ring_write. Those fail with EBADF
 * after the file is closed, or if its access mode forbids the operation. */
int fs3_ring_add(const fs3_ring *ring, int file, uint64_t *id);

/* Queues a read of `length` bytes (at most 64 MiB) at `offset` into the ring's memory. Do not touch that memory until the
 * read completes. Nothing starts before fs3_ring_submit or fs3_ring_wait.
 * EAGAIN: the queue is full; wait for completions first. */
int fs3_ring_read(fs3_ring *ring, uint64_t id, uint64_t offset, void *to, size_t length, uint64_t tag);

/* Queues a write of `length` bytes (at most 64 MiB) from the ring's memory at `offset`, or at the end of a file that was opened
 * with O_APPEND. Do not touch that memory until the write completes. Overlapping writes in flight are applied in any order.
 * Otherwise like fs3_ring_read. The result EOPNOTSUPP means that the mount's release supports only reads; use pwrite(2). */
int fs3_ring_write(fs3_ring *ring, uint64_t id, uint64_t offset, const void *from, size_t length, uint64_t tag);

/* Submits all queued operations. */
int fs3_ring_submit(fs3_ring *ring);

/* Submits, then waits for `least` completions or for `timeout_ms` (negative: no timeout). Returns up to `most` completions in
 * any order, and stores their number in `count`. It is below `least` only after the timeout, or if fewer were in flight.
 * EINTR: a signal arrived. ENOTCONN: the mount has ended and the operations in flight are lost; close the ring. */
int fs3_ring_wait(fs3_ring *ring, size_t least, int timeout_ms, fs3_ring_done *done, size_t most, size_t *count);

/* Closes the ring and frees its memory. */
void fs3_ring_close(fs3_ring *ring);

#ifdef __cplusplus
}
#endif

#endif
