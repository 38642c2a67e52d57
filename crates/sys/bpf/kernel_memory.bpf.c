// Copies the kernel's memory on request. The programs return 0 or a negative errno.

#include "common.h"

#define RECORDS 128
#define RECORD_WORDS 32

struct {
    u64 count, len;
    u64 task; // the caller's struct task_struct
    // Each starts as an address, and is replaced by the memory there.
    u64 records[RECORDS][RECORD_WORDS];
} SHARED(request);

SEC("raw_tp")
int read_records(void *context)
{
    u64 count = request.count, len = request.len;
    request.task = bpf_get_current_task();
    if (len > sizeof(request.records[0]))
        return -E2BIG;
    long errors = 0;
    for (u64 i = 0; i < RECORDS && i < count; i++)
        errors |= bpf_probe_read_kernel(request.records[i], len, (void *)request.records[i][0]);
    return errors ? -EFAULT : 0;
}

// Reads one record, which may take the room of all.
SEC("raw_tp")
int read_range(void *context)
{
    u64 len = request.len;
    if (len > sizeof(request.records))
        return -E2BIG;
    return bpf_probe_read_kernel(request.records, len, (void *)request.records[0][0]);
}
