// Keeps a restart from running edited code. `agent/src/shim/code.rs` is the other side.
//
// A file is checked when a process uses it, so it does not matter how a script has arrived at its name. That covers the
// program, the settings that it opens or has as arguments, the scripts that a shell reads, and Python's modules.
//
// A file is edited if it has changed between the first attempt and this one, and no attempt has used its content.
// Jobs also generate such files, so they count only if an attempt has used a version from before the job,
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

enum use { READ, IMPORT, WRITE, WRITE_DIRECTORY };

// Bash exports the built-in command that it runs.
WEAK extern void *this_shell_builtin;
WEAK int source_builtin(void *);
WEAK void *PyGILState_GetThisThreadState(void), *PyEval_GetGlobals(void), *PyDict_GetItemString(void *, const char *);
WEAK int PyGILState_Ensure(void);
WEAK void PyGILState_Release(int);
WEAK const char *PyUnicode_AsUTF8(void *);

typedef const char Word[16];
static Word SCRIPTS[] = {".sh", ".bash", ".zsh", ".env", ".conf", ".cfg"};
static Word SETTINGS[] = {".yaml", ".yml", ".toml"}, JSON[] = {".json"}, PYTHON[] = {".py"}, MAKE[] = {"make"};
// Jobs also write JSON. A file holds settings if its name or its option contains such a word, or if it follows a script.
static Word SETTINGS_WORDS[] = {"conf", "cfg", "deepspeed", "ds_", "zero", "param", "setting", "args"};
// An upgrade may replace these, such as an interpreter, conda's setup or Firefly itself.
static Word INSTALLED[] = {"/bin/", "/sbin/", "/usr/", "/libexec/", "/proc/", "/ld.so"}, FIREFLY[] = {"/ff"};
// Installed packages and their lists, and the settings of the machine and the account, are no part of a job's code.
static Word FOREIGN[] = {"-packages/", "pyproject.toml", "uv.toml", "pixi.toml", "/etc/", "/proc/", "/.cache/",
                         "/.config/", "/.bash", "/.profile"};
// These write to their last argument.
static Word WRITERS[] = {"/cp", "/mv", "/ln", "/tee", "/rsync", "/install"};
// Scripts read settings with these.
static Word READERS[] = {"/sed", "/grep", "/awk", "/cat", "/yq", "/jq"};
// These Python modules copy whole directories, whose files are no settings of the job.
static Word ARCHIVERS[] = {"shutil", "zipfile", "tarfile", "wandb"};
// Further arguments that are code or settings. Those of an interpreter come first.
static Word INPUTS[] = {".py", ".gin", ".env"}, INTERPRETED[] = {".pl", ".js", ".R", ".jl", ".rb", ".lua"};

// The start of the first attempt and of this one. The latter is 0 if the check is off.
static long long since_ms, until_ms;
static int has_records, opens_scripts, opens_settings, opened_settings[2];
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
    char path[PATH_MAX + 1], buffer[4096], numbers[2][16];
    if (!until_ms || syscall(SYS_statx, AT_FDCWD, name, 0, STATX_BASIC_STATS, &found)) return;
    if ((found.stx_mode & 0170000) != (use == WRITE_DIRECTORY ? 0040000 : 0100000) || !realpath(name, path)) return;
    // The complement of a path's checksum says that the job has written to that file, or replaced that directory.
    unsigned of_path = 2166136261;
    int was_written = 0;
    for (char *at = path; *at; at++) {
        of_path = hash(of_path, at, 1);
        was_written |= (at[1] == '/' || !at[1]) && strstr(earlier, format(~of_path, numbers[0]));
    }
    if (use >= WRITE) return record("/code-digests", format(~of_path, numbers[0]));
    unsigned of_content = hash(of_path, "", 1);
    int file = found.stx_size <= MAX_READ_BYTES ? open_directly(path, O_RDONLY | O_CLOEXEC, 0) : -1;
    if (file < 0) {
        of_content = hash(of_content, &found.stx_mtime, sizeof found.stx_mtime);
    } else {
        for (long length; (length = syscall(SYS_read, file, buffer, sizeof buffer)) > 0;)
            of_content = hash(of_content, buffer, length);
        syscall(SYS_close, file);
    }
    const char *key = format(of_path, numbers[0]), *content = format(of_content, numbers[1]);
    // Unlike the modification time, this one also shows a file that was copied or moved into place.
    long long changed_ms = found.stx_ctime.tv_sec * 1000 + found.stx_ctime.tv_nsec / 1000000;
    // A project's modules can fill the list, so that some have no checksums.
    int is_unknown = !has_records || (use == IMPORT && strlen(earlier) > sizeof earlier * 3 / 4);
    int is_input = is_unknown || (strstr(earlier, key) && !was_written);
    if (is_input && since_ms < changed_ms && changed_ms <= until_ms && !strstr(earlier, content)) {
        stpcpy(path + strlen(path), "\n");
        record("/code-edited", path);
        sleep(SHIM_TIMEOUT_S), _exit(126);
    }
    record("/code-digests", content);
    if (changed_ms <= since_ms) record("/code-digests", key);
}

