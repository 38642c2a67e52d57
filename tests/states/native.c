// States that Python can't set up. `native --list` lists them; `native NAME DIRECTORY` runs one as run.py does.

#define _GNU_SOURCE
#include <asm/ldt.h>
#include <asm/prctl.h>
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <sched.h>
#include <signal.h>
#include <spawn.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/auxv.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

static const char *directory;

static void mark(const char *name) {
    char path[4096];
    snprintf(path, sizeof path, "%s/%s", directory, name);
    close(open(path, O_CREAT | O_WRONLY, 0666));
}

static int is_marked(const char *name) {
    char path[4096];
    snprintf(path, sizeof path, "%s/%s", directory, name);
    return access(path, F_OK) == 0;
}

static void pause_ms(long ms) {
    struct timespec time = {ms / 1000, ms % 1000 * 1000000};
    // A raw system call works without the vDSO and in any thread.
    syscall(SYS_nanosleep, &time, NULL);
}

// Signals that the state is set up, and returns when the test wants it checked.
static void ready(void) {
    fflush(stdout);
    mark("ready");
    while (!is_marked("cue")) pause_ms(20);
    puts("--");
}

static void done(void) {
    fflush(stdout);
    mark("done");
    _exit(0);
}

static void *goes_on(void *first) {
    pthread_join(*(pthread_t *)first, NULL);
    ready();
    // The process still exists under its PID.
    printf("%d %d\n", getpid() != (int)syscall(SYS_gettid), kill(getpid(), 0));
    done();
    return NULL;
}

static void first_thread_that_ended(void) {
    static pthread_t first, other;
    first = pthread_self();
    pthread_create(&other, NULL, goes_on, &first);
    pthread_exit(NULL);
}

static void *opens(void *first) {
    pthread_join(*(pthread_t *)first, NULL);
    int file = open("/proc/self/task", O_RDONLY | O_DIRECTORY);
    int ends[2];
    if (pipe(ends) || write(ends[1], "waits", 5) != 5) abort();
    ready();
    char text[10] = "";
    printf("%zd %s %d\n", read(ends[0], text, 5), text, fcntl(file, F_GETFD));
    printf("%d\n", fork() ? (wait(NULL), 1) : (_exit(0), 0));
    done();
    return NULL;
}

static void first_thread_that_ended_with_files(void) {
    static pthread_t first, other;
    first = pthread_self();
    pthread_create(&other, NULL, opens, &first);
    pthread_exit(NULL);
}

// The child stays between vfork and exec, during which its parent can't be stopped.
static void vfork_before_exec(void) {
    pid_t watcher = fork();
    if (watcher == 0) {
        ready();
        fflush(stdout);
        _exit(0);
    }
    pid_t child = vfork();
    if (child == 0) {
        pause_ms(1500);
        execl("/bin/true", "true", NULL);
        _exit(127);
    }
    int status = -1;
    waitpid(child, &status, 0);
    waitpid(watcher, NULL, 0);
    printf("%d\n", status);
    done();
}

static void unmap(const char *name) {
    FILE *maps = fopen("/proc/self/maps", "r");
    char line[1000];
    unsigned long start = 0, end = 0, found = 0, found_end = 0;
    while (fgets(line, sizeof line, maps))
        if (strstr(line, name) && sscanf(line, "%lx-%lx", &start, &end) == 2) found = start, found_end = end;
    fclose(maps);
    if (found) printf("%d\n", munmap((void *)found, found_end - found));
}

static void without_vdso(void) {
    unmap("[vdso]");
    ready();
    struct timespec now;
    printf("%ld\n", syscall(SYS_clock_gettime, CLOCK_MONOTONIC, &now));
    FILE *maps = fopen("/proc/self/maps", "r");
    char line[1000];
    int seen = 0;
    while (fgets(line, sizeof line, maps)) seen |= strstr(line, "[vdso]") != NULL;
    printf("vdso %d\n", seen);
    done();
}

