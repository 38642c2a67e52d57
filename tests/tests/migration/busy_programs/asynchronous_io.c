// Keeps direct reads and writes of native AIO in progress, as a database does, and checks each buffer that it has read.
#include "busy.h"

#include <linux/aio_abi.h>
#include <sys/syscall.h>

enum { BLOCK = 64 << 10, BLOCKS = 64 };

// Each block of the file has a buffer, and at most one request.
static _Alignas(PAGE) char buffers[BLOCKS][BLOCK];
static char expected[BLOCKS], is_busy[BLOCKS];
static struct iocb requests[BLOCKS];
static aio_context_t contexts[2];
static int file;

static void set_up(void) {
    file = open("file", O_RDWR | O_CREAT | O_DIRECT, 0600);
    CHECK(write(file, buffers, sizeof(buffers)) == sizeof(buffers));
    CHECK(!syscall(SYS_io_setup, BLOCKS, &contexts[0]) && !syscall(SYS_io_setup, 1000, &contexts[1]));
}

static void step(void) {
    int index = below(BLOCKS), writes = below(2);
    if (!is_busy[index]) {
        memset(buffers[index], writes ? ++expected[index] : ~expected[index], BLOCK);
        struct iocb *request = &requests[index];
        *request = (struct iocb){.aio_data = index, .aio_lio_opcode = writes ? IOCB_CMD_PWRITE : IOCB_CMD_PREAD,
                                 .aio_fildes = file, .aio_buf = (long)buffers[index], .aio_nbytes = BLOCK,
                                 .aio_offset = index * BLOCK};
        CHECK(syscall(SYS_io_submit, contexts[index % 2], 1, &request) == 1);
        is_busy[index] = 1;
        return;
    }
    struct io_event event;
    CHECK(syscall(SYS_io_getevents, contexts[index % 2], 1, 1, &event, NULL) == 1);
    CHECK(event.data < BLOCKS && is_busy[event.data] && event.obj == (long)&requests[event.data] && event.res == BLOCK);
    is_busy[event.data] = 0;
    for (int at = 0; at < BLOCK; at += PAGE) CHECK(buffers[event.data][at] == expected[event.data]);
}
