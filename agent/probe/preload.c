// Adds the probe to PYTHONPATH inside a starting Python, so that scripts never see it there. sitecustomize.py then
// restores the variable. In a shell, the library hides its own entry in LD_PRELOAD, and adds it again for each command.
//
// It also reaches two programs that have no hooks of their own: uv in a code snapshot, and a preempted Bash script.
// code_check.c is part of the library.
//
// It is linked against nothing, so that it loads with every version of glibc and with musl.

#include "preload.h"
#include <signal.h>

WEAK int Py_BytesMain(int, char **), PyImport_AppendInittab(const char *, void *(*)(void));
WEAK void *PyRun_StringFlags(const char *, int, void *, void *, void *), *Py_BuildValue(const char *, ...);
// Bash exports the commands of its traps. The values 0 and 1 mean that a signal has its default action, or is ignored.
WEAK extern char *trap_list[];
WEAK extern int last_command_exit_value;

#define DIRECTORY "/firefly-probe"
#define LIBRARY "/preload.so"
#define NCCL_LIBRARY "/libffnccl.so"
// A changed environment is built on the stack, because the caller may be a child of vfork.
#define MAX_VARIABLES 2048
#define MAX_TRAP_BYTES 65536
#define PY_FILE_INPUT 257

typedef int Exec(const char *, char *const[], char *const[]);
typedef int Spawn(int *, const char *, const void *, const void *, char *const[], char *const[]);
WEAK Spawn posix_spawnp;
static Spawn *next_posix_spawn;
static Exec *next_execve;
static int (*next_execvp)(const char *, char *const[]);
static char directory[MAX_PATH], nccl_library[MAX_PATH];
// These start their commands through the functions at the end. The first ones read scripts.
#define SCRIPT_SHELLS 4
static const char SHELLS[][8] = {"sh", "bash", "dash", "zsh", "env", "chroot", "bwrap", "make", "gmake"};
static int is_shell;

// AddressSanitizer otherwise ends a program in which any library is loaded before its own.
const char *__asan_default_options(void) { return "verify_asan_link_order=0"; }

char *value_of(const char *prefix, char *const env[]) {
    for (size_t length = strlen(prefix); env && *env; env++)
        if (!strncmp(*env, prefix, length)) return *env + length;
    return NULL;
}

// Removes an entry from a variable, and the variable with its only entry. Bash has its own `unsetenv`.
static void remove_entry(const char *prefix, char *start, char *end) {
    int is_first = start == value_of(prefix, environ);
    if (is_first && !*end) {
        char **variable = environ;
        while (*variable + strlen(prefix) != start) variable++;
        while ((*variable = variable[1])) variable++;
        return;
    }
    if (is_first) end++; else start--;
    while ((*start++ = *end++)) continue;
}

// Whether Python runs with -I, -E or -S. The arguments follow each other in memory, and the environment follows them.
static int skips_sitecustomize(void) {
    char *word = program_invocation_name;
    if (!word || strncmp(program_invocation_short_name, "python", 6)) return 0;
    while (*(word += strlen(word) + 1) == '-' && word[1]) {
        char *flag = word + 1;
        for (; *flag && *flag != 'W' && *flag != 'X'; flag++) {
            if (*flag == 'I' || *flag == 'E' || *flag == 'S') return 1;
            if (*flag == 'c' || *flag == 'm' || *flag == '-') return 0;
        }
        // The next word is the value of -W or -X.
        if (*flag && !flag[1]) word = flag + 2;
    }
    return 0;
}

// Python with -I or -E ignores PYTHONPATH, but still imports a built-in `sitecustomize`. It ignores this ImportError.
static void *guard_isolated_python(void) {
    static const char CODE[] = "import sys\n"
                               "sys.path.insert(0, directory)\n"
                               "try: import _firefly_code\n"
                               "finally: sys.path.remove(directory)\n"
                               "_firefly_code.install_isolated()\n"
                               "raise ImportError(name='sitecustomize')";
    void *variables = Py_BuildValue("{ss}", "directory", directory);
    return variables ? PyRun_StringFlags(CODE, PY_FILE_INPUT, variables, variables, NULL) : NULL;
}

