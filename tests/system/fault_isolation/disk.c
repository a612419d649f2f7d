/* A disk that a test can hold up. A node is started with this library before the C library, and its
 * calls that make files durable come here first.
 *
 * SLOW_DISK_FILE names a file. While there is none, calls go on at once. The file holds a number of
 * milliseconds, which each call then takes longer; 0 stands for as long as the file is there. What
 * follows the number, if anything, is the name of the only threads that are held up. The first call
 * that is held up makes another file, whose name ends in `.felt`. */

#define _GNU_SOURCE
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static void rest(long ms) {
    struct timespec time = {ms / 1000, ms % 1000 * 1000000};
    nanosleep(&time, NULL);
}

static void be_held_up(void) {
    const char *path = getenv("SLOW_DISK_FILE");
    int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    if (file < 0) return;
    char order[64] = {0}, only[17] = {0}, thread[17] = {0}, felt[4096];
    ssize_t size = read(file, order, sizeof order - 1);
    close(file);
    long ms = 0;
    if (size <= 0 || sscanf(order, "%ld %16s", &ms, only) < 1) return;
    prctl(PR_GET_NAME, thread);
    if (only[0] && strcmp(only, thread) != 0) return;
    snprintf(felt, sizeof felt, "%s.felt", path);
    file = open(felt, O_WRONLY | O_CREAT | O_CLOEXEC, 0600);
    if (file >= 0) close(file);
    if (ms > 0) return rest(ms);
    while (access(path, F_OK) == 0) rest(1);
}

int fsync(int file) {
    be_held_up();
    return (int)syscall(SYS_fsync, file);
}

int fdatasync(int file) {
    be_held_up();
    return (int)syscall(SYS_fdatasync, file);
}

#ifdef SYS_sync_file_range
int sync_file_range(int file, off64_t offset, off64_t bytes, unsigned int flags) {
    be_held_up();
    return (int)syscall(SYS_sync_file_range, file, offset, bytes, flags);
}
#endif
