/* Preloaded into User-mode Linux, this slows the guest's clock down by the factor SLOWDOWN.
 *
 * Such a guest computes many times slower than its host. With the real clock, leases and timeouts
 * in it would end on a busy machine, and its periodic work would leave no time for anything else.
 * The date is slowed too, from the time START_S on. So guests agree on it, whenever they boot.
 * Source: Linux, arch/um/os-Linux/time.c, which uses only relative timers.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <time.h>

#define SECOND_NS 1000000000LL

static int (*real_gettime)(clockid_t, struct timespec *);
static int (*real_settime)(timer_t, int, const struct itimerspec *, struct itimerspec *);

__attribute__((constructor)) static void find_real_functions(void) {
    real_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    real_settime = dlsym(RTLD_NEXT, "timer_settime");
}

static struct timespec scaled(struct timespec time, int times, int divisor) {
    long long ns = (time.tv_sec * SECOND_NS + time.tv_nsec) * times / divisor;
    return (struct timespec){ns / SECOND_NS, ns % SECOND_NS};
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = real_gettime(clock, now);
    if (result == 0 && clock == CLOCK_MONOTONIC)
        *now = scaled(*now, 1, SLOWDOWN);
    if (result == 0 && clock == CLOCK_REALTIME) {
        now->tv_sec -= START_S;
        *now = scaled(*now, 1, SLOWDOWN);
        now->tv_sec += START_S;
    }
    return result;
}

int timer_settime(timer_t timer, int flags, const struct itimerspec *new, struct itimerspec *old) {
    struct itimerspec later = {
        .it_interval = scaled(new->it_interval, SLOWDOWN, 1),
        .it_value = scaled(new->it_value, SLOWDOWN, 1),
    };
    return real_settime(timer, flags, &later, old);
}
