// Keeps replacing children, which check the memory that they inherited and may execute a program.
#include "busy.h"

enum { CHILDREN = 4, BYTES = 1 << 20 };

static struct child {
    pid_t pid;
    int status;
} children[CHILDREN];
static char memory[BYTES];

static void set_up(void) {}

static void step(void) {
    struct child *child = &children[below(CHILDREN)];
    int status, parent = getpid(), executes = !below(4);
    if (child->pid) CHECK(waitpid(child->pid, &status, 0) == child->pid && status == child->status << 8);
    child->status = executes ? 0 : 2 + below(100);
    memset(memory, child->status, BYTES);
    CHECK((child->pid = fork()) >= 0);
    if (child->pid) return;
    CHECK(!usleep(below(20000)) && getppid() == parent);
    for (int at = 0; at < BYTES; at += PAGE) CHECK(memory[at] == child->status);
    if (executes) CHECK(!execl("/bin/true", "true", NULL));
    _exit(child->status);
}