// It is allocated in advance, because a signal handler must not call malloc, and Bash frees a trap that it replaces.
static char *new_trap;

// The shim sends SIGSTKFLT before the shell runs its trap for SIGTERM (`agent/src/shim/traps.rs`).
static void exit_after_trap(int number) {
    static const char EXIT[] = "\nexit 143";
    char *old = trap_list[SIGTERM];
    if (!new_trap || (size_t)old <= 1) return;
    stpcpy(stpcpy(new_trap, strlen(old) + sizeof EXIT <= MAX_TRAP_BYTES ? old : ""), EXIT);
    trap_list[SIGTERM] = new_trap, new_trap = NULL;
}

// The shim sends SIGURG before it ends the shell. Otherwise an EXIT trap would see the status of an earlier command.
static void set_terminated_status(int number) { last_command_exit_value = 128 + SIGTERM; }

// Ends this uv if `check-uv.sh` refuses its arguments.
static void check_uv(int count, char **arguments) {
    char script[MAX_PATH + sizeof "/check-uv.sh"], *command[count + 2];
    stpcpy(stpcpy(script, directory), "/check-uv.sh");
    command[0] = "sh", command[1] = script;
    for (int at = 1; at <= count; at++) command[at + 1] = arguments[at];
    int status = 0, child = fork();
    if (!child) syscall(SYS_execve, "/bin/sh", command, environ), _exit(0);
    if (child > 0 && waitpid(child, &status, 0) == child && status) _exit(126);
}

// Copies the entry of `list` that contains `part`, up to `end`. Returns its start, or null if it is too long.
static char *copy_entry(char *to, const char *list, char *part, const char *end) {
    while (part > list && part[-1] != ':' && part[-1] != ' ') part--;
    if (end - part >= MAX_PATH) return NULL;
    for (int at = 0; part + at < end; at++) to[at] = part[at];
    return part;
}

// Only glibc passes the arguments. uv's build for musl is static, and loads no library.
__attribute__((constructor)) static void add_probe(int count, char **arguments) {
    if (!strlen) return;
    if (dlsym) next_execve = dlsym(RTLD_NEXT, "execve"), next_execvp = dlsym(RTLD_NEXT, "execvp");
    if (dlsym) next_posix_spawn = dlsym(RTLD_NEXT, "posix_spawn");
    char *list = value_of("LD_PRELOAD=", environ), *own = value_of("PYTHONPATH=", environ);
    char *start = list ? strstr(list, DIRECTORY LIBRARY) : NULL, *name = program_invocation_short_name;
    if (!start) return;
    char *end = start + strlen(DIRECTORY);
    if (!(start = copy_entry(directory, list, start, end))) return;
    char *nccl = strstr(list, NCCL_LIBRARY);
    if (nccl) copy_entry(nccl_library, list, nccl, nccl + strlen(NCCL_LIBRARY));
    // An embedded Python may not have restored the variable.
    int is_in_path = own && !strncmp(own, directory, end - start);
    int reads_scripts = 0, is_wanted = !value_of("FIREFLY_PROBE=0", environ);
    for (size_t at = 0; name && at < sizeof SHELLS / sizeof *SHELLS; at++)
        if (!strncmp(name, SHELLS[at], sizeof *SHELLS)) is_shell = 1, reads_scripts = at < SCRIPT_SHELLS;
    if (is_wanted) start_code_check(gnu_get_libc_version ? count : 0, arguments, reads_scripts);
    int is_in_snapshot = value_of("FIREFLY_CODE_COPY=", environ) && gnu_get_libc_version;
    if (is_in_snapshot && name && !strncmp(name, "uv", sizeof "uv")) check_uv(count, arguments);
    if (is_shell) {
        // Bash's own handler may never return, so it must not interrupt this one.
        static struct sigaction action = {.sa_handler = exit_after_trap, .sa_mask = {{~0UL}}, .sa_flags = SA_RESTART};
        if (trap_list) new_trap = malloc(MAX_TRAP_BYTES), sigaction(SIGSTKFLT, &action, NULL);
        if (&last_command_exit_value) action.sa_handler = set_terminated_status, sigaction(SIGURG, &action, NULL);
        if (is_in_path) remove_entry("PYTHONPATH=", own, own + (end - start));
        remove_entry("LD_PRELOAD=", start, end + strlen(LIBRARY));
    } else if (Py_IsInitialized && is_wanted && skips_sitecustomize()) {
        // Py_BytesMain exists from Python 3.8 on.
        if (Py_BytesMain && value_of("FIREFLY_CODE_CHECK=", environ))
            PyImport_AppendInittab("sitecustomize", guard_isolated_python);
    } else if (Py_IsInitialized && is_wanted && !is_in_path) {
        char path[MAX_PATH + 1 + (own ? strlen(own) : 0)], *rest = stpcpy(path, directory);
        // An empty entry would add the working directory, so a slash stands for an empty variable.
        if (own) stpcpy(stpcpy(rest, *own ? ":" : "/"), own);
        setenv("PYTHONPATH", path, 1);
    }
}

