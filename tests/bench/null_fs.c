/* The floor of a FUSE mount: a server without disks, network, checksums or locks. It keeps files in its memory.
 *
 *   null_fs MOUNTPOINT
 *
 * It gives the kernel the same cache times, request sizes and permission checks as fs3, so a program costs about the
 * same requests. One thread serves them. It is only for benchmarks: it frees a file's data at the unlink, and never
 * frees an inode.
 *
 * It also serves rings. For them, a file contains the path of the local file to read; see null_ring.h. */
#define _GNU_SOURCE
#define FUSE_USE_VERSION 34
#include <errno.h>
#include <fuse_lowlevel.h>
#include <search.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#include "null_ring.h"

#define TTL_SECONDS 1.0
#define MAX_IO_BYTES (1 << 20)
#define MAX_BACKGROUND 128

struct node {
    const char *name; /* First, so that a node is its own key. */
    struct stat attributes;
    char *data;
    size_t capacity;
    void *names;           /* A directory's children by name. */
    struct node **entries; /* The same in the order of listings. Removed ones leave NULL. */
    size_t count, position;
};

static struct node root = {.attributes = {.st_ino = FUSE_ROOT_ID, .st_mode = S_IFDIR | 0755, .st_nlink = 1}};

static struct node *node(fuse_ino_t inode) { return inode == FUSE_ROOT_ID ? &root : (struct node *)inode; }

static int by_name(const void *a, const void *b) { return strcmp(*(char *const *)a, *(char *const *)b); }

static void *resized(void *memory, size_t bytes) {
    memory = realloc(memory, bytes);
    if (!memory) abort();
    return memory;
}

static void attach(struct node *directory, const char *name, struct node *child) {
    child->name = strdup(name);
    child->position = directory->count++;
    directory->entries = resized(directory->entries, directory->count * sizeof child);
    directory->entries[child->position] = child;
    tsearch(child, &directory->names, by_name);
}

static struct node *find(struct node *directory, const char *name) {
    struct node **found = tfind(&name, &directory->names, by_name);
    return found ? *found : NULL;
}

static struct node *detach(struct node *directory, const char *name) {
    struct node *child = find(directory, name);
    if (child) {
        tdelete(child, &directory->names, by_name);
        directory->entries[child->position] = NULL;
    }
    return child;
}

/* Bytes from `written` on are about to be overwritten, so they need no zeros. */
static void set_length(struct node *file, size_t length, size_t written) {
    size_t old = file->attributes.st_size;
    if (length > file->capacity) {
        file->capacity = length > 2 * file->capacity ? length : 2 * file->capacity;
        file->data = resized(file->data, file->capacity);
    }
    if (written > old) memset(file->data + old, 0, written - old);
    file->attributes.st_size = length;
}

static struct fuse_entry_param entry(struct node *of) {
    return (struct fuse_entry_param){
        .ino = of->attributes.st_ino, .attr = of->attributes, .attr_timeout = TTL_SECONDS, .entry_timeout = TTL_SECONDS};
}

static struct fuse_entry_param add(fuse_ino_t parent, const char *name, mode_t mode) {
    struct node *child = resized(NULL, sizeof *child);
    *child = (struct node){.attributes = {.st_ino = (ino_t)child, .st_mode = mode, .st_nlink = 1, .st_mtime = time(NULL)}};
    attach(node(parent), name, child);
    return entry(child);
}

static void on_init(void *state, struct fuse_conn_info *connection) {
    connection->max_write = MAX_IO_BYTES;
    connection->max_background = MAX_BACKGROUND;
    connection->want &= ~FUSE_CAP_ATOMIC_O_TRUNC;
}

static void on_lookup(fuse_req_t request, fuse_ino_t parent, const char *name) {
    struct node *child = find(node(parent), name);
    struct fuse_entry_param reply = child ? entry(child) : (struct fuse_entry_param){.entry_timeout = TTL_SECONDS};
    fuse_reply_entry(request, &reply);
}

static void on_getattr(fuse_req_t request, fuse_ino_t inode, struct fuse_file_info *file) {
    fuse_reply_attr(request, &node(inode)->attributes, TTL_SECONDS);
}

static void on_setattr(fuse_req_t request, fuse_ino_t inode, struct stat *wanted, int fields, struct fuse_file_info *file) {
    if (fields & FUSE_SET_ATTR_SIZE) set_length(node(inode), wanted->st_size, wanted->st_size);
    /* Python ignores the byte code of a source file whose time differs. */
    if (fields & FUSE_SET_ATTR_MTIME) node(inode)->attributes.st_mtim = wanted->st_mtim;
    on_getattr(request, inode, file);
}

