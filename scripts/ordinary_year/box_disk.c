// The disk of one directory, for LD_PRELOAD. It notes what is flushed, and can be small.
// See box_disk.py. The flushes of journals arrive here through clusters/slow_flushes.c.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <ftw.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <unistd.h>

#define OPEN_FOLDERS_MAX 16

// For the callbacks of ftw, which take no argument of ours.
static __thread FILE *sizes;
static __thread long used_bytes;

static int note_size(const char *, const struct stat *file, int) {
    fprintf(sizes, "%lu %ld\n", file->st_ino, file->st_size);
    return 0;
}

static int add_size(const char *, const struct stat *file, int kind) {
    if (kind == FTW_F) used_bytes += 512 * file->st_blocks;
    return 0;
}

// A flush saves only what was written before it began, and only if it succeeds.
static int flush_and_note(const char *name, int fd, int is_of_all_files) {
    char *text;
    size_t length;
    struct stat file;
    sizes = open_memstream(&text, &length);
    if (is_of_all_files) ftw(getenv("BOX_DISK"), note_size, OPEN_FOLDERS_MAX);
    else if (!fstat(fd, &file)) note_size("", &file, FTW_F);
    fclose(sizes);

    int (*flush)(int) = dlsym(RTLD_NEXT, name);
    int status = flush(fd);
    if (!status) {
        int notes = open(getenv("BOX_DISK_FLUSHES"), O_WRONLY | O_APPEND | O_CLOEXEC);
        if (write(notes, text, length) != length) abort();
        close(notes);
    }
    free(text);
    return status;
}

int fsync(int fd) { return flush_and_note("fsync", fd, 0); }
int fdatasync(int fd) { return flush_and_note("fdatasync", fd, 0); }
int syncfs(int fd) { return flush_and_note("syncfs", fd, 1); }

int statvfs64(const char *path, struct statvfs64 *disk) {
    int (*ask)(const char *, struct statvfs64 *) = dlsym(RTLD_NEXT, "statvfs64");
    int status = ask(path, disk);
    FILE *limit = status ? nullptr : fopen(getenv("BOX_DISK_ROOM"), "re");
    if (!limit) return status;
    long room_bytes = 0;
    if (fscanf(limit, "%ld", &room_bytes) != 1) abort();
    fclose(limit);

    used_bytes = 0;
    ftw(getenv("BOX_DISK"), add_size, OPEN_FOLDERS_MAX);
    disk->f_blocks = room_bytes / disk->f_frsize;
    disk->f_bfree = room_bytes > used_bytes ? (room_bytes - used_bytes) / disk->f_frsize : 0;
    disk->f_bavail = disk->f_bfree;
    return status;
}
