// Fills a pool of buffers with O_DIRECT, as a database does, and checks each before it is reused.
#include "busy.h"

enum { BLOCK = 256 << 10, BLOCKS = 16, BUFFERS = 128 };

static _Alignas(PAGE) char buffers[BUFFERS][BLOCK];
static char expected[BUFFERS];

static void set_up(void) {
    int file = open("file", O_WRONLY | O_CREAT | O_DIRECT, 0600);
    for (int block = 0; block < BLOCKS; block++) {
        memset(buffers[0], expected[0] = block, BLOCK);
        CHECK(write(file, buffers[0], BLOCK) == BLOCK);
    }
    CHECK(!close(file));
}

static void step(void) {
    int index = below(BUFFERS), file = open("file", O_RDONLY | O_DIRECT);
    expected[index] = below(BLOCKS);
    CHECK(pread(file, buffers[index], BLOCK, expected[index] * BLOCK) == BLOCK && !close(file));
    for (index = 0; index < BUFFERS; index++)
        for (int at = 0; at < BLOCK; at += PAGE) CHECK(buffers[index][at] == expected[index]);
}
