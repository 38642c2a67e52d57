// Sets up, changes and checks the state that its argument names. It prints a line after each of these steps, and
// waits for a byte before the next.
#define _GNU_SOURCE
#include <fcntl.h>
#include <linux/membarrier.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <unistd.h>

#define CASE(name, set_up, change, check) \
    if (!strcmp(arguments[1], name)) { set_up; next(); change; next(); puts((check) ? "kept" : name); _exit(fflush(stdout)); }

static char text[1 << 16], *page;
static int number;
static stack_t stack;
static sigset_t signals;
static struct sigaction action;
static struct rlimit limit;
static struct itimerval timer;

static void next(void) {
    if (write(1, "\n", 1) != 1 || read(0, text, 1) != 1) _exit(1);
}

static void put(const char *path, const char *value) { write(open(path, O_WRONLY), value, strlen(value)); }

static int contains(const char *path, const char *value) {
    fread(text, 1, sizeof text - 1, fopen(path, "r"));
    return strstr(text, value) != NULL;
}

// It doesn't return, because rt_sigreturn(2) would reveal the change.
static void one_shot(int signal) {
    next();
    sigaction(signal, NULL, &action);
    puts(action.sa_handler == SIG_DFL ? "kept" : "one-shot");
    _exit(fflush(stdout));
}

int main(int count, char **arguments) {
    page = mmap(NULL, 4096, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    sigaddset(&signals, SIGUSR1);

    // These stay idle.
    CASE("handler", signal(SIGUSR1, one_shot); signal(SIGCHLD, SIG_IGN), ,
         signal(SIGUSR1, SIG_DFL) == one_shot && signal(SIGCHLD, SIG_DFL) == SIG_IGN)
    CASE("barrier", syscall(SYS_membarrier, MEMBARRIER_CMD_REGISTER_PRIVATE_EXPEDITED, 0, 0), ,
         !syscall(SYS_membarrier, MEMBARRIER_CMD_PRIVATE_EXPEDITED, 0, 0))
    CASE("memory", , *page = 7, *page == 7)
    CASE("name", , put("/proc/self/comm", "a) b"), !prctl(PR_GET_NAME, text) && !strcmp(text, "a) b"))
    CASE("slack", , put("/proc/self/timerslack_ns", "12345"), prctl(PR_GET_TIMERSLACK) == 12345)
    CASE("score", , put("/proc/self/oom_score_adj", "321"), contains("/proc/self/oom_score_adj", "321"))
    CASE("pending", , sigprocmask(SIG_BLOCK, &signals, NULL); kill(getpid(), SIGUSR1),
         !sigpending(&signals) && sigismember(&signals, SIGUSR1))
    CASE("lock", , dup2(open("/dev/shm/lock", O_CREAT | O_RDWR, 0600), 9); lockf(9, F_LOCK, 0),
         contains("/proc/self/fdinfo/9", "POSIX"))
    // The parent makes this change.
    CASE("limit", , , !getrlimit(RLIMIT_NOFILE, &limit) && limit.rlim_cur == 99)

    // These don't.
    CASE("action", signal(SIGUSR1, one_shot), signal(SIGUSR1, SIG_DFL), signal(SIGUSR1, SIG_DFL) == SIG_DFL)
    CASE("one-shot", sysv_signal(SIGUSR1, one_shot), kill(getpid(), SIGUSR1), 0)
    CASE("running-timer", alarm(1000), , !getitimer(ITIMER_REAL, &timer) && timer.it_value.tv_sec < 999)
    CASE("new-timer", , alarm(1000), alarm(0) > 0)
    CASE("stack", , sigaltstack(&(stack_t){text, 0, sizeof text}, NULL), !sigaltstack(NULL, &stack) && stack.ss_sp == text)
    CASE("heap", , page = sbrk(100), (char *)syscall(SYS_brk, 0) == page + 100)
    CASE("subreaper", , prctl(PR_SET_CHILD_SUBREAPER, 1), !prctl(PR_GET_CHILD_SUBREAPER, &number) && number)
    CASE("advice", , madvise(page, 4096, MADV_WIPEONFORK), contains("/proc/self/smaps", " wf"))
    return 1;
}
