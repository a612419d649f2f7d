/* A wall clock that a test can set. A node loads this library through LD_PRELOAD.
 *
 * FAKE_CLOCK_FILE names a file of two numbers of eight bytes, which the test and the node share. The
 * first is how many seconds the clock is ahead. The node copies it into the second whenever it reads
 * the clock, so that the test can await that. Other clocks stay, as when an operator sets the time. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static volatile int64_t *shared;
static int (*right)(clockid_t, struct timespec *);

__attribute__((constructor)) static void share(void) {
    right = dlsym(RTLD_NEXT, "clock_gettime");
    const char *path = getenv("FAKE_CLOCK_FILE");
    int file = path ? open(path, O_RDWR | O_CLOEXEC) : -1;
    if (file < 0) return;
    void *mapped = mmap(NULL, 2 * sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (mapped != MAP_FAILED) shared = mapped;
    close(file);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    /* An allocator may read the clock before the constructor above has run. */
    int failed = right ? right(clock, time) : (int)syscall(SYS_clock_gettime, clock, time);
    if (failed || clock != CLOCK_REALTIME || !shared) return failed;
    int64_t ahead = shared[0];
    time->tv_sec += ahead;
    if (shared[1] != ahead) shared[1] = ahead;
    return 0;
}
