// Delays each flush of a process, for LD_PRELOAD. See slow_flushes.py.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdlib.h>
#include <unistd.h>

// The delay is read at each flush, so that it can change while the process runs.
static void delay(void) {
    const char *path = getenv("SLOW_FLUSH_FILE");
    int fd = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    if (fd < 0) return;
    char microseconds[16] = "";
    ssize_t size = read(fd, microseconds, sizeof microseconds - 1);
    close(fd);
    if (size > 0) usleep(atoi(microseconds));
}

static int flush_slowly(const char *name, int fd) {
    int (*flush)(int) = dlsym(RTLD_NEXT, name);
    delay();
    return flush(fd);
}

int fsync(int fd) { return flush_slowly("fsync", fd); }
int fdatasync(int fd) { return flush_slowly("fdatasync", fd); }
int syncfs(int fd) { return flush_slowly("syncfs", fd); }