static void on_mkdir(fuse_req_t request, fuse_ino_t parent, const char *name, mode_t mode) {
    struct fuse_entry_param reply = add(parent, name, S_IFDIR | mode);
    fuse_reply_entry(request, &reply);
}

static void on_create(fuse_req_t request, fuse_ino_t parent, const char *name, mode_t mode, struct fuse_file_info *file) {
    struct fuse_entry_param reply = add(parent, name, mode);
    fuse_reply_create(request, &reply, file);
}

static void on_remove(fuse_req_t request, fuse_ino_t parent, const char *name) {
    struct node *child = detach(node(parent), name);
    if (child) {
        free(child->data);
        child->data = NULL, child->capacity = 0, child->attributes.st_size = 0;
    }
    fuse_reply_err(request, child ? 0 : ENOENT);
}

static void on_rename(fuse_req_t request, fuse_ino_t from, const char *old, fuse_ino_t to, const char *name, unsigned flags) {
    struct node *child = detach(node(from), old);
    if (child) {
        detach(node(to), name);
        attach(node(to), name, child);
    }
    fuse_reply_err(request, child ? 0 : ENOENT);
}

/* A copy, which is enough for a program that claims a name with a link. */
static void on_link(fuse_req_t request, fuse_ino_t inode, fuse_ino_t parent, const char *name) {
    struct node *from = node(inode), *to = node(add(parent, name, from->attributes.st_mode).ino);
    set_length(to, from->attributes.st_size, 0);
    if (from->data) memcpy(to->data, from->data, from->attributes.st_size);
    struct fuse_entry_param reply = entry(to);
    fuse_reply_entry(request, &reply);
}

static void on_read(fuse_req_t request, fuse_ino_t inode, size_t bytes, off_t offset, struct fuse_file_info *file) {
    off_t length = node(inode)->attributes.st_size;
    size_t left = offset < length ? length - offset : 0;
    fuse_reply_buf(request, left ? node(inode)->data + offset : NULL, bytes < left ? bytes : left);
}

static void on_write(fuse_req_t request, fuse_ino_t inode, const char *data, size_t bytes, off_t offset,
                     struct fuse_file_info *file) {
    if (offset + (off_t)bytes > node(inode)->attributes.st_size) set_length(node(inode), offset + bytes, offset);
    memcpy(node(inode)->data + offset, data, bytes);
    fuse_reply_write(request, bytes);
}

/* After ENOSYS the kernel would no longer send it, but a durable close needs it. */
static void on_flush(fuse_req_t request, fuse_ino_t inode, struct fuse_file_info *file) { fuse_reply_err(request, 0); }

static void on_readdirplus(fuse_req_t request, fuse_ino_t inode, size_t bytes, off_t offset, struct fuse_file_info *file) {
    struct node *directory = node(inode);
    char *reply = resized(NULL, bytes);
    size_t used = 0;
    for (size_t at = offset; at < directory->count; at++) {
        if (!directory->entries[at]) continue;
        struct fuse_entry_param child = entry(directory->entries[at]);
        size_t needed = fuse_add_direntry_plus(request, reply + used, bytes - used, directory->entries[at]->name, &child, at + 1);
        if (needed > bytes - used) break;
        used += needed;
    }
    fuse_reply_buf(request, reply, used);
    free(reply);
}

static void on_ioctl(fuse_req_t request, fuse_ino_t inode, int command, void *argument, struct fuse_file_info *file,
                     unsigned flags, const void *input, size_t input_bytes, size_t output_bytes) {
    uint64_t reply[8] = {0};
    int error = null_ring_ioctl(command, node(inode)->data, node(inode)->attributes.st_size, reply);
    error ? fuse_reply_err(request, error) : fuse_reply_ioctl(request, 0, reply, output_bytes);
}

int main(int argc, char **argv) {
    static const struct fuse_lowlevel_ops operations = {
        .init = on_init, .lookup = on_lookup, .getattr = on_getattr, .setattr = on_setattr, .mkdir = on_mkdir,
        .create = on_create, .unlink = on_remove, .rmdir = on_remove, .rename = on_rename, .read = on_read,
        .link = on_link, .write = on_write, .flush = on_flush, .readdirplus = on_readdirplus, .ioctl = on_ioctl,
    };
    char *options[] = {argv[0], "-odefault_permissions"};
    struct fuse_args arguments = FUSE_ARGS_INIT(2, options);
    struct fuse_session *session = fuse_session_new(&arguments, &operations, sizeof operations, NULL);
    if (argc != 2 || !session || fuse_session_mount(session, argv[1]) || fuse_daemonize(0)) return 1;
    null_ring_start();
    return fuse_session_loop(session) != 0;
}
