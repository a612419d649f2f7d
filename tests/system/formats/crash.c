/* Kills a process at a chosen step. A node is started with this library before the C library.
 *
 * A step is a call that syncs, renames, links or removes a file, or makes a folder. ESKER_TEST_STEP
 * is the number of the step, from 1, before which the process gets SIGKILL. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <sys/types.h>

static void step(void) {
    static atomic_long steps;
    const char *last = getenv("ESKER_TEST_STEP");
    if (last && ++steps >= atol(last)) raise(SIGKILL);
}

#define STEP(name, parameters, arguments)                                  \
    int name parameters {                                                  \
        step();                                                            \
        return ((int(*) parameters)dlsym(RTLD_NEXT, #name)) arguments;     \
    }

STEP(fsync, (int file), (file))
STEP(fdatasync, (int file), (file))
STEP(mkdir, (const char *path, mode_t mode), (path, mode))
STEP(rename, (const char *from, const char *to), (from, to))
STEP(unlink, (const char *path), (path))
STEP(unlinkat, (int at, const char *path, int flags), (at, path, flags))
STEP(linkat, (int at, const char *from, int to_at, const char *to, int flags),
     (at, from, to_at, to, flags))
