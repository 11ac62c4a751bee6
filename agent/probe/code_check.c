// Keeps a restart from running edited code. `agent/src/shim/code.rs` is the other side.
//
// A file is checked when a process uses it, so it does not matter how a script has arrived at its name. That covers the
// program, the settings that it opens or has as arguments, the scripts that a shell reads, and Python's modules.
//
// A file is edited if it has changed between the first attempt and this one, and no attempt has used its content.
// Jobs also generate scripts and settings, so those count only if an attempt has used a version from before the job,
// and none has written to them.

#include "preload.h"
#include <linux/auxvec.h>
#include <linux/fcntl.h>
#include <linux/limits.h>
#include <linux/stat.h>
#include <stdarg.h>

// This has space for MAX_CODE_DIGESTS numbers.
#define MAX_LIST_BYTES 12288
// A larger file, such as a program, is identified by its modification time.
#define MAX_READ_BYTES (1 << 20)
// A process that opens more settings than this reads them as data.
#define MAX_OPENED_SETTINGS 64
// The shim ends the rank well within this time. An exit would let the calling script continue.
#define SHIM_TIMEOUT_S 60
// `_firefly_code.py` opens a module with these flags.
#define MODULE_FLAGS (O_PATH | O_NOCTTY)
#define HAS(text, list) contains(text, list, sizeof list / sizeof *list, 0)
#define ENDS_WITH(text, list) contains(text, list, sizeof list / sizeof *list, 1)

enum use { READ, IMPORT, WRITE };

// Bash exports the built-in command that it runs.
WEAK extern void *this_shell_builtin;
WEAK int source_builtin(void *);

typedef const char Word[12];
static Word SCRIPTS[] = {".sh", ".bash", ".zsh", ".env", ".conf", ".cfg"};
static Word SETTINGS[] = {".yaml", ".yml", ".toml"}, JSON[] = {".json"}, PYTHON[] = {".py"}, MAKE[] = {"make"};
// Jobs also write JSON. A file holds settings if its name or its option contains such a word, or if it follows a script.
static Word SETTINGS_WORDS[] = {"conf", "cfg", "deepspeed", "ds_", "zero", "param", "setting", "args"};
// An upgrade may replace these, such as an interpreter, conda's setup or Firefly itself.
static Word INSTALLED[] = {"/bin/", "/sbin/", "/usr/", "/libexec/", "/proc/", "/ld.so"}, FIREFLY[] = {"/ff"};
// Installed packages and the settings of the machine and the account are no part of a job's code.
static Word FOREIGN[] = {"-packages/", "/etc/", "/proc/", "/.cache/", "/.config/", "/.bash"};

// The start of the first attempt and of this one. The latter is 0 if the check is off.
static long long since_ms, until_ms;
static int has_records, opens_scripts, opened_settings;
// These are copies, because programs overwrite their environment to change their title. Spaces surround each checksum.
static char earlier[MAX_LIST_BYTES], status_dir[MAX_PATH];

static int contains(const char *text, Word *words, size_t count, int is_suffix) {
    for (size_t length = strlen(text); count--; words++)
        if (strlen(*words) <= length && strstr(is_suffix ? text + length - strlen(*words) : text, *words)) return 1;
    return 0;
}

static int open_directly(const char *path, int flags, int mode) {
    return syscall(SYS_openat, AT_FDCWD, path, flags | O_LARGEFILE, mode);
}

// FNV-1a.
static unsigned hash(unsigned digest, const void *bytes, long length) {
    for (long at = 0; at < length; at++) digest = (digest ^ ((const unsigned char *)bytes)[at]) * 16777619;
    return digest;
}

// Writes a checksum between spaces to the end of `buffer`, and returns its start.
static char *format(unsigned digest, char buffer[16]) {
    char *at = buffer + 14;
    at[0] = ' ', at[1] = 0;
    do *--at = '0' + digest % 10; while (digest /= 10);
    *--at = ' ';
    return at;
}

// Adds a text to a file in the status directory, unless the file has it or is full.
static void record(const char *name, const char *text) {
    char buffer[MAX_LIST_BYTES];
    stpcpy(stpcpy(buffer, status_dir), name);
    int file = open_directly(buffer, O_RDWR | O_APPEND | O_CREAT | O_CLOEXEC, 0600);
    if (file < 0) return;
    long length = syscall(SYS_read, file, buffer, sizeof buffer);
    if (length >= 0 && length < MAX_LIST_BYTES && (buffer[length] = 0, !strstr(buffer, text)))
        syscall(SYS_write, file, text, strlen(text));
    syscall(SYS_close, file);
}

