// Most threads sleep through a migration, while the main thread wakes, signals, alters and replaces a few of them.
#include "busy.h"
#include <sched.h>
#include <semaphore.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/syscall.h>

enum { THREADS = 400, STACK = 32 * PAGE, FILL = 0x5a };

static struct sleeper {
    pthread_t thread;
    unsigned char *stack;
    sem_t wake, done;
    int tid, nice, queued, exits;
    long timeout_ms;
    char name[16];
} sleepers[THREADS];
static __thread struct sleeper *self;
static sigset_t blocked;

static void handle(int signal) { (void)signal, sem_post(&self->done); }

static int wait_for(sem_t *semaphore, long timeout_ms) {
    int64_t end = now() + timeout_ms * MILLISECOND;
    struct timespec time = {end / (1000 * MILLISECOND), end % (1000 * MILLISECOND)};
    int result = timeout_ms ? sem_clockwait(semaphore, CLOCK_MONOTONIC, &time) : sem_wait(semaphore);
    CHECK(!result || errno == EINTR || (errno == ETIMEDOUT && now() >= end));
    return result;
}

static void await(struct sleeper *sleeper) { CHECK(!wait_for(&sleeper->done, 50000)); }

// sched_getcpu reads the rseq area. A migration between the two calls makes them differ once.
static int has_current_cpu(void) {
    unsigned cpu = -1;
    for (int attempt = 0; attempt < 5; attempt++)
        if (!syscall(SYS_getcpu, &cpu, 0, 0) && (int)cpu == sched_getcpu()) return 1;
    return 0;
}

static void *serve(void *argument) {
    self = argument;
    self->tid = gettid();
    for (long slack = 1000; !self->exits; slack++) {
        char name[16];
        CHECK(!prctl(PR_SET_TIMERSLACK, slack) && !sem_post(&self->done));
        while (wait_for(&self->wake, self->timeout_ms)) {}
        CHECK(has_current_cpu() && gettid() == self->tid && prctl(PR_GET_TIMERSLACK) == slack);
        CHECK(!prctl(PR_GET_NAME, name) && !strcmp(name, self->name));
        CHECK(getpriority(PRIO_PROCESS, self->tid) == self->nice);
        while (sigtimedwait(&blocked, 0, &(struct timespec){0}) > 0) self->queued--;
        CHECK(!self->queued);
    }
    return 0;
}

static void start(struct sleeper *sleeper) {
    const long timeouts_ms[] = {0, 0, 1000000, 1 + below(5000)};
    pthread_attr_t attributes;
    *sleeper = (struct sleeper){.timeout_ms = timeouts_ms[below(4)], .nice = getpriority(PRIO_PROCESS, 0)};
    sleeper->stack = mmap(0, STACK, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    CHECK(!prctl(PR_GET_NAME, sleeper->name) && !sem_init(&sleeper->wake, 0, 0) && !sem_init(&sleeper->done, 0, 0));
    CHECK(!pthread_attr_init(&attributes) && !pthread_attr_setstack(&attributes, sleeper->stack, STACK));
    CHECK(!pthread_create(&sleeper->thread, &attributes, serve, sleeper));
    await(sleeper);
}

// The stack of the old thread is unmapped, or is reused for data that nothing may overwrite.
static void replace(struct sleeper *sleeper) {
    static unsigned char *reused[16];
    sleeper->exits = 1;
    CHECK(!sem_post(&sleeper->wake) && !pthread_join(sleeper->thread, 0));
    unsigned char **slot = &reused[below(16)], *old = sleeper->stack;
    start(sleeper);
    for (int at = 0; *slot && at < STACK; at++) CHECK((*slot)[at] == FILL);
    CHECK(!*slot || !munmap(*slot, STACK));
    *slot = below(2) ? memset(old, FILL, STACK) : 0;
    CHECK(*slot || !munmap(old, STACK));
}

static void set_up(void) {
    sigaddset(&blocked, SIGRTMIN);
    CHECK(!sigprocmask(SIG_BLOCK, &blocked, 0) && signal(SIGUSR1, handle) != SIG_ERR);
    for (int index = 0; index < THREADS; index++) start(&sleepers[index]);
}

// After each migration, which changes the inode of the PID namespace, every thread checks its state.
static void check_all_if_migrated(void) {
    static ino_t namespace;
    struct stat found;
    CHECK(!stat("/proc/self/ns/pid", &found));
    if (found.st_ino == namespace) return;
    namespace = found.st_ino;
    for (int index = 0; index < THREADS; index++) CHECK(!sem_post(&sleepers[index].wake));
    for (int index = 0; index < THREADS; index++) await(&sleepers[index]);
}

static void step(void) {
    struct sleeper *sleeper = &sleepers[below(THREADS / 2)];
    check_all_if_migrated();
    switch (below(6)) {
    case 0:
        CHECK(!sem_post(&sleeper->wake)), await(sleeper);
        break;
    case 1:
        CHECK(!pthread_kill(sleeper->thread, SIGUSR1)), await(sleeper);
        break;
    case 2:
        CHECK(!pthread_kill(sleeper->thread, SIGRTMIN)), sleeper->queued++;
        break;
    case 3:
        sprintf(sleeper->name, "%ld", below(1000000));
        CHECK(!pthread_setname_np(sleeper->thread, sleeper->name));
        break;
    case 4:
        CHECK(!setpriority(PRIO_PROCESS, sleeper->tid, sleeper->nice += sleeper->nice < 3));
        break;
    default:
        replace(sleeper);
    }
    usleep(5000);
}
