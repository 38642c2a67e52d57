// Takes setsockopt(2) calls for some options in the kernel's place, and queues them.

#include "common.h"

#define OPTIONS 4
#define PAGE_SIZE 4096

enum { REJECT, ALLOW };

CONSTANT struct {
    u32 level, name, min, max;
} options[OPTIONS];

struct socket_state {
    u64 tag;
    u64 spilled[OPTIONS]; // the value plus one, or 0
};

// A call without a tag only wakes the consumer.
struct call {
    u64 tag, option, value;
};

struct {
    __uint(type, BPF_MAP_TYPE_SK_STORAGE);
    __uint(map_flags, BPF_F_NO_PREALLOC);
    __type(key, int);
    __type(value, struct socket_state);
} sockets SEC(".maps");

struct {
    __uint(type, BPF_MAP_TYPE_RINGBUF);
    __uint(max_entries, 16 * PAGE_SIZE);
} calls SEC(".maps");

volatile struct {
    u32 is_polled, has_spilled;
} SHARED(flags);

// The socket's lock orders its calls.
INLINE void queue(struct socket_state *socket, int option, u64 value)
{
    struct call call = {socket->tag, option, value};
    socket->spilled[option] = 0;
    if (bpf_ringbuf_output(&calls, &call, sizeof(call), BPF_RB_NO_WAKEUP) != 0) {
        socket->spilled[option] = value + 1;
        __sync_fetch_and_or(&flags.has_spilled, true);
    }
    // The flag is read last, so that the consumer can't miss a call.
    if (!flags.is_polled)
        bpf_ringbuf_output(&calls, &(struct call){}, sizeof(call), BPF_RB_FORCE_WAKEUP);
}

SEC("cgroup/setsockopt")
int take_option(struct bpf_sockopt *call)
{
    struct socket_state *socket = bpf_sk_storage_get(&sockets, call->sk, NULL, 0);
    for (int i = 0; socket && i < OPTIONS; i++) {
        if (call->level != options[i].level || call->optname != options[i].name)
            continue;
        u32 *value = call->optval;
        bool is_whole = (u32)call->optlen >= sizeof(*value) && (void *)(value + 1) <= call->optval_end;
        if (!is_whole || *value < options[i].min || *value > options[i].max) {
            bpf_set_retval(-EINVAL);
            return REJECT;
        }
        queue(socket, i, *value);
        // This length keeps the call from the kernel's own handler.
        call->optlen = -1;
        return ALLOW;
    }
    // Before Linux 6.5, a value of over a page fails unless its length is reset, which means "unchanged".
    if (call->optlen > PAGE_SIZE)
        call->optlen = 0;
    return ALLOW;
}
