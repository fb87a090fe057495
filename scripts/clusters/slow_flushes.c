// Delays each flush of a process, for LD_PRELOAD. See slow_flushes.py.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <linux/aio_abi.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdlib.h>
#include <sys/syscall.h>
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

// A journal is flushed with io_submit, which returns at once. Here, a thread calls fdatasync for
// it, so that the flush is delayed, and is seen by every other library in LD_PRELOAD.

struct background_flush {
    aio_context_t context;
    struct iocb request;
};

static long real_syscall(long number, const long *arguments) {
    static long (*call)(long, ...);
    if (!call) call = dlsym(RTLD_NEXT, "syscall");
    return call(number, arguments[0], arguments[1], arguments[2], arguments[3], arguments[4],
                arguments[5]);
}

static void *flush_in_background(void *argument) {
    struct background_flush *flush = argument;
    struct iocb *request = &flush->request;
    int (*first_fdatasync)(int) = dlsym(RTLD_DEFAULT, "fdatasync");
    if (first_fdatasync(request->aio_fildes)) abort();
    // A write of no bytes lets the kernel report the end, without a second flush.
    request->aio_lio_opcode = IOCB_CMD_PWRITE;
    real_syscall(SYS_io_submit, (long[6]){flush->context, 1, (long)&request});
    close(request->aio_fildes);
    free(flush);
    return nullptr;
}

long syscall(long number, ...) {
    long arguments[6];
    va_list list;
    va_start(list, number);
    for (int index = 0; index < 6; index++) arguments[index] = va_arg(list, long);
    va_end(list);
    struct iocb **requests = (struct iocb **)arguments[2];
    int is_one_request = number == SYS_io_submit && arguments[1] == 1;
    if (!is_one_request || requests[0]->aio_lio_opcode != IOCB_CMD_FDSYNC)
        return real_syscall(number, arguments);

    struct background_flush *flush = malloc(sizeof *flush);
    *flush = (struct background_flush){arguments[0], *requests[0]};
    flush->request.aio_fildes = fcntl(requests[0]->aio_fildes, F_DUPFD_CLOEXEC, 0);
    pthread_t thread;
    if (pthread_create(&thread, nullptr, flush_in_background, flush)) abort();
    pthread_detach(thread);
    return 1;
}
