// Keeps a restart from running edited code. `agent/src/shim/code.rs` is the other side.
//
// A comparison of directories cannot tell a job's code from the other files of a checkout, nor the user's edits from the
// job's output. So the job's processes report what they use, under one rule:
//
// - An input is a source file from before the job that an attempt has used, a link on the way to it, or the name
//   under which Python has imported it.
// - It stops being one when the job writes to it, or replaces a directory above it.
// - A restart must not use new content through an input that has changed since the first attempt.
//
// Copying a file is no use of it, because jobs back up whole directories. Using the copy is a use of the original.

#include "preload.h"
#include <linux/auxvec.h>
#include <linux/fcntl.h>
#include <linux/limits.h>
#include <linux/stat.h>
#include <stdarg.h>

// This has space for MAX_CODE_DIGESTS numbers.
#define MAX_LIST_BYTES 12288
// Code leaves the rest to settings and writes. The checksum INCOMPLETE says that some code has not been recorded.
#define MAX_CODE_BYTES 10240
#define INCOMPLETE 0
// A larger file, such as a program, is identified by its modification time.
#define MAX_READ_BYTES (1 << 20)
// The shim ends the rank well within this time. An exit would let the calling script continue.
#define SHIM_TIMEOUT_S 60
// `_firefly_code.py` opens a module with these flags, and passes the checksum of its name as the mode.
#define IS_MODULE(flags) ((flags & (O_PATH | O_NOCTTY)) == (O_PATH | O_NOCTTY))
#define EMPTY_DIGEST 2166136261u
#define IS_TYPE(found, type) (((found).stx_mode & 0170000) == type)
#define LINK 0120000
#define REGULAR 0100000
#define HAS(text, list) contains(text, list, sizeof list / sizeof *list)

enum kind { DATA, SETTINGS, CODE };

// Bash exports the built-in command that it runs.
WEAK extern void *this_shell_builtin;
WEAK int source_builtin(void *);
WEAK void *PyGILState_GetThisThreadState(void), *PyEval_GetGlobals(void), *PyDict_GetItemString(void *, const char *);
WEAK int PyGILState_Ensure(void);
WEAK void PyGILState_Release(int);
WEAK const char *PyUnicode_AsUTF8(void *);

// Other files may be data that something else updates while the job runs. JSON counts only if an argument names it.
static const char CODE_SUFFIXES[] = " py pyx sh bash zsh pl pm js mjs ts R jl rb lua c h cc cpp hpp cu cuh f90 go rs mk ";
static const char SETTINGS_SUFFIXES[] = " yaml yml toml ini cfg conf gin env jsonnet jinja ";
// A process that opens more files than this reads them as data.
static int remaining[] = {[SETTINGS] = 64, [CODE] = 4096};
// A program that is missing here only makes the check stricter.
static const char COPIERS[] = " cp install rsync scp tar zip git ", PYTHON_COPIERS[] = " shutil zipfile tarfile wandb ";

typedef const char Word[24];
// An upgrade may replace these programs, such as an interpreter or conda's setup.
static Word INSTALLED[] = {"/bin/", "/sbin/", "/libexec/", "/ld.so"};
// Installed packages and their lists, caches, and the settings of the machine and the account are no part of a job's code.
static Word FOREIGN[] = {"-packages/", "/node_modules/", "/lib/python", "/usr/lib", "/usr/local/", "/usr/include/",
                         "/usr/share/", "/etc/", "pyproject.toml", "uv.toml", "pixi.toml", "pyvenv.cfg", "/.cache/",
                         "torchinductor", "transformers_modules", "/.config/", "/.bash", "/.profile", "/firefly-probe"};

// The start of the first attempt and of this one. The latter is 0 if the check is off.
static long long since_ms, until_ms;
static int has_records, is_copier;
// These are copies, because programs overwrite their environment and arguments to change their title.
// Spaces surround each checksum.
static char earlier[MAX_LIST_BYTES], status_dir[MAX_PATH], named_settings[MAX_PATH] = " ";

static int contains(const char *text, Word *words, size_t count) {
    while (count--)
        if (strstr(text, *words++)) return 1;
    return 0;
}

// Whether a word is in a list in which spaces surround each one.
static int is_among(const char *word, const char *list) {
    for (const char *at = list; *word && *at && (at = strstr(at + 1, word));)
        if (at[-1] == ' ' && at[strlen(word)] == ' ') return 1;
    return 0;
}