static void without_vdso_and_its_data(void) {
    unmap("[vdso]");
    unmap("[vvar]");
    unmap("[vvar_vclock]");
    ready();
    printf("%d\n", syscall(SYS_getpid) > 0);
    done();
}

static int in_memory(void *word) {
    while (*(volatile int *)word == 0) pause_ms(5);
    *(volatile int *)word = 2;
    return 7;
}

// A process that shares its parent's address space, as with LinuxThreads and posix_spawn.
static void process_with_the_same_memory(void) {
    static int word;
    char *stack = mmap(NULL, 65536, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    pid_t child = clone(in_memory, stack + 65536, CLONE_VM | SIGCHLD, &word);
    ready();
    word = 1;
    int status = 0;
    waitpid(child, &status, 0);
    printf("%d %d\n", word, WEXITSTATUS(status));
    done();
}

static void *holds(void *mutex) {
    pthread_mutex_lock(mutex);
    return NULL;
}

static void robust_mutex_whose_owner_ended(void) {
    pthread_mutexattr_t kind;
    pthread_mutexattr_init(&kind);
    pthread_mutexattr_setrobust(&kind, PTHREAD_MUTEX_ROBUST);
    pthread_mutex_t dead, held;
    pthread_mutex_init(&dead, &kind);
    pthread_mutex_init(&held, &kind);
    pthread_t thread;
    pthread_create(&thread, NULL, holds, &dead);
    pthread_join(thread, NULL);
    pthread_mutex_lock(&held);
    ready();
    printf("%d %d\n", pthread_mutex_lock(&dead) == EOWNERDEAD, pthread_mutex_trylock(&held) == EBUSY);
    done();
}

static void priority_inheritance_mutex(void) {
    pthread_mutexattr_t kind;
    pthread_mutexattr_init(&kind);
    pthread_mutexattr_setprotocol(&kind, PTHREAD_PRIO_INHERIT);
    static pthread_mutex_t mutex;
    pthread_mutex_init(&mutex, &kind);
    pthread_mutex_lock(&mutex);
    pthread_t thread;
    pthread_create(&thread, NULL, holds, &mutex);
    pause_ms(50);
    ready();
    printf("%d\n", pthread_mutex_unlock(&mutex));
    printf("%d\n", pthread_join(thread, NULL));
    done();
}

static void vector_registers(void) {
    float in[4] = {1.5f, 2.5f, 3.5f, 4.5f}, out[4];
    uint32_t control = 0x1f80 | 0x6000;
    __asm__ volatile("ldmxcsr %0" ::"m"(control));
    // No library calls between setting and reading the registers, which must survive the migration.
    fflush(stdout);
    mark("ready");
    char path[4096];
    snprintf(path, sizeof path, "%s/cue", directory);
    long result;
    struct timespec time = {0, 20000000};
    do {
        __asm__ volatile("movups %1, %%xmm15\n\t"
                         "mov $35, %%eax\n\tmov %2, %%rdi\n\txor %%esi, %%esi\n\tsyscall\n\t"
                         "movups %%xmm15, %0"
                         : "=m"(out)
                         : "m"(in), "r"(&time)
                         : "rax", "rdi", "rsi", "rcx", "r11", "xmm15", "memory");
        result = access(path, F_OK);
    } while (result != 0);
    __asm__ volatile("stmxcsr %0" : "=m"(control));
    printf("--\n%g %g %g %g %x\n", out[0], out[1], out[2], out[3], control & 0x6000);
    done();
}

// Strict seccomp mode allows only read, write, exit and sigreturn.
static void strict_seccomp(void) {
    int there[2], back[2];
    if (pipe(there) || pipe(back)) abort();
    pid_t child = fork();
    if (child == 0) {
        char text[2];
        syscall(SYS_write, back[1], prctl(PR_SET_SECCOMP, 1) ? "no" : "in", 2);
        syscall(SYS_read, there[0], text, 2);
        syscall(SYS_write, back[1], text, 2);
        syscall(SYS_exit, 3);
    }
    char text[3] = "";
    printf("%zd %s\n", read(back[0], text, 2), text);
    ready();
    int status = 0;
    printf("%zd\n", write(there[1], "on", 2));
    printf("%zd %s\n", read(back[0], text, 2), text);
    waitpid(child, &status, 0);
    printf("%x\n", status);
    done();
}

static __thread int own = 5;

static void *has_own(void *barrier) {
    own = 9;
    pthread_barrier_wait(barrier);
    pthread_barrier_wait(barrier);
    return (void *)(long)own;
}

static void thread_local_data(void) {
    pthread_barrier_t barrier;
    pthread_barrier_init(&barrier, NULL, 2);
    pthread_t thread;
    pthread_create(&thread, NULL, has_own, &barrier);
    pthread_barrier_wait(&barrier);
    ready();
    pthread_barrier_wait(&barrier);
    void *result;
    pthread_join(thread, &result);
    printf("%d %ld\n", own, (long)result);
    done();
}

static void *sleeps(void *unused) {
    for (;;) pause();
    return unused;
}

static void thread_that_is_cancelled(void) {
    pthread_t thread;
    pthread_create(&thread, NULL, sleeps, NULL);
    ready();
    void *result;
    printf("%d\n", pthread_cancel(thread));
    pthread_join(thread, &result);
    printf("%d\n", result == PTHREAD_CANCELED);
    done();
}

static void tsc_disabled(void) {
    // PR_SET_TSC: reading the time stamp counter raises SIGSEGV.
    printf("%d\n", prctl(PR_SET_TSC, PR_TSC_SIGSEGV));
    ready();
    int mode = 0;
    prctl(PR_GET_TSC, &mode);
    prctl(PR_SET_TSC, PR_TSC_ENABLE);
    printf("%d\n", mode);
    done();
}

static void speculation_control(void) {
    printf("%d\n", prctl(PR_SET_SPECULATION_CTRL, PR_SPEC_STORE_BYPASS, PR_SPEC_DISABLE, 0, 0));
    int before = prctl(PR_GET_SPECULATION_CTRL, PR_SPEC_STORE_BYPASS, 0, 0, 0);
    ready();
    printf("%d\n", before == prctl(PR_GET_SPECULATION_CTRL, PR_SPEC_STORE_BYPASS, 0, 0, 0));
    done();
}

static volatile char selector;
static volatile int dispatched;

static void on_dispatch(int number) {
    (void)number;
    selector = SYSCALL_DISPATCH_FILTER_ALLOW;
    dispatched++;
}

// Syscall user dispatch, which Wine uses for the system calls of Windows programs.
static void calls_that_are_dispatched(void) {
    signal(SIGSYS, on_dispatch);
    printf("%d\n", prctl(PR_SET_SYSCALL_USER_DISPATCH, PR_SYS_DISPATCH_ON, 0, 0, &selector));
    ready();
    selector = SYSCALL_DISPATCH_FILTER_BLOCK;
    syscall(SYS_getpid);
    selector = SYSCALL_DISPATCH_FILTER_ALLOW;
    printf("%d\n", dispatched);
    done();
}

// A child spins in user space while syscall user dispatch is on.
static void busy_while_calls_are_dispatched(void) {
    volatile char *shared = mmap(NULL, 1, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    if (fork() == 0) {
        signal(SIGSYS, on_dispatch);
        prctl(PR_SET_SYSCALL_USER_DISPATCH, PR_SYS_DISPATCH_ON, 0, 0, &selector);
        selector = SYSCALL_DISPATCH_FILTER_BLOCK;
        for (*shared = 1; *shared == 1;) __builtin_ia32_pause();
        syscall(SYS_getpid);
        _exit(dispatched);
    }
    while (*shared == 0) pause_ms(1);
    ready();
    *shared = 2;
    int status = 0;
    wait(&status);
    printf("%x\n", status);
    done();
}

static void segment_of_its_own(void) {
    static int word = 4711;
    struct user_desc wanted = {.entry_number = 1, .base_addr = 0x1000, .limit = 0xfff, .seg_32bit = 1, .useable = 1};
    printf("%ld\n", syscall(SYS_modify_ldt, 1, &wanted, sizeof wanted));
    syscall(SYS_arch_prctl, ARCH_SET_GS, &word);
    ready();
    uint64_t table[2] = {0};
    syscall(SYS_modify_ldt, 0, table, sizeof table);
    int read;
    __asm__ volatile("movl %%gs:0, %0" : "=r"(read));
    printf("%lx %d\n", table[1], read);
    done();
}

static char *guarded;
static volatile long faults, traps;

static void on_fault(int number, siginfo_t *info, void *context) {
    (void)context;
    if (number == SIGTRAP && info->si_code == SI_KERNEL) {
        traps++;
    } else if (number == SIGSEGV && info->si_addr == guarded) {
        mprotect(guarded, 1, PROT_READ | PROT_WRITE);
        faults++;
    } else {
        _exit(3);
    }
}

// Language runtimes use faults like this for safepoints and write barriers.
static void faults_all_the_time(void) {
    volatile char *shared = mmap(NULL, 1, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    for (int child = 0; child < 2; child++) {
        if (fork() != 0) continue;
        struct sigaction action = {.sa_sigaction = on_fault, .sa_flags = SA_SIGINFO};
        sigaction(SIGSEGV, &action, NULL);
        sigaction(SIGTRAP, &action, NULL);
        guarded = mmap(NULL, 1, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
        long rounds = 0;
        for (; !*shared; rounds++) {
            *(volatile char *)guarded = 1;
            mprotect(guarded, 1, PROT_NONE);
            __asm__ volatile("int3");
        }
        _exit(faults != rounds || traps != rounds);
    }
    ready();
    *shared = 1;
    for (int status; wait(&status) > 0;) printf("%x\n", status);
    done();
}

static void autodisarm_signal_stack(void) {
    static char memory[1 << 16];
    stack_t stack = {.ss_sp = memory, .ss_size = sizeof memory, .ss_flags = (int)(1u << 31)};
    printf("%d\n", sigaltstack(&stack, NULL));
    ready();
    sigaltstack(NULL, &stack);
    printf("%d %x\n", stack.ss_sp == memory, stack.ss_flags);
    done();
}

static const struct {
    const char *name;
    void (*run)(void);
} states[] = {
#define STATE(name) {#name, name}
    STATE(first_thread_that_ended),
    STATE(first_thread_that_ended_with_files),
    STATE(vfork_before_exec),
    STATE(without_vdso),
    STATE(without_vdso_and_its_data),
    STATE(process_with_the_same_memory),
    STATE(robust_mutex_whose_owner_ended),
    STATE(priority_inheritance_mutex),
    STATE(strict_seccomp),
    STATE(vector_registers),
    STATE(thread_local_data),
    STATE(thread_that_is_cancelled),
    STATE(tsc_disabled),
    STATE(speculation_control),
    STATE(calls_that_are_dispatched),
    STATE(busy_while_calls_are_dispatched),
    STATE(segment_of_its_own),
    STATE(faults_all_the_time),
    STATE(autodisarm_signal_stack),
};

int main(int count, char **arguments) {
    int is_list = count == 2 && strcmp(arguments[1], "--list") == 0;
    if (!is_list && count != 3) return 2;
    for (size_t index = 0; index < sizeof states / sizeof *states; index++) {
        if (is_list) {
            puts(states[index].name);
        } else if (strcmp(states[index].name, arguments[1]) == 0) {
            directory = arguments[2];
            states[index].run();
        }
    }
    return is_list ? 0 : 2;
}
