/* Preloaded in front of libc into the process of a run, to replace its two sources of nondeterminism.
 *
 * Randomness (the standard library's hashers, rand's generators, the polling order of tokio's select!) becomes a function of
 * the seed. Only the main thread, which runs the simulation, draws from that sequence.
 *
 * CLOCK_BOOTTIME and CLOCK_REALTIME stand still at the values that the simulation last set with clock_settime: see clock.rs.
 * CLOCK_MONOTONIC_RAW equals CLOCK_BOOTTIME. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/types.h>
#include <time.h>
#include <unistd.h>

static uint64_t state;
static int seeded;

static uint64_t next(void) {
    if (!seeded) {
        const char *seed = getenv("ELECTION_SIM_SEED");
        state = seed ? strtoull(seed, NULL, 10) : 0;
        seeded = 1;
    }
    /* splitmix64 */
    uint64_t z = (state += 0x9e3779b97f4a7c15u);
    z = (z ^ (z >> 30)) * 0xbf58476d1ce4e5b9u;
    z = (z ^ (z >> 27)) * 0x94d049bb133111ebu;
    return z ^ (z >> 31);
}

ssize_t getrandom(void *buffer, size_t length, unsigned int flags) {
    (void)flags;
    unsigned char *bytes = buffer;
    if (syscall(SYS_gettid) != getpid()) {
        memset(buffer, 7, length);
        return (ssize_t)length;
    }
    for (size_t i = 0; i < length; i++) bytes[i] = (unsigned char)next();
    return (ssize_t)length;
}

int getentropy(void *buffer, size_t length) {
    getrandom(buffer, length, 0);
    return 0;
}

static struct timespec boot_time, wall_time;

int clock_settime(clockid_t id, const struct timespec *time) {
    if (id != CLOCK_BOOTTIME && id != CLOCK_REALTIME) {
        errno = EPERM;
        return -1;
    }
    *(id == CLOCK_BOOTTIME ? &boot_time : &wall_time) = *time;
    return 0;
}

int clock_gettime(clockid_t id, struct timespec *time) {
    static __thread int (*real)(clockid_t, struct timespec *);
    if (id == CLOCK_BOOTTIME || id == CLOCK_MONOTONIC_RAW || id == CLOCK_REALTIME) {
        *time = id == CLOCK_REALTIME ? wall_time : boot_time;
        return 0;
    }
    if (!real) real = dlsym(RTLD_NEXT, "clock_gettime");
    return real(id, time);
}
