// Reports where a CPU keeps its copy of a per-CPU variable.

#include "common.h"

struct {
    __uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
    __uint(max_entries, 1);
    __type(key, u32);
    __type(value, u64);
} variable SEC(".maps");

struct {
    u64 cpu;
    u64 map;  // the address of the struct bpf_array
    u64 copy; // 0 if there is no such CPU
} SHARED(request);

SEC("raw_tp")
int locate(void *context)
{
    request.map = (u64)&variable;
    request.copy = (u64)bpf_map_lookup_percpu_elem(&variable, &(u32){0}, request.cpu);
    return 0;
}