// The text after the last of the `separators`.
static const char *after(const char *text, const char *separators) {
    const char *start = text;
    for (; *text; text++)
        for (const char *separator = separators; *separator; separator++)
            if (*text == *separator) start = text + 1;
    return start;
}

static enum kind kind_of(const char *path) {
    const char *name = after(path, "/"), *suffix = after(name, ".");
    if (suffix == name ? is_among(name, " Makefile ") : is_among(suffix, CODE_SUFFIXES)) return CODE;
    return (suffix != name && is_among(suffix, SETTINGS_SUFFIXES)) || is_among(name, named_settings) ? SETTINGS : DATA;
}

static int open_directly(const char *path, int flags) {
    return syscall(SYS_openat, AT_FDCWD, path, flags | O_LARGEFILE | O_CLOEXEC, 0600);
}

static int read_status(const char *path, int flags, struct statx *found) {
    return !syscall(SYS_statx, AT_FDCWD, path, flags, STATX_BASIC_STATS, found);
}

// Unlike the modification time, this one also shows a file that was copied or moved into place.
static long long changed_ms(const struct statx *found) {
    return found->stx_ctime.tv_sec * 1000 + found->stx_ctime.tv_nsec / 1000000;
}

// FNV-1a.
static unsigned hash(unsigned digest, const void *bytes, long length) {
    for (long at = 0; at < length; at++) digest = (digest ^ ((const unsigned char *)bytes)[at]) * 16777619;
    return digest;
}

static char *append_number(char *to, unsigned number) {
    if (number >= 10) to = append_number(to, number / 10);
    to[0] = '0' + number % 10, to[1] = 0;
    return to + 1;
}

static int is_listed(unsigned digest, const char *list) {
    char number[12];
    return append_number(number, digest), is_among(number, list);
}

// Reads the checksums that this rank has recorded. Returns their file, or -1 if no more fit in it.
static int open_records(char list[MAX_LIST_BYTES]) {
    stpcpy(stpcpy(list, status_dir), "/code-digests");
    int file = open_directly(list, O_RDWR | O_APPEND | O_CREAT);
    long length = syscall(SYS_read, file, list, MAX_LIST_BYTES);
    if (length < 0 || length == MAX_LIST_BYTES) return syscall(SYS_close, file), -1;
    return list[length] = 0, file;
}

static void record(int file, const char *list, unsigned digest) {
    char text[16] = " ";
    if (!is_listed(digest, list)) syscall(SYS_write, file, text, stpcpy(append_number(text + 1, digest), " ") - text);
}

// Records an input, and the directories above it. Only a file has a `content`, and it may be a `module`.
static void record_input(const char *path, enum kind kind, unsigned content, unsigned module) {
    char list[MAX_LIST_BYTES];
    int file = open_records(list);
    if (file < 0) return;
    if (kind == CODE && strlen(list) > MAX_CODE_BYTES) record(file, list, INCOMPLETE), path = "", content = module = 0;
    if (content) record(file, list, content);
    if (module) record(file, list, module);
    for (unsigned key = EMPTY_DIGEST; *path; path++)
        if (key = hash(key, path, 1), path[1] == '/' || !path[1]) record(file, list, key);
    syscall(SYS_close, file);
}

// Records the complement of a path's checksum, if that is an input or above one.
static void record_write(const char *path) {
    char list[MAX_LIST_BYTES];
    unsigned key = hash(EMPTY_DIGEST, path, strlen(path));
    int file = open_records(list);
    if (file < 0) return;
    if (is_listed(key, list) || is_listed(key, earlier)) record(file, list, ~key);
    syscall(SYS_close, file);
}

// Ends the rank if a restart gets new `content` through a changed input. With `is_unknown`, any path may be an input.
static void refuse_edit(const char *path, const struct statx *found, unsigned content, int is_unknown) {
    if (changed_ms(found) <= since_ms || changed_ms(found) > until_ms || is_listed(content, earlier)) return;
    unsigned key = EMPTY_DIGEST;
    for (const char *at = path; *at; at++)
        if (key = hash(key, at, 1), (at[1] == '/' || !at[1]) && is_listed(~key, earlier)) return;
    if (!is_unknown && !is_listed(key, earlier)) return;
    char report[MAX_PATH + sizeof "/code-edited"];
    stpcpy(stpcpy(report, status_dir), "/code-edited");
    // The null byte tells the shim that the path is complete.
    syscall(SYS_write, open_directly(report, O_WRONLY | O_APPEND | O_CREAT), path, strlen(path) + 1);
    sleep(SHIM_TIMEOUT_S), _exit(126);
}

