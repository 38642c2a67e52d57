// Rewrites its memory at full speed, between system calls that a stop could disturb.
// It prints "pass N" after the first full pass that follows its Nth SIGUSR1, and exits with a message if anything is wrong.
#define _GNU_SOURCE
#include <pthread.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/random.h>
#include <time.h>
#include <unistd.h>

enum { PAGES = 4096, WORDS = 512, MESSAGE = 256 << 10 };

static uint64_t memory[PAGES][WORDS];
static int ends[2];
static volatile sig_atomic_t requests;

static void require(int condition, const char *what) {
    if (!condition) {
        printf("wrong: %s\n", what);
        exit(1);
    }
}

static void request(int signal) { requests += signal == SIGUSR1; }

static void *drain(void *unused) {
    static char buffer[MESSAGE];
    for (;;) require(read(ends[0], buffer, sizeof buffer) > 0, "read");
    return unused;
}

static void *wait_for_requests(void *signals) {
    pthread_sigmask(SIG_UNBLOCK, signals, NULL);
    for (;;) pause();
    return NULL;
}

int main(void) {
    sigset_t signals;
    sigemptyset(&signals);
    sigaddset(&signals, SIGUSR1);
    signal(SIGUSR1, request);
    pthread_sigmask(SIG_BLOCK, &signals, NULL);
    for (int page = 0; page < PAGES; page++) {
        require(getrandom(memory[page], sizeof memory[page], 0) > 0, "getrandom");
        memory[page][0] = 0;
    }
    pthread_t thread;
    require(!pipe(ends) && !pthread_create(&thread, NULL, drain, NULL), "setup");
    require(!pthread_create(&thread, NULL, wait_for_requests, &signals), "setup");
    int epoll = epoll_create1(0), answered = -1;
    for (uint64_t pass = 0;; pass++) {
        int seen = requests;
        for (int page = 0; page < PAGES; page++) {
            require(memory[page][0]++ == pass, "memory");
            if (page % 64 == 0) require(write(ends[1], memory[page], MESSAGE) == MESSAGE, "a short write");
            if (page % 32 == 0) require(!nanosleep(&(struct timespec){.tv_nsec = 1000}, NULL), "nanosleep");
        }
        require(epoll_wait(epoll, &(struct epoll_event){0}, 1, 1) == 0, "epoll_wait");
        if (answered < seen) {
            printf("pass %d\n", answered = seen);
            fflush(stdout);
        }
    }
}