static int is_python_archiving(void) {
    if (!PyUnicode_AsUTF8 || !Py_IsInitialized() || !PyGILState_GetThisThreadState()) return 0;
    int state = PyGILState_Ensure();
    void *globals = PyEval_GetGlobals(), *name = globals ? PyDict_GetItemString(globals, "__name__") : NULL;
    const char *module = name ? PyUnicode_AsUTF8(name) : NULL;
    int is_archiving = module && HAS(module, ARCHIVERS);
    PyGILState_Release(state);
    return is_archiving;
}

static void check_opened(const char *path, int flags) {
    if ((flags & MODULE_FLAGS) == MODULE_FLAGS) return check(path, IMPORT);
    int is_sourced = source_builtin && this_shell_builtin == source_builtin && !HAS(path, INSTALLED);
    int is_written = (flags & O_ACCMODE) != O_RDONLY;
    int is_script = is_sourced || ((opens_scripts || is_written) && ENDS_WITH(path, SCRIPTS));
    int is_settings = has_records && opened_settings[is_written] < MAX_OPENED_SETTINGS && ENDS_WITH(path, SETTINGS);
    is_settings = is_settings && (is_written || (opens_settings && !is_python_archiving()));
    if (!(is_script || is_settings) || HAS(path, FOREIGN)) return;
    opened_settings[is_written] += is_settings;
    check(path, is_written ? WRITE : READ);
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
    int is_in_place = count > 2 && strstr(arguments[0], "perl") && *arguments[1] == '-' && strstr(arguments[1], "i");
    if (is_in_place || (program && count && ENDS_WITH(program, WRITERS))) check_opened(arguments[count - 1], O_WRONLY);
    else if (count > 1 && ENDS_WITH(arguments[1], INTERPRETED)) check(arguments[1], READ);
    // Other tools, such as git, handle arbitrary files. A single copy may fill in a template.
    int is_program = is_own || Py_IsInitialized;
    opens_settings = is_program || is_shell;
    int is_reader = program && (ENDS_WITH(program, READERS) || (count == 3 && ENDS_WITH(program, WRITERS)));
    for (int at = 1; at < count && (opens_settings || is_make || is_reader); at++) {
        const char *word = arguments[at], *previous = arguments[at - 1], *equals = strstr(word, "=");
        int is_named = ENDS_WITH(previous, PYTHON) || HAS(previous, SETTINGS_WORDS) || HAS(word, SETTINGS_WORDS);
        int is_input = (is_program || count == 2) && (ENDS_WITH(word, INPUTS) || *word == '@');
        int is_script = (is_shell && *word != '-') || (is_make && !strncmp(previous, "-f", 3));
        if (is_script && !HAS(word, INSTALLED)) check(word, READ);
        else if ((is_input || ENDS_WITH(word, SETTINGS) || (ENDS_WITH(word, JSON) && is_named)) && !HAS(word, FOREIGN))
            check(equals ? equals + 1 : word + (*word == '@'), READ);
        // A shell's other arguments are those of its script.
        is_shell &= *word == '-';
    }
    *__errno_location() = saved;
}

typedef int Open(const char *, int, ...);
static Open *next_open;
static int (*next_rename)(const char *, const char *), (*next_renameat2)(int, const char *, int, const char *, unsigned);

__attribute__((constructor)) static void find_next_functions(void) {
    if (dlsym && !(next_open = dlsym(RTLD_NEXT, "open64"))) next_open = dlsym(RTLD_NEXT, "open");
    if (dlsym) next_rename = dlsym(RTLD_NEXT, "rename"), next_renameat2 = dlsym(RTLD_NEXT, "renameat2");
}

// This asks the kernel's cache only. On fs3, the attributes of a renamed file would wait until the rename is committed.
static int is_directory(int directory, const char *path) {
    struct statx found;
    int flags = AT_STATX_DONT_SYNC | AT_SYMLINK_NOFOLLOW, saved = *__errno_location();
    int is_known = until_ms && !syscall(SYS_statx, directory, path, flags, STATX_TYPE, &found);
    *__errno_location() = saved;
    return is_known && (found.stx_mode & 0170000) == 0040000;
}

static int note_rename(int result, int was_directory, int directory, const char *to) {
    if (result || !until_ms || directory != AT_FDCWD) return result;
    if (was_directory) check(to, WRITE_DIRECTORY); else check_opened(to, O_WRONLY);
    return 0;
}

// `mv` calls this one.
int renameat2(int from_directory, const char *from, int directory, const char *to, unsigned flags) {
    int was_directory = is_directory(from_directory, from);
    int result = next_renameat2 ? next_renameat2(from_directory, from, directory, to, flags)
                                : syscall(SYS_renameat2, from_directory, from, directory, to, flags);
    return note_rename(result, was_directory, directory, to);
}

int rename(const char *from, const char *to) {
    if (!next_rename) return renameat2(AT_FDCWD, from, AT_FDCWD, to, 0);
    int was_directory = is_directory(AT_FDCWD, from);
    return note_rename(next_rename(from, to), was_directory, AT_FDCWD, to);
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
