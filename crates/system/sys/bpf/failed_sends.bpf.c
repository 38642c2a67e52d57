// Records the processes whose send on a socket fails with one error.

#include "common.h"

#define SLOTS 256

CONSTANT int errno;
typeof(u32[SLOTS]) SHARED(pids);

SEC("raw_tp/sock_send_length")
int note_send(struct bpf_raw_tracepoint_args *context)
{
    int result = context->args[1];
    if (result == -errno) {
        u32 pid = bpf_get_current_pid_tgid() >> 32;
        pids[pid % SLOTS] = pid;
    }
    return 0;
}
