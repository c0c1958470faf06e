// An LD_PRELOAD library that pauses single threads after random system calls, as an overloaded scheduler does.
//
//   cc -O1 -shared -fPIC -o pause.so tools/chaos/pause.c
//   LD_PRELOAD=$PWD/pause.so PAUSE_FILE=$PWD/pause kvnode ...
//
// While the file `$PAUSE_FILE` exists, it holds `PERCENT MILLISECONDS [THREAD_NAME_PREFIX]`, such as `50 200 core-`.
// After each intercepted call, a thread whose name has the prefix sleeps for MILLISECONDS with a probability of
// PERCENT. Both are integers. Each pause first appends 1 byte to `$PAUSE_FILE.count`.
#define _GNU_SOURCE
// The fortified headers define some of the intercepted functions inline.
#undef _FORTIFY_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

// Evaluates to libc's own function `name`. This library uses it for its own I/O, which must not pause.
#define LIBC(name) ({ \
    static void *_Atomic address; \
    if (!address) address = dlsym(RTLD_NEXT, #name); \
    (__typeof__(&name))address; \
})

// The kernel's limit, including the final null byte.
#define THREAD_NAME_BYTES 16

struct settings {
    unsigned percent;
    unsigned pause_ms;
    char prefix[THREAD_NAME_BYTES];
};

// Returns false if the file is missing, or has not been written yet.
static bool read_settings(const char *path, struct settings *settings) {
    int file = open(path, O_RDONLY | O_CLOEXEC);
    if (file < 0) return false;
    char text[64] = {0};
    LIBC(read)(file, text, sizeof text - 1);
    close(file);
    return sscanf(text, "%u %u %15s", &settings->percent, &settings->pause_ms, settings->prefix) >= 2;
}

static bool thread_has_prefix(const char *prefix) {
    char name[THREAD_NAME_BYTES] = {0};
    prctl(PR_GET_NAME, name);
    return strncmp(name, prefix, strlen(prefix)) == 0;
}

// Returns a number from 0 to 99.
static unsigned random_percent(void) {
    unsigned number = 0;
    LIBC(syscall)(SYS_getrandom, &number, sizeof number, 0);
    return number % 100;
}

static void count_pause(const char *path) {
    char count_path[PATH_MAX];
    snprintf(count_path, sizeof count_path, "%s.count", path);
    int file = open(count_path, O_WRONLY | O_APPEND | O_CREAT | O_CLOEXEC, 0644);
    if (file < 0) return;
    LIBC(write)(file, ".", 1);
    close(file);
}

static void maybe_pause(void) {
    const char *path = getenv("PAUSE_FILE");
    struct settings settings = {0};
    if (!path || !read_settings(path, &settings)) return;
    if (!thread_has_prefix(settings.prefix)) return;
    if (random_percent() >= settings.percent) return;
    count_pause(path);
    struct timespec duration = {.tv_sec = settings.pause_ms / 1000, .tv_nsec = settings.pause_ms % 1000 * 1000000L};
    nanosleep(&duration, NULL);
}

// May pause, and passes on the result and the `errno` of the call that has just returned.
static long after_call(long result) {
    int call_errno = errno;
    maybe_pause();
    errno = call_errno;
    return result;
}

// Rust programs call `io_uring_enter` and `futex` through this function. Like libc, it always forwards 6 arguments.
long syscall(long number, ...) {
    long args[6];
    va_list list;
    va_start(list, number);
    for (int i = 0; i < 6; i++) args[i] = va_arg(list, long);
    va_end(list);
    return after_call(LIBC(syscall)(number, args[0], args[1], args[2], args[3], args[4], args[5]));
}

#define INTERCEPT(type, name, parameters, ...) type name parameters { return after_call(LIBC(name)(__VA_ARGS__)); }

INTERCEPT(int, epoll_wait, (int fd, struct epoll_event *events, int count, int ms), fd, events, count, ms)
INTERCEPT(ssize_t, read, (int fd, void *data, size_t bytes), fd, data, bytes)
INTERCEPT(ssize_t, write, (int fd, const void *data, size_t bytes), fd, data, bytes)
INTERCEPT(ssize_t, writev, (int fd, const struct iovec *parts, int count), fd, parts, count)
INTERCEPT(ssize_t, recv, (int fd, void *data, size_t bytes, int flags), fd, data, bytes, flags)
INTERCEPT(ssize_t, send, (int fd, const void *data, size_t bytes, int flags), fd, data, bytes, flags)
INTERCEPT(ssize_t, sendmsg, (int fd, const struct msghdr *message, int flags), fd, message, flags)
INTERCEPT(ssize_t, pread64, (int fd, void *data, size_t bytes, off64_t at), fd, data, bytes, at)
INTERCEPT(ssize_t, pwrite64, (int fd, const void *data, size_t bytes, off64_t at), fd, data, bytes, at)
INTERCEPT(int, fsync, (int fd), fd)
INTERCEPT(int, fdatasync, (int fd), fd)