// Resolves all but the last component of `name`.
static int locate(char *name, char path[PATH_MAX]) {
    char *last = (char *)after(name, "/"), first = *last;
    *last = 0;
    int is_found = realpath(last == name ? "." : name, path) != NULL;
    *last = first;
    if (!is_found || strlen(path) + strlen(last) + 2 > PATH_MAX) return 0;
    return stpcpy(stpcpy(path + strlen(path), path[1] ? "/" : ""), last), 1;
}

// Writes a name that is valid without its `directory`, and has no final slash.
static int expand(int directory, const char *name, char full[PATH_MAX]) {
    char *end = full;
    if (!*name || strlen(name) + 32 > PATH_MAX) return 0;
    if (directory != AT_FDCWD && *name != '/') end = stpcpy(append_number(stpcpy(end, "/proc/self/fd/"), directory), "/");
    for (end = stpcpy(end, name); end > full + 1 && end[-1] == '/';) *--end = 0;
    return 1;
}

// Checks the links that have led from `name` to the file at `path`. Those of a shell's `cd` are still in $PWD.
static void check_links(const char *name, const char *path, unsigned content) {
    char full[PATH_MAX], link[PATH_MAX];
    struct statx found;
    const char *logical = *name == '/' ? NULL : value_of("PWD=", environ);
    if (logical && strlen(logical) + strlen(name) + 2 <= PATH_MAX) stpcpy(stpcpy(stpcpy(full, logical), "/"), name);
    else *full = 0;
    if (!*full || !realpath(full, link) || strncmp(link, path, PATH_MAX)) stpcpy(full, name);
    // Those of /proc belong to this process.
    if (!strncmp(full, path, PATH_MAX) || !strncmp(full, "/proc/", 6) || !strncmp(full, "/dev/", 5)) return;
    for (char *at = full + 1, next = 1; next; at++) {
        if ((next = *at) && next != '/') continue;
        *at = 0;
        if (read_status(full, AT_SYMLINK_NOFOLLOW, &found) && IS_TYPE(found, LINK) && locate(full, link)) {
            refuse_edit(link, &found, content, 0);
            if (changed_ms(&found) <= since_ms) record_input(link, SETTINGS, 0, 0);
        }
        *at = next;
    }
}

static unsigned hash_content(const char *path, const struct statx *found) {
    char buffer[4096];
    unsigned digest = EMPTY_DIGEST;
    int file = found->stx_size <= MAX_READ_BYTES ? open_directly(path, O_RDONLY) : -1;
    if (file < 0) return hash(digest, &found->stx_mtime, sizeof found->stx_mtime);
    for (long length; (length = syscall(SYS_read, file, buffer, sizeof buffer)) > 0;) digest = hash(digest, buffer, length);
    syscall(SYS_close, file);
    return digest;
}

// Checks a file that this process uses, or notes where it is from if the process `copies` it.
static void check(const char *name, enum kind kind, int copies, unsigned module) {
    char path[PATH_MAX], origin[MAX_PATH + 32];
    struct statx found;
    if (HAS(name, FOREIGN) || !read_status(name, 0, &found) || !IS_TYPE(found, REGULAR)) return;
    if (!realpath(name, path) || HAS(path, FOREIGN)) return;
    unsigned bytes = hash_content(path, &found), content = hash(bytes, path, strlen(path));
    append_number(stpcpy(stpcpy(origin, status_dir), "/code-origin-"), bytes);
    if (changed_ms(&found) > until_ms) {
        // This attempt has written the file. The original of a copy is older.
        long length = copies ? -1 : syscall(SYS_readlinkat, AT_FDCWD, origin, path, sizeof path - 1);
        if (length <= 0 || (path[length] = 0, !read_status(path, 0, &found)) || changed_ms(&found) > until_ms) return;
        name = path, content = hash(bytes, path, length);
    } else if (copies) {
        syscall(SYS_symlinkat, path, AT_FDCWD, origin);
        return;
    }
    check_links(name, path, content);
    int is_unknown = kind == CODE && (!has_records || is_listed(INCOMPLETE, earlier));
    refuse_edit(path, &found, content, is_unknown || (module && is_listed(module, earlier)));
    if (changed_ms(&found) <= since_ms) record_input(path, kind, content, module);
}

