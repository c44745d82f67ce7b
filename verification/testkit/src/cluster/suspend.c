/* Preloaded into a worker to simulate a suspend of its machine. The worker is paused, and on resuming finds that
 * CLOCK_MONOTONIC (used by timers and std::time::Instant) has stood still while CLOCK_BOOTTIME has advanced.
 * The file named by ELECTION_SUSPENDED holds the total suspended time in nanoseconds. */
#include <fcntl.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static const _Atomic int64_t *slept;

__attribute__((constructor)) static void find_file(void)
{
    const char *path = getenv("ELECTION_SUSPENDED");
    int file = path ? open(path, O_RDONLY) : -1;
    void *page = file < 0 ? MAP_FAILED : mmap(NULL, sizeof *slept, PROT_READ, MAP_SHARED, file, 0);
    if (page == MAP_FAILED) {
        perror("ELECTION_SUSPENDED");
        exit(1);
    }
    close(file);
    slept = page;
}

int clock_gettime(clockid_t clock, struct timespec *now)
{
    long failed = syscall(SYS_clock_gettime, clock, now);
    int stands_still = clock == CLOCK_MONOTONIC || clock == CLOCK_MONOTONIC_RAW || clock == CLOCK_MONOTONIC_COARSE;
    if (failed == 0 && stands_still && slept) {
        const int64_t second = 1000000000;
        int64_t time = now->tv_sec * second + now->tv_nsec - atomic_load(slept);
        now->tv_sec = time / second;
        now->tv_nsec = time % second;
    }
    return (int)failed;
}
