// Preloaded into QEMU, this gives it the time that clock.py keeps in the file CLOCK.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdint.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

#define SECOND 1000000000
// The rate may rise during a wait.
#define LONGEST_WAIT (SECOND / 20)

// Since the real time `real`, the time of the machines has gone on from `shown` at this rate.
struct pace {
    int64_t real, shown;
    double rate;
};

static const volatile struct {
    uint8_t current;
    struct pace paces[256];
} *shared;
static __typeof__(clock_gettime) *real_clock_gettime;
static __typeof__(ppoll) *real_ppoll;

static void prepare(void) {
    if (shared) return;
    real_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    real_ppoll = dlsym(RTLD_NEXT, "ppoll");
    int file = open(CLOCK, O_RDONLY);
    shared = mmap(NULL, sizeof *shared, PROT_READ, MAP_SHARED, file, 0);
    close(file);
}

static int64_t nanoseconds(const struct timespec *time) { return time->tv_sec * SECOND + time->tv_nsec; }

int clock_gettime(clockid_t clock, struct timespec *time) {
    static _Atomic int64_t latest;
    prepare();
    int result = real_clock_gettime(clock, time);
    if (result != 0 || clock != CLOCK_MONOTONIC) return result;
    struct pace pace = shared->paces[shared->current];
    int64_t now = pace.shown + (int64_t)((nanoseconds(time) - pace.real) * pace.rate), before = latest;
    // A lower rate becomes known a moment after it has begun, which must not turn the time back.
    while (before < now && !atomic_compare_exchange_weak(&latest, &before, now)) {}
    if (before > now) now = before;
    *time = (struct timespec){now / SECOND, now % SECOND};
    return 0;
}

// QEMU waits here for its next timer.
int ppoll(struct pollfd *files, nfds_t count, const struct timespec *timeout, const sigset_t *signals) {
    prepare();
    if (!timeout) return real_ppoll(files, count, timeout, signals);
    double wait = nanoseconds(timeout) / shared->paces[shared->current].rate;
    return real_ppoll(files, count, &(struct timespec){0, wait < LONGEST_WAIT ? wait : LONGEST_WAIT}, signals);
}