static void check(const char *name, enum use use) {
    struct statx found;
    char path[PATH_MAX + 1], buffer[4096], numbers[3][16];
    if (!until_ms || syscall(SYS_statx, AT_FDCWD, name, 0, STATX_BASIC_STATS, &found)) return;
    if ((found.stx_mode & 0170000) != 0100000 || !realpath(name, path)) return;
    unsigned of_path = hash(2166136261, path, strlen(path)), of_content = hash(of_path, "", 1);
    const char *key = format(of_path, numbers[0]), *written = format(~of_path, numbers[1]);
    if (use == WRITE) return record("/code-digests", written);
    int file = found.stx_size <= MAX_READ_BYTES ? open_directly(path, O_RDONLY | O_CLOEXEC, 0) : -1;
    if (file < 0) {
        of_content = hash(of_content, &found.stx_mtime, sizeof found.stx_mtime);
    } else {
        for (long length; (length = syscall(SYS_read, file, buffer, sizeof buffer)) > 0;)
            of_content = hash(of_content, buffer, length);
        syscall(SYS_close, file);
    }
    const char *content = format(of_content, numbers[2]);
    // Unlike the modification time, this one also shows a file that was copied or moved into place.
    long long changed_ms = found.stx_ctime.tv_sec * 1000 + found.stx_ctime.tv_nsec / 1000000;
    int is_input = use == IMPORT || !has_records || (strstr(earlier, key) && !strstr(earlier, written));
    if (is_input && since_ms < changed_ms && changed_ms <= until_ms && !strstr(earlier, content)) {
        stpcpy(path + strlen(path), "\n");
        record("/code-edited", path);
        sleep(SHIM_TIMEOUT_S), _exit(126);
    }
    record("/code-digests", content);
    if (use == READ && changed_ms <= since_ms) record("/code-digests", key);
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
    opens_scripts = is_shell;
    int saved = *__errno_location(), is_make = count && ENDS_WITH(arguments[0], MAKE);
    const char *program = (const char *)getauxval(AT_EXECFN);
    int is_own = program && !HAS(program, INSTALLED) && !ENDS_WITH(program, FIREFLY);
    if (is_own) check(program, READ);
    if (is_make) check("Makefile", READ);
    // The arguments of a tool such as `cp` may be its output.
    if (!is_own && !is_shell && !is_make && !Py_IsInitialized) count = 0;
    for (int at = 1; at < count; at++) {
        const char *word = arguments[at], *previous = arguments[at - 1], *equals = strstr(word, "=");
        int is_named = ENDS_WITH(previous, PYTHON) || HAS(previous, SETTINGS_WORDS) || HAS(word, SETTINGS_WORDS);
        if ((is_shell && *word != '-') || (is_make && !strncmp(previous, "-f", 3))) check(word, READ);
        else if (ENDS_WITH(word, SETTINGS) || (ENDS_WITH(word, JSON) && is_named))
            check(equals ? equals + 1 : word, READ);
        // A shell's other arguments are those of its script.
        is_shell &= *word == '-';
    }
    *__errno_location() = saved;
}

static void check_opened(const char *path, int flags) {
    if ((flags & MODULE_FLAGS) == MODULE_FLAGS) return check(path, IMPORT);
    int is_sourced = source_builtin && this_shell_builtin == source_builtin && !HAS(path, INSTALLED);
    int is_script = opens_scripts && (is_sourced || ENDS_WITH(path, SCRIPTS));
    int is_settings = has_records && opened_settings < MAX_OPENED_SETTINGS && ENDS_WITH(path, SETTINGS);
    if (!(is_script || is_settings) || HAS(path, FOREIGN)) return;
    opened_settings += is_settings;
    check(path, (flags & O_ACCMODE) == O_RDONLY ? READ : WRITE);
}

typedef int Open(const char *, int, ...);
static Open *next_open;

__attribute__((constructor)) static void find_next_open(void) {
    if (dlsym && !(next_open = dlsym(RTLD_NEXT, "open64"))) next_open = dlsym(RTLD_NEXT, "open");
}

int open64(const char *path, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    int mode = flags & (O_CREAT | __O_TMPFILE) ? va_arg(rest, int) : 0;
    va_end(rest);
    int file = next_open ? next_open(path, flags, mode) : open_directly(path, flags, mode);
    if (file >= 0 && until_ms) check_opened(path, flags);
    return file;
}

int open(const char *, int, ...) __attribute__((alias("open64")));
