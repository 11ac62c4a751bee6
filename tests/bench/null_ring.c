#define _GNU_SOURCE
#include "null_ring.h"

#include <errno.h>
#include <fcntl.h>
#include <liburing.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#define VERSION 1
#define IOCTL_ADDRESS 0x8040f380
#define IOCTL_ADMIT 0xc018f381
#define NO_FILE UINT32_MAX
#define PAGE_BYTES 4096
#define HUGE_PAGE_BYTES (2 << 20)
#define ROUND_UP(number, unit) (((number) + (unit) - 1) / (unit) * (unit))
#ifndef MADV_COLLAPSE
#define MADV_COLLAPSE 25
#endif

struct hello { char magic[8]; uint32_t version, entries; uint64_t data_bytes; };
struct submission { uint64_t kind, file, offset, place, length, tag, unused[2]; };
struct completion { uint64_t tag; int64_t result; };

struct header {
    _Alignas(64) _Atomic uint32_t submitted;
    _Alignas(64) _Atomic uint64_t waits;
    _Alignas(64) _Atomic uint32_t completed;
    _Alignas(64) _Atomic uint32_t sleeps;
};

static int listener;
static struct { uint32_t version, length; char name[56]; } address = {VERSION};

static void require(bool condition) {
    if (!condition) abort();
}

static void send_welcome(int client, int memory) {
    uint32_t welcome[6] = {VERSION};
    _Alignas(struct cmsghdr) char control[CMSG_SPACE(sizeof memory)] = {0};
    struct iovec part = {welcome, sizeof welcome};
    struct msghdr message = {.msg_iov = &part, .msg_iovlen = 1, .msg_control = control, .msg_controllen = sizeof control};
    struct cmsghdr *rights = CMSG_FIRSTHDR(&message);
    *rights = (struct cmsghdr){.cmsg_len = CMSG_LEN(sizeof memory), .cmsg_level = SOL_SOCKET, .cmsg_type = SCM_RIGHTS};
    memcpy(CMSG_DATA(rights), &memory, sizeof memory);
    sendmsg(client, &message, MSG_NOSIGNAL);
}

/* Sleeps until there is a submission after the first `taken`. False: the client has closed the ring. */
static bool wait_for_submissions(int client, struct header *header, uint32_t taken) {
    char wakeups[64];
    header->sleeps = 1;
    while (header->submitted == taken)
        if (read(client, wakeups, sizeof wakeups) <= 0) return false;
    header->sleeps = 0;
    return true;
}

/* The client waits for whole batches, so this does too. */
static void serve_batches(int client, char *memory, uint32_t entries, char *data) {
    struct header *header = (void *)memory;
    struct submission *submissions = (void *)(memory + PAGE_BYTES);
    struct completion *completions = (void *)(submissions + entries);
    struct io_uring disk;
    require(io_uring_queue_init(entries, &disk, 0) == 0);
    for (uint32_t taken = 0, completed = 0; wait_for_submissions(client, header, taken);) {
        while (taken != header->submitted) {
            struct submission *next = &submissions[taken++ % entries];
            if (next->file == NO_FILE) {
                completions[completed++ % entries] = (struct completion){next->tag, next->length};
                continue;
            }
            struct io_uring_sqe *request = io_uring_get_sqe(&disk);
            io_uring_prep_read(request, next->file, data + next->place, next->length, next->offset);
            request->user_data = next->tag;
        }
        require(io_uring_submit_and_wait(&disk, taken - completed) >= 0);
        for (struct io_uring_cqe *done; completed != taken; io_uring_cqe_seen(&disk, done)) {
            require(io_uring_wait_cqe(&disk, &done) == 0);
            completions[completed++ % entries] = (struct completion){done->user_data, done->res};
        }
        header->completed = completed;
        if (atomic_exchange(&header->waits, 0)) send(client, "", 1, MSG_NOSIGNAL);
    }
    io_uring_queue_exit(&disk);
}

static void serve_ring(int client) {
    struct hello hello;
    if (recv(client, &hello, sizeof hello, MSG_WAITALL) != sizeof hello) return;
    size_t queue_bytes = hello.entries * (sizeof(struct submission) + sizeof(struct completion));
    size_t data_offset = PAGE_BYTES + ROUND_UP(queue_bytes, PAGE_BYTES), bytes = data_offset + hello.data_bytes;
    int file = memfd_create("null-ring", 0);
    require(ftruncate(file, bytes) == 0);
    /* fs3 reads into huge pages, which makes large disk requests cheaper. They need an aligned mapping. */
    char *reserved = mmap(NULL, bytes + HUGE_PAGE_BYTES, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    require(reserved != MAP_FAILED);
    char *memory = (char *)ROUND_UP((uintptr_t)reserved, HUGE_PAGE_BYTES);
    require(mmap(memory, bytes, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_FIXED | MAP_POPULATE, file, 0) == memory);
    madvise(memory, bytes, MADV_COLLAPSE);
    send_welcome(client, file);
    close(file);
    serve_batches(client, memory, hello.entries, memory + data_offset);
    munmap(reserved, bytes + HUGE_PAGE_BYTES);
}

static void *serve_client(void *argument) {
    int client = (intptr_t)argument;
    /* An abstract socket has no permissions. */
    struct ucred peer;
    require(getsockopt(client, SOL_SOCKET, SO_PEERCRED, &peer, &(socklen_t){sizeof peer}) == 0);
    if (peer.uid == geteuid()) serve_ring(client);
    close(client);
    return NULL;
}

static void *accept_rings(void *unused) {
    pthread_t thread;
    for (intptr_t client; (client = accept(listener, NULL, NULL)) >= 0; pthread_detach(thread))
        require(pthread_create(&thread, NULL, serve_client, (void *)client) == 0);
    abort();
}

void null_ring_start(void) {
    struct sockaddr_un bound = {AF_UNIX};
    socklen_t length = sizeof bound;
    listener = socket(AF_UNIX, SOCK_STREAM, 0);
    /* Without a name, the kernel chooses an abstract one. */
    require(bind(listener, (void *)&bound, sizeof(sa_family_t)) == 0 && listen(listener, 1) == 0);
    require(getsockname(listener, (void *)&bound, &length) == 0);
    address.length = length - sizeof(sa_family_t) - 1;
    memcpy(address.name, bound.sun_path + 1, address.length);
    pthread_t thread;
    require(pthread_create(&thread, NULL, accept_rings, NULL) == 0);
}

int null_ring_ioctl(unsigned command, const char *path, size_t path_bytes, uint64_t reply[8]) {
    if (command == IOCTL_ADDRESS) {
        memcpy(reply, &address, sizeof address);
    } else if (command != IOCTL_ADMIT) {
        return ENOTTY;
    } else if (!path_bytes) {
        reply[2] = NO_FILE;
    } else {
        /* It stays open, because a run registers only a few dozen files. */
        int file = open(strndupa(path, path_bytes), O_RDONLY | O_DIRECT);
        if (file < 0) return errno;
        reply[2] = file;
    }
    return 0;
}
