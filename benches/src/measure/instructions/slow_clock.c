// Slows the clocks of a process about as much as callgrind slows its code. Load it with LD_PRELOAD.
//
// The client batches acknowledgements and sizes its prefetch by time. With the real clock, the batches would shrink
// to a few messages, and the counts would depend on the load of the machine.

#include <stddef.h>
#include <stdint.h>
#include <sys/epoll.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static const int SLOWDOWN = 200;
static const int64_t NANOS_PER_SECOND = 1000000000;
// The kernel compares a futex's deadline with the real clock. If that were ahead, a waiting thread would spin.
// A timed wait outside tokio therefore never times out, so the library is unfit for persistent messages.
static const int64_t OFFSET_SECONDS = 3000000000;
// Longer timeouts could overflow when they are multiplied.
static const int MAX_TIMEOUT_MILLIS = 1000;

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (syscall(SYS_clock_gettime, clock, time) != 0) return -1;
    int64_t nanos = (time->tv_sec * NANOS_PER_SECOND + time->tv_nsec) / SLOWDOWN;
    time->tv_sec = OFFSET_SECONDS + nanos / NANOS_PER_SECOND;
    time->tv_nsec = nanos % NANOS_PER_SECOND;
    return 0;
}

// Tokio waits for its next timer here.
int epoll_wait(int epoll, struct epoll_event *events, int capacity, int timeout_millis) {
    if (timeout_millis > MAX_TIMEOUT_MILLIS) timeout_millis = MAX_TIMEOUT_MILLIS;
    if (timeout_millis > 0) timeout_millis *= SLOWDOWN;
    return epoll_pwait(epoll, events, capacity, timeout_millis, NULL);
}