static int is_python_copying(void) {
    if (!PyUnicode_AsUTF8 || !Py_IsInitialized() || !PyGILState_GetThisThreadState()) return 0;
    int state = PyGILState_Ensure();
    void *globals = PyEval_GetGlobals(), *name = globals ? PyDict_GetItemString(globals, "__name__") : NULL;
    const char *module = name ? PyUnicode_AsUTF8(name) : NULL;
    char package[16] = "";
    for (size_t at = 0; module && module[at] && module[at] != '.' && at + 1 < sizeof package; at++) package[at] = module[at];
    PyGILState_Release(state);
    return is_among(package, PYTHON_COPIERS);
}

// It is not inlined, so that opening data needs no large buffers on the stack.
__attribute__((noinline)) static void check_opened(int directory, const char *name, int flags, enum kind kind, unsigned module) {
    char full[PATH_MAX], path[PATH_MAX];
    if (!expand(directory, name, full)) return;
    if ((flags & O_ACCMODE) != O_RDONLY) {
        if (realpath(full, path)) record_write(path);
        return;
    }
    int copies = remaining[CODE] > 0 && (is_copier || is_python_copying());
    // Without records, settings cannot be told from output, except those among the arguments.
    if (copies || (!has_records && is_among(after(name, "/"), named_settings))) kind = CODE;
    if (remaining[kind] > 0) remaining[kind]--, check(full, kind, copies, module);
}

// Another process may have used such a file as its program or its settings.
static int may_be_input(const char *path) {
    const char *name = after(path, "/"), *suffix = after(name, ".");
    return suffix == name || is_among(suffix, " json out so ");
}

static void note_open(int directory, const char *name, int flags, int mode) {
    int is_sourced = source_builtin && this_shell_builtin == source_builtin && !HAS(name, INSTALLED);
    enum kind kind = is_sourced || IS_MODULE(flags) ? CODE : kind_of(name);
    if ((kind == DATA && !(flags & O_ACCMODE && may_be_input(name))) || HAS(name, FOREIGN)) return;
    int saved = *__errno_location();
    check_opened(directory, name, flags, kind, IS_MODULE(flags) ? mode : 0);
    *__errno_location() = saved;
}

// The job has put a file, a directory or a link at this name.
static int note_replacement(int result, int directory, const char *name) {
    char full[PATH_MAX], path[PATH_MAX];
    int saved = *__errno_location();
    if (!result && until_ms && expand(directory, name, full) && locate(full, path)) record_write(path);
    *__errno_location() = saved;
    return result;
}

static void check_program(const char *path) {
    if (path && !HAS(path, INSTALLED) && !is_among(after(path, "/"), " ff ")) check(path, CODE, 0, 0);
}

// A program that is linked statically, or that is found through PATH, may never load this library.
static int may_be_static(const char *path) {
    char head[4097];
    int file = after(path, "/") == path ? -1 : open_directly(path, O_RDONLY | O_NONBLOCK);
    if (file < 0) return after(path, "/") == path;
    long length = syscall(SYS_read, file, head, sizeof head - 1);
    syscall(SYS_close, file);
    if (length < 4 || strncmp(head, "\177ELF", 4)) return 0;
    for (long at = 0; at < length; at++) head[at] = head[at] ? head[at] : ' ';
    // The name of the dynamic loader follows the program headers.
    return head[length] = 0, !strstr(head, "/ld-");
}

void check_unobserved_program(const char *path, char *const arguments[], char *const env[]) {
    if (!until_ms || !arguments || !*arguments) return;
    int saved = *__errno_location();
    if (!is_among(after(path, "/"), COPIERS) && (!value_of("FIREFLY_CODE_CHECK=", env) || may_be_static(path))) {
        check_program(path);
        while (*++arguments) {
            const char *word = after(*arguments, "=@");
            enum kind kind = is_among(after(word, "."), " json ") ? SETTINGS : kind_of(word);
            if (kind != DATA) check(word, kind, 0, 0);
        }
    }
    *__errno_location() = saved;
}

static long long take_number(const char **text) {
    long long number = 0;
    for (; **text >= '0' && **text <= '9'; ++*text) number = number * 10 + (**text - '0');
    *text += **text == ',';
    return number;
}

