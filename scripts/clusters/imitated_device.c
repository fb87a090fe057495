// A disk with a volatile cache, as one FUSE file for a loop device. See imitated_device.py.
//
// Usage: imitated_device IMAGE MOUNT_FILE CONTROL SEED
// CONTROL has the microseconds of a flush, or -1 to cut the power. IMAGE then has what was flushed,
// and a random part of the other blocks. Requests are served one at a time.
#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/fuse.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/mount.h>
#include <sys/prctl.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

enum { BLOCK_BYTES = 4096, WRITE_BYTES_MAX = 1 << 20, SLEEP_US_MAX = 20000 };

static struct {
    struct fuse_in_header header;
    char body[WRITE_BYTES_MAX + BLOCK_BYTES];
} request;
static int fuse, image, control;
static size_t size_bytes;
static char *cache;  // A private mapping of the image.
static bool *is_dirty;
static size_t *dirty_blocks, dirty_count;
static bool has_power = true;

static void reply(int error, void *body, size_t size) {
    struct fuse_out_header header = {sizeof header + size, -error, request.header.unique};
    struct iovec parts[] = {{&header, sizeof header}, {body, size}};
    if (writev(fuse, parts, 2) < 0) warn("reply");
}

static void save_dirty_blocks(int percent) {
    while (dirty_count) {
        size_t block = dirty_blocks[--dirty_count];
        size_t start = block * BLOCK_BYTES;
        is_dirty[block] = false;
        if (rand() % 100 >= percent) continue;
        if (pwrite(image, cache + start, BLOCK_BYTES, start) != BLOCK_BYTES) err(1, "image");
    }
}

// Return the microseconds of a flush, and notice a power cut.
static long read_control(void) {
    char text[16] = "";
    if (pread(control, text, sizeof text - 1, 0) < 0) err(1, "control");
    long flush_us = atol(text);
    if (flush_us < 0 && has_power) {
        save_dirty_blocks(rand() % 100);
        has_power = false;
    }
    return flush_us;
}

static void serve_write(struct fuse_write_in *asked) {
    size_t end = asked->offset + asked->size;
    read_control();
    memcpy(cache + asked->offset, asked + 1, asked->size);
    for (size_t block = asked->offset / BLOCK_BYTES; block * BLOCK_BYTES < end; block++) {
        if (!is_dirty[block]) dirty_blocks[dirty_count++] = block;
        is_dirty[block] = true;
    }
    struct fuse_write_out answer = {.size = asked->size};
    reply(0, &answer, sizeof answer);
}

static void serve_read(struct fuse_read_in *asked) {
    size_t rest = asked->offset < size_bytes ? size_bytes - asked->offset : 0;
    reply(0, cache + asked->offset, asked->size < rest ? asked->size : rest);
}

static long now_us(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000000L + now.tv_nsec / 1000;
}

// A change of CONTROL also applies to the flush that is under way, so that a hang can end.
// After a cut, a flush succeeds but saves nothing, so that the file system can be unmounted.
static void serve_flush(void) {
    long began_us = now_us(), left_us;
    while ((left_us = began_us + read_control() - now_us()) > 0)
        usleep(left_us < SLEEP_US_MAX ? left_us : SLEEP_US_MAX);
    if (has_power) save_dirty_blocks(100);
    reply(0, nullptr, 0);
}

static void serve(void) {
    struct fuse_init_out init = {
        .major = 7, .minor = 31, .flags = FUSE_BIG_WRITES | FUSE_MAX_PAGES,
        .max_write = WRITE_BYTES_MAX, .max_pages = WRITE_BYTES_MAX / BLOCK_BYTES};
    struct fuse_attr_out attributes = {
        .attr_valid = 9999, .attr = {.ino = 1, .size = size_bytes, .mode = 0100600, .nlink = 1}};
    struct fuse_open_out opened = {.open_flags = FOPEN_DIRECT_IO};
    struct fuse_statfs_out space = {.st = {.bsize = BLOCK_BYTES}};
    switch (request.header.opcode) {
    case FUSE_READ: serve_read((void *)request.body); break;
    case FUSE_WRITE: serve_write((void *)request.body); break;
    case FUSE_FSYNC: serve_flush(); break;
    case FUSE_INIT: reply(0, &init, sizeof init); break;
    case FUSE_GETATTR: case FUSE_SETATTR: reply(0, &attributes, sizeof attributes); break;
    case FUSE_OPEN: reply(0, &opened, sizeof opened); break;
    case FUSE_STATFS: reply(0, &space, sizeof space); break;
    case FUSE_FLUSH: case FUSE_RELEASE: reply(0, nullptr, 0); break;
    case FUSE_FORGET: case FUSE_BATCH_FORGET: case FUSE_INTERRUPT: break;
    default: reply(ENOSYS, nullptr, 0);
    }
}

static int open_or_exit(const char *path) {
    int descriptor = open(path, O_RDWR);
    if (descriptor < 0) err(1, "%s", path);
    return descriptor;
}

int main(int count, char **arguments) {
    if (count != 5) errx(2, "needs IMAGE MOUNT_FILE CONTROL SEED");
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    image = open_or_exit(arguments[1]);
    control = open_or_exit(arguments[3]);
    fuse = open_or_exit("/dev/fuse");
    srand(atoi(arguments[4]));

    size_bytes = lseek(image, 0, SEEK_END);
    cache = mmap(nullptr, size_bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_NORESERVE, image, 0);
    is_dirty = calloc(size_bytes / BLOCK_BYTES, sizeof *is_dirty);
    dirty_blocks = calloc(size_bytes / BLOCK_BYTES, sizeof *dirty_blocks);
    if (cache == MAP_FAILED || !is_dirty || !dirty_blocks) err(1, "memory");

    char options[99];
    snprintf(options, sizeof options, "fd=%d,rootmode=100000,user_id=0,group_id=0,allow_other", fuse);
    if (mount("imitated", arguments[2], "fuse", 0, options)) err(1, "mount");
    // The last process of a namespace unmounts its file systems. This one would wait for itself.
    if (unshare(CLONE_NEWNS)) err(1, "unshare");
    puts("ready");
    fflush(stdout);

    for (;;) {
        if (read(fuse, &request, sizeof request) >= 0) serve();
        else if (errno != EINTR && errno != ENOENT) return 0;
    }
}
