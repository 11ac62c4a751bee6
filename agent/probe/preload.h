// What the files of the probe's library share. All of libc is weak, because the library is linked against nothing.

#include <stddef.h>
#include <sys/syscall.h>

#define WEAK __attribute__((weak))
#define HIDDEN __attribute__((visibility("hidden")))
#define RTLD_NEXT ((void *)-1)
#define MAX_PATH 1024

struct sigaction;
WEAK extern char **environ, *program_invocation_name, *program_invocation_short_name;
WEAK int access(const char *, int), setenv(const char *, const char *, int), *__errno_location(void);
WEAK int execvpe(const char *, char *const[], char *const[]), strncmp(const char *, const char *, size_t);
WEAK char *stpcpy(char *, const char *), *strstr(const char *, const char *), *realpath(const char *, char *);
WEAK const char *gnu_get_libc_version(void);
WEAK size_t strlen(const char *);
WEAK long syscall(long, ...);
WEAK unsigned long getauxval(unsigned long);
WEAK unsigned sleep(unsigned);
WEAK void *dlsym(void *, const char *), *malloc(size_t), _exit(int);
WEAK int Py_IsInitialized(void);
WEAK int fork(void), waitpid(int, int *, int), sigaction(int, const struct sigaction *, struct sigaction *);

// The rest of the first variable that starts with `prefix`.
HIDDEN char *value_of(const char *prefix, char *const env[]);
// Checks the program of a starting process, and the script if that `is_shell`.
HIDDEN void start_code_check(int count, char **arguments, int is_shell);
// Checks a program that is about to start, and the files among its arguments, if it will not do so itself.
HIDDEN void check_unobserved_program(const char *path, char *const arguments[], char *const env[]);
