/* The floor of a ring: a server without network, checksums, maps or copies. docs/formats.md has the protocol.
 *
 * It passes each read to the local disk, which writes into the ring's memory. It trusts its client, because it is only
 * for data_path.py. */
#include <stddef.h>
#include <stdint.h>

/* Starts to accept rings. Each gets a thread. */
void null_ring_start(void);

/* Answers an ioctl on a file that stands for the local file at `path`. With an empty path, reads complete at once and
 * transfer nothing. Returns 0 or an errno. */
int null_ring_ioctl(unsigned command, const char *path, size_t path_bytes, uint64_t reply[8]);
