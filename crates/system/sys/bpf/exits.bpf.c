// Remembers in which PID namespace each process was that has recently exited.

#include "common.h"

// The watcher's PID namespace is at most this far below the initial one.
#define LEVELS_MAX 4
// sizeof(struct upid)
#define UPID_BYTES 16

CONSTANT u32 own_namespace;
// The offsets of the kernel's members.
CONSTANT u32 thread_pid_at, level_at, numbers_at, inode_at;

// From a PID in the watcher's namespace to the child of that namespace which contains the process.
struct {
    __uint(type, BPF_MAP_TYPE_LRU_HASH);
    __uint(max_entries, 1 << 15);
    __type(key, u32);
    __type(value, u32);
} namespaces SEC(".maps");

INLINE u32 namespace_of(u64 upid)
{
    return kernel_word(kernel_word(upid + 8) + inode_at);
}

SEC("raw_tp/sched_process_exit")
int note_exit(void *context)
{
    u64 ids = bpf_get_current_pid_tgid();
    if ((u32)ids != ids >> 32)
        return 0;
    u64 pid = kernel_word(bpf_get_current_task() + thread_pid_at);
    u32 depth = kernel_word(pid + level_at);
    for (u32 level = 0; level <= LEVELS_MAX && level <= depth; level++) {
        u64 upid = pid + numbers_at + level * UPID_BYTES;
        if (namespace_of(upid) != own_namespace)
            continue;
        u32 number = kernel_word(upid), child = namespace_of(upid + UPID_BYTES);
        if (level < depth)
            bpf_map_update_elem(&namespaces, &number, &child, BPF_ANY);
        else
            bpf_map_delete_elem(&namespaces, &number);
        break;
    }
    return 0;
}
