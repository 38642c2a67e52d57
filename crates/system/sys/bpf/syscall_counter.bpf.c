// Counts the system calls of the processes that have an entry.

#include "common.h"

#include <asm/ptrace.h>

#define NUMBERS 512

CONSTANT bool is_ignored[NUMBERS];
HASH_MAP(counts, u32, u64, 1 << 14); // by PID

SEC("raw_tp/sys_exit")
int count_call(struct bpf_raw_tracepoint_args *context)
{
    u64 *count = bpf_map_lookup_elem(&counts, &(u32){bpf_get_current_pid_tgid() >> 32});
    if (!count)
        return 0;
    struct pt_regs *registers = (void *)context->args[0];
    // `syscall` copies the return address to RCX. `int 0x80` doesn't, and its numbers mean other calls.
    if (kernel_word((u64)&registers->rcx) == kernel_word((u64)&registers->rip)) {
        u64 number = kernel_word((u64)&registers->orig_rax);
        if (number < NUMBERS && is_ignored[number])
            return 0;
    }
    __sync_fetch_and_add(count, 1);
    return 0;
}
