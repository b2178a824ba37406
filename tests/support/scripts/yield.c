/*
 * An LD_PRELOAD library for mongod that skips most calls to sched_yield.
 *
 * conda-forge builds MongoDB 8.0 with WiredTiger's diagnostic mode, which yields in every B-tree
 * search to provoke races. When all cores are busy, each yield gives up a time slice, and bulk
 * writes take about a hundred times as long. Release builds do not contain these calls.
 */
#include <sys/syscall.h>
#include <unistd.h>

/* Some calls still yield, so that a thread in a spin loop lets the lock holder run. */
#define CALLS_PER_YIELD 512

int sched_yield(void) {
    static _Thread_local unsigned calls;
    return ++calls % CALLS_PER_YIELD == 0 ? syscall(SYS_sched_yield) : 0;
}
