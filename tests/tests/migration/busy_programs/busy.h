// The frame of a busy program, which defines set_up() and step(). Its argument is the seed.
// It prints a line after every few steps, and exits with a message as soon as a result is wrong.
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/timerfd.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#define CHECK(condition) \
    ((condition) ? (void)0 : (dprintf(1, "wrong: line %d: %s (%m)\n", __LINE__, #condition), _exit(1)))

enum { PAGE = 4096, MILLISECOND = 1000000 };

static void set_up(void), step(void);

static long below(long bound) { return random() % bound; }

static int64_t now(void) {
    struct timespec time;
    CHECK(!clock_gettime(CLOCK_MONOTONIC, &time));
    return time.tv_sec * 1000 * MILLISECOND + time.tv_nsec;
}

int main(int count, char **arguments) {
    CHECK(count == 2);
    srandom(atoi(arguments[1]));
    set_up();
    for (;;) {
        for (int64_t start = now(); now() - start < 30 * MILLISECOND;) step();
        dprintf(1, "correct\n");
    }
}
