"""A wall clock that a test can move for whole processes, including their gRPC and TLS libraries.

A preloaded library adds an offset from a shared file. Monotonic clocks and the times of files do not move.
"""

from __future__ import annotations

import struct
import subprocess
import time
from pathlib import Path

from tests.support.environment import require_programs

DAY = 86_400

# The kernel does not know the offset, so the last two functions take it out of absolute deadlines again.
_LIBRARY = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <pthread.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>

#define FUTEX_CLOCK_REALTIME 256
#define REAL(name) static __typeof__(name) *real; if (!real) real = dlsym(RTLD_NEXT, #name)

extern int close(int);
static long zero;
static volatile long *offset = &zero;

__attribute__((constructor)) static void map_offset(void) {
    int file = open(OFFSET_FILE, O_RDONLY);
    if (file < 0) return;
    offset = mmap(0, sizeof(long), PROT_READ, MAP_SHARED, file, 0);
    close(file);
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    REAL(clock_gettime);
    int result = real(clock, now);
    if (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE) now->tv_sec += *offset;
    return result;
}

time_t time(time_t *result) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (result) *result = now.tv_sec;
    return now.tv_sec;
}

int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *deadline) {
    REAL(pthread_cond_timedwait);
    struct timespec unshifted = *deadline;
    if (unshifted.tv_sec > 1000000000) unshifted.tv_sec -= *offset;
    return real(condition, mutex, &unshifted);
}

long syscall(long number, long a, long b, long c, long d, long e, long f) {
    REAL(syscall);
    struct timespec unshifted;
    if (number == SYS_futex && (b & FUTEX_CLOCK_REALTIME) && d) {
        unshifted = *(struct timespec *)d;
        unshifted.tv_sec -= *offset;
        d = (long)&unshifted;
    }
    return real(number, a, b, c, d, e, f);
}
"""


class ShiftedClock:
    """The clock of all processes that start with `environment`. Without a C compiler, the test is NOT RUN.

    Attributes:
        day: The number of days by which the clock is ahead.
    """

    def __init__(self, directory: Path) -> None:
        require_programs("cc", "as", "ld")
        self.day = 0.0
        self._file = directory / "clock"
        self._file.write_bytes(struct.pack("l", 0))
        library = directory / "clock.so"
        command = ["cc", "-shared", "-fPIC", "-O", f'-DOFFSET_FILE="{self._file}"', "-xc", "-", "-o"]
        subprocess.run([*command, str(library), "-ldl"], input=_LIBRARY, text=True, check=True)
        self.environment = {"LD_PRELOAD": str(library)}

    def go_to(self, day: float) -> None:
        """Move the clock of the running processes."""
        self.day = day
        with self._file.open("r+b") as file:
            file.write(struct.pack("l", int(day * DAY)))

    @staticmethod
    def day_of(timestamp: float) -> float:
        """Return the value of `day` at which the processes see a Unix time."""
        return (timestamp - time.time()) / DAY