void start_code_check(int count, char **arguments, int is_shell) {
    const char *settings = value_of("FIREFLY_CODE_CHECK=", environ), *dir = value_of("FIREFLY_STATUS=", environ);
    if (!settings || !dir || strlen(settings) + 2 >= sizeof earlier || strlen(dir) >= sizeof status_dir) return;
    since_ms = take_number(&settings), until_ms = take_number(&settings), has_records = take_number(&settings);
    stpcpy(stpcpy(stpcpy(earlier, " "), settings), " "), stpcpy(status_dir, dir);
    if (!until_ms) return;
    int saved = *__errno_location();
    const char *program = (const char *)getauxval(AT_EXECFN);
    is_copier = program && is_among(after(program, "/"), COPIERS);
    check_program(program);
    for (int at = 1; at < count; at++) {
        const char *word = arguments[at], *name = after(word, "/=@");
        // A shell's script may have any name. Its other arguments are those of the script.
        if (is_shell && *word != '-') is_shell = 0, check_program(word);
        int is_settings = *word == '@' || is_among(after(name, "."), " json ") || kind_of(name) == SETTINGS;
        if (is_settings && strlen(named_settings) + strlen(name) + 2 <= sizeof named_settings)
            stpcpy(stpcpy(named_settings + strlen(named_settings), name), " ");
    }
    *__errno_location() = saved;
}

// Before glibc 2.34, only some programs have dlsym. The others use the system call, or glibc's own name.
WEAK void *_IO_fopen(const char *, const char *);
static int (*next_openat)(int, const char *, int, ...), (*next_renameat2)(int, const char *, int, const char *, unsigned);
static int (*next_renameat)(int, const char *, int, const char *), (*next_symlinkat)(const char *, int, const char *);
static void *(*next_fopen)(const char *, const char *);

__attribute__((constructor)) static void find_next_functions(void) {
    if (!dlsym) return;
    next_openat = dlsym(RTLD_NEXT, "openat"), next_fopen = dlsym(RTLD_NEXT, "fopen");
    next_renameat = dlsym(RTLD_NEXT, "renameat"), next_renameat2 = dlsym(RTLD_NEXT, "renameat2");
    next_symlinkat = dlsym(RTLD_NEXT, "symlinkat");
}

static int open_and_note(int directory, const char *path, int flags, int mode) {
    int file = next_openat ? next_openat(directory, path, flags, mode)
                           : syscall(SYS_openat, directory, path, flags | O_LARGEFILE, mode);
    if (file >= 0 && until_ms) note_open(directory, path, flags, mode);
    return file;
}

#define OPEN(directory)                                                                                                \
    va_list rest;                                                                                                      \
    va_start(rest, flags);                                                                                             \
    int mode = flags & (O_CREAT | __O_TMPFILE) || IS_MODULE(flags) ? va_arg(rest, int) : 0;                            \
    va_end(rest);                                                                                                      \
    return open_and_note(directory, path, flags, mode)
#define ALIAS(name, target) __typeof__(target) name __attribute__((alias(#target)))

int open(const char *path, int flags, ...) { OPEN(AT_FDCWD); }
int openat(int directory, const char *path, int flags, ...) { OPEN(directory); }

void *fopen(const char *path, const char *mode) {
    // The constructors of other libraries may run before ours.
    if (!next_fopen && !_IO_fopen) find_next_functions();
    void *stream = (next_fopen ? next_fopen : _IO_fopen)(path, mode);
    if (stream && until_ms) note_open(AT_FDCWD, path, *mode == 'r' && !strstr(mode, "+") ? O_RDONLY : O_RDWR, 0);
    return stream;
}

// Programs that are compiled with _FORTIFY_SOURCE call the ones with underscores.
ALIAS(open64, open);
ALIAS(__open_2, open);
ALIAS(__open64_2, open);
ALIAS(openat64, openat);
ALIAS(__openat_2, openat);
ALIAS(__openat64_2, openat);
ALIAS(fopen64, fopen);

int renameat2(int from_directory, const char *from, int directory, const char *to, unsigned flags) {
    int result = next_renameat && !flags ? next_renameat(from_directory, from, directory, to)
                 : next_renameat2        ? next_renameat2(from_directory, from, directory, to, flags)
                                         : syscall(SYS_renameat2, from_directory, from, directory, to, flags);
    return note_replacement(result, directory, to);
}

int renameat(int from_directory, const char *from, int directory, const char *to) {
    return renameat2(from_directory, from, directory, to, 0);
}

int rename(const char *from, const char *to) { return renameat2(AT_FDCWD, from, AT_FDCWD, to, 0); }

int symlinkat(const char *target, int directory, const char *name) {
    int result = next_symlinkat ? next_symlinkat(target, directory, name) : syscall(SYS_symlinkat, target, directory, name);
    return note_replacement(result, directory, name);
}

int symlink(const char *target, const char *name) { return symlinkat(target, AT_FDCWD, name); }
