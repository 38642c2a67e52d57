// Changes a directory and lists it in small pieces. Each entry must appear exactly once.
#include "busy.h"

enum { NAMES = 100 };

static char exists[NAMES];

static void set_up(void) {}

static void step(void) {
    _Alignas(struct dirent64) char buffer[256];
    char seen[NAMES] = {0};
    int index = below(NAMES), directory = open(".", O_RDONLY);
    sprintf(buffer, "%d", index);
    CHECK((exists[index] ^= 1) ? !mknod(buffer, 0600, 0) : !unlink(buffer));
    for (long bytes; (bytes = getdents64(directory, buffer, sizeof buffer));) {
        CHECK(bytes > 0 && !usleep(200));
        for (long at = 0; at < bytes;) {
            struct dirent64 *entry = (void *)(buffer + at);
            if (entry->d_name[0] != '.') seen[atoi(entry->d_name)]++;
            at += entry->d_reclen;
        }
    }
    CHECK(!memcmp(seen, exists, NAMES) && !close(directory) && !usleep(below(10000)));
}
