// Sends bursts of numbered signals to a child, which returns them. Each must arrive once, and in order.
#include "busy.h"

static pid_t child;
static sigset_t signals;
static int sent, received;

static void echo(int signal, siginfo_t *info, void *context) {
    CHECK(info->si_pid == getppid() && info->si_int == received++);
    CHECK(!sigqueue(info->si_pid, signal, info->si_value));
}

static void set_up(void) {
    CHECK(!sigaction(SIGRTMIN, &(struct sigaction){.sa_sigaction = echo, .sa_flags = SA_SIGINFO}, NULL));
    CHECK((child = fork()) >= 0);
    while (!child) pause();
    CHECK(!sigaddset(&signals, SIGRTMIN) && !sigprocmask(SIG_BLOCK, &signals, NULL));
}

static void step(void) {
    for (int left = below(50); left; left--) CHECK(!sigqueue(child, SIGRTMIN, (union sigval){sent++}));
    CHECK(!usleep(below(200)));
    for (siginfo_t info; received < sent; received++)
        CHECK(sigwaitinfo(&signals, &info) == SIGRTMIN && info.si_pid == child && info.si_int == received);
}
