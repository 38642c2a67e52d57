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
    request.task = bpf_get_current_task();
    for (u64 i = 0; i < RECORDS && i < request.count; i++) {
        // This is checked for each call, because the verifier of Linux 6.1 loses the bounds of a spilled variable.
        u64 len = request.len;
        if (len > sizeof(request.records[i]))
            return -E2BIG;
        if (bpf_probe_read_kernel(request.records[i], len, (void *)request.records[i][0]) != 0)
            return -EFAULT;
    }
    return 0;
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
