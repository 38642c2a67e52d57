// Keeps replacing pipes, FIFOs, event counters and files, each of which holds a number.
#include "busy.h"

enum { SLOTS = 16 };
enum kind { PIPE, FIFO, COUNTER, MEMORY, NAMED, DELETED, KINDS };

static struct slot {
    int reader, writer;
    uint64_t number;
} slots[SLOTS];

static void set_up(void) {}

static void step(void) {
    int index = below(SLOTS), ends[2];
    struct slot *slot = &slots[index];
    char name[] = {'a' + index, 0};
    uint64_t number;
    if (slot->number) {
        CHECK(read(slot->reader, &number, 8) == 8 && number == slot->number);
        CHECK(fcntl(slot->reader, F_GETFD) == 0 && fcntl(slot->writer, F_GETFD) == FD_CLOEXEC);
        CHECK(!close(slot->reader) && !close(slot->writer) && (!unlink(name) || errno == ENOENT));
    }
    enum kind kind = below(KINDS);
    if (kind == FIFO) CHECK(!mkfifo(name, 0600));
    if (kind == PIPE) {
        CHECK(!pipe(ends));
    } else {
        ends[0] = kind == COUNTER ? eventfd(0, 0) : kind == MEMORY ? memfd_create(name, 0) : open(name, O_RDWR | O_CREAT, 0600);
        ends[1] = dup(ends[0]);
    }
    if (kind == DELETED) CHECK(!unlink(name));
    *slot = (struct slot){ends[0], ends[1], 1 + random()};
    CHECK(!fcntl(slot->writer, F_SETFD, FD_CLOEXEC) && write(slot->writer, &slot->number, 8) == 8);
    if (kind >= MEMORY) CHECK(lseek(slot->reader, -8, SEEK_CUR) == 0);
    CHECK(!usleep(below(300)));
}
