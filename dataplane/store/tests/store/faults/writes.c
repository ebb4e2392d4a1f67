// A preload library that shortens one write of the store, or makes one flush lose data and report it.
//
// VELO_FAULTS_DIR   the store: other files are left alone
// VELO_FAULTS_SHORT the nth write writes half of what it should
// VELO_FAULTS_LOSE  the nth flush of a file in `staging/` fails, and the beginning of the file is gone; a second flush succeeds, as on Linux
// VELO_FAULTS_HIT   a file that is made when that has happened
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <unistd.h>

static atomic_long writes, flushes;

#define REAL(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))

// Counts calls on files below `folder` in the store, and returns whether this one must fail.
static int hit(int fd, const char *folder, const char *which, atomic_long *calls) {
    const char *when = getenv(which), *dir = getenv("VELO_FAULTS_DIR"), *mark = getenv("VELO_FAULTS_HIT");
    char link[64], path[4096], begin[4096];
    if (!when || !dir || !mark) return 0;
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, path, sizeof path - 1);
    if (length < 0) return 0;
    path[length] = 0;
    snprintf(begin, sizeof begin, "%s/%s", dir, folder);
    if (strncmp(path, begin, strlen(begin)) || atomic_fetch_add(calls, 1) + 1 != atol(when)) return 0;
    close(open(mark, O_CREAT | O_WRONLY, 0600));
    return 1;
}

static size_t shortened(int fd, size_t length) {
    return length > 1 && hit(fd, "", "VELO_FAULTS_SHORT", &writes) ? length / 2 : length;
}

ssize_t write(int fd, const void *bytes, size_t length) { return REAL(write)(fd, bytes, shortened(fd, length)); }
ssize_t pwrite(int fd, const void *bytes, size_t length, off_t at) { return REAL(pwrite)(fd, bytes, shortened(fd, length), at); }
ssize_t pwrite64(int fd, const void *bytes, size_t length, off64_t at) { return REAL(pwrite64)(fd, bytes, shortened(fd, length), at); }
ssize_t writev(int fd, const struct iovec *parts, int count) {
    return REAL(writev)(fd, parts, count > 1 ? (int)shortened(fd, count) : count);
}

// Zeroes the start of the file and sets EIO, if this flush must fail.
static int loses(int fd) {
    struct stat before;
    char link[64], nothing[512] = {0};
    if (fstat(fd, &before) || !S_ISREG(before.st_mode) || !hit(fd, "staging/", "VELO_FAULTS_LOSE", &flushes)) return 0;
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    fchmod(fd, 0600);
    int file = open(link, O_WRONLY);
    size_t lost = before.st_size < (off_t)sizeof nothing ? (size_t)before.st_size : sizeof nothing;
    if (file < 0 || REAL(pwrite)(file, nothing, lost, 0) < 0) abort();
    close(file);
    fchmod(fd, before.st_mode & 07777);
    errno = EIO;
    return 1;
}

int fsync(int fd) { return loses(fd) ? -1 : REAL(fsync)(fd); }
int fdatasync(int fd) { return loses(fd) ? -1 : REAL(fdatasync)(fd); }
