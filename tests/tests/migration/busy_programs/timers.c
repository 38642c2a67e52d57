// Waits in several threads and in every way. No wait may fail or end early.
#include "busy.h"

static void step(void) {
    int ms = 1 + below(20), file = -1;
    struct itimerspec time = {.it_value.tv_nsec = ms * MILLISECOND};
    struct sigevent event = {.sigev_notify = SIGEV_THREAD_ID, .sigev_signo = SIGUSR1, ._sigev_un._tid = gettid()};
    timer_t timer;
    sigset_t signals;
    CHECK(!sigemptyset(&signals) && !sigaddset(&signals, SIGUSR1) && !pthread_sigmask(SIG_BLOCK, &signals, NULL));
    int64_t start = now(), count;
    switch (below(7)) {
    case 0: CHECK(!nanosleep(&time.it_value, NULL)); break;
    case 1: CHECK(!poll(NULL, 0, ms)); break;
    case 2: CHECK(!pselect(0, NULL, NULL, NULL, &time.it_value, NULL)); break;
    case 3: CHECK(!epoll_wait(file = epoll_create1(0), &(struct epoll_event){0}, 1, ms)); break;
    case 4: CHECK(sigtimedwait(&signals, NULL, &time.it_value) < 0 && errno == EAGAIN); break;
    case 5:
        CHECK(!timerfd_settime(file = timerfd_create(CLOCK_MONOTONIC, 0), 0, &time, NULL));
        CHECK(read(file, &count, 8) == 8 && count == 1);
        break;
    default:
        CHECK(!timer_create(CLOCK_MONOTONIC, &event, &timer) && !timer_settime(timer, 0, &time, NULL));
        CHECK(sigwaitinfo(&signals, NULL) == SIGUSR1 && !timer_delete(timer));
    }
    CHECK(now() - start >= ms * MILLISECOND);
    CHECK(file < 0 || !close(file));
}

static void *keep_waiting(void *unused) {
    for (;;) step();
}

static void set_up(void) {
    for (int count = 0; count < 8; count++) CHECK(!pthread_create(&(pthread_t){0}, NULL, keep_waiting, NULL));
}