// Outside a shell, an unset or empty variable is respected. Apptainer would pass it to programs that lack the file.
static int needs_entry(const char *file, char *const env[]) {
    if (!*directory || !value_of("FIREFLY_TRACE=", env) || value_of("FIREFLY_PROBE=0", env)) return 0;
    const char *list = value_of("LD_PRELOAD=", env);
    int is_missing = list && *list ? strlen(list) < MAX_PATH && !strstr(list, DIRECTORY) : is_shell;
    return is_missing && !strstr(file, "bin/apptainer") && !strstr(file, "bin/singularity") && !access(directory, 0);
}

static int exec_with_probe(Exec *exec, const char *file, char *const arguments[], char *const env[]) {
    size_t count = 0;
    while (env && env[count]) count++;
    if (count > MAX_VARIABLES || !needs_entry(file, env)) return exec(file, arguments, env);
    const char *list = value_of("LD_PRELOAD=", env);
    char *copy[count + 2], **next = copy, entry[3 * MAX_PATH + sizeof "LD_PRELOAD=::" LIBRARY];
    char *rest = stpcpy(entry, "LD_PRELOAD=");
    // A script that replaces the variable would also drop the library of `--nccl-route`.
    const char *route = value_of("FIREFLY_NCCL=", env);
    if (route && *route && !(list && strstr(list, NCCL_LIBRARY)) && !access(nccl_library, 0))
        rest = stpcpy(stpcpy(rest, nccl_library), ":");
    if (list && *list) rest = stpcpy(stpcpy(rest, list), ":");
    stpcpy(stpcpy(rest, directory), LIBRARY);
    for (; *env; env++)
        if (strncmp(*env, entry, strlen("LD_PRELOAD="))) *next++ = *env;
    next[0] = entry, next[1] = NULL;
    return exec(file, arguments, copy);
}

// Before glibc 2.34, only some programs have dlsym.
static int plain_execve(const char *file, char *const arguments[], char *const env[]) {
    return syscall(SYS_execve, file, arguments, env);
}

// Shells and Python call this one.
int execve(const char *file, char *const arguments[], char *const env[]) {
    check_unobserved_program(file, arguments, env);
    return exec_with_probe(next_execve ? next_execve : plain_execve, file, arguments, env);
}

// `env` calls this one.
int execvp(const char *file, char *const arguments[]) {
    check_unobserved_program(file, arguments, environ);
    if (next_execvp && !needs_entry(file, environ)) return next_execvp(file, arguments);
    return exec_with_probe(execvpe, file, arguments, environ);
}

struct spawn_call {
    int *pid;
    const void *actions, *attributes;
    char *const *arguments;
};

// Without dlsym, `posix_spawnp` is the only other entry. It does the same for a path with a slash.
static int spawn(const char *file, char *const opaque[], char *const env[]) {
    const struct spawn_call *call = (const void *)opaque;
    Spawn *next = next_posix_spawn ? next_posix_spawn : posix_spawnp;
    return next(call->pid, file, call->actions, call->attributes, call->arguments, env);
}

// `make` calls this one.
int posix_spawn(int *pid, const char *file, const void *actions, const void *attributes, char *const arguments[],
                char *const env[]) {
    check_unobserved_program(file, arguments, env);
    struct spawn_call call = {pid, actions, attributes, arguments};
    return exec_with_probe(spawn, file, (void *)&call, env);
}
