/* cc -O2 random_reads.c -I../include -L../../../target/release -lfs3ring -o random_reads
 *
 * Reads random blocks of a file on an fs3 mount, and prints the reads per second:
 *     random_reads FILE [BYTES=4096] [QUEUE_DEPTH=32] [SECONDS=5]
 */
#define _POSIX_C_SOURCE 200809L
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>

#include "fs3_ring.h"

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return (double)time.tv_sec + (double)time.tv_nsec / 1e9;
}

static void check(int error, const char *what) {
    if (error != 0) {
        fprintf(stderr, "%s: %s\n", what, strerror(error));
        exit(1);
    }
}

int main(int count, char **arguments) {
    if (count < 2) {
        fprintf(stderr, "usage: %s FILE [BYTES] [QUEUE_DEPTH] [SECONDS]\n", arguments[0]);
        return 2;
    }
    size_t bytes = count > 2 ? strtoul(arguments[2], NULL, 10) : 4096;
    unsigned depth = count > 3 ? (unsigned)strtoul(arguments[3], NULL, 10) : 32;
    double seconds = count > 4 ? strtod(arguments[4], NULL) : 5;

    struct stat about;
    int file = open(arguments[1], O_RDONLY);
    if (file < 0 || fstat(file, &about) != 0 || bytes == 0 || (size_t)about.st_size < bytes) {
        fprintf(stderr, "%s: cannot be opened, or is too short\n", arguments[1]);
        return 1;
    }
    uint64_t blocks = (uint64_t)about.st_size / bytes;

    fs3_ring *ring;
    uint64_t id;
    check(fs3_ring_open(file, depth, depth * bytes, &ring), "cannot open a ring");
    check(fs3_ring_add(ring, file, &id), "cannot register the file");
    char *memory = fs3_ring_memory(ring, NULL);

    /* A read's tag is its buffer slot. Each slot is reused as soon as its read completes. */
    fs3_ring_done *done = calloc(depth, sizeof *done);
    size_t ready = depth, reads = 0;
    for (unsigned slot = 0; slot < depth; slot++)
        done[slot].tag = slot;
    double began = now();
    while (now() - began < seconds) {
        for (size_t each = 0; each < ready; each++) {
            uint64_t slot = done[each].tag, block = (((uint64_t)rand() << 31) ^ (uint64_t)rand()) % blocks;
            check(fs3_ring_read(ring, id, block * bytes, memory + slot * bytes, bytes, slot), "read");
        }
        check(fs3_ring_wait(ring, 1, -1, done, depth, &ready), "wait");
        for (size_t each = 0; each < ready; each++)
            check(done[each].result == (int64_t)bytes ? 0 : (int)-done[each].result, "read completion");
        reads += ready;
    }
    printf("%.0f reads a second\n", (double)reads / (now() - began));
    fs3_ring_close(ring);
    free(done);
    return 0;
}
