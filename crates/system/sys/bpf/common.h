// Definitions for all of migd's eBPF programs. sys::net::ebpf describes how they are built and loaded.
#pragma once

#include <stdbool.h>
#include <stddef.h>

#include <asm-generic/errno-base.h>
#include <linux/bpf.h>

#include <bpf/bpf_endian.h>
#include <bpf/bpf_helpers.h>

typedef __u8 u8;
typedef __u16 u16;
typedef __u32 u32;
typedef __u64 u64;

#define AF_INET 2
#define AF_INET6 10

#define INLINE static __always_inline
#define memcpy __builtin_memcpy

// A value from Loader::set. The verifier knows it, and removes the branches that it rules out.
#define CONSTANT const volatile

// A variable from Loader::share, which the process has mapped.
#define SHARED(name) name SEC(".bss." #name)

// A hash map. Loader::fill replaces its capacity.
#define HASH_MAP(name, key_type, value_type, capacity) \
    struct {                                           \
        __uint(type, BPF_MAP_TYPE_HASH);               \
        __uint(map_flags, BPF_F_NO_PREALLOC);          \
        __uint(max_entries, capacity);                 \
        __type(key, key_type);                         \
        __type(value, value_type);                     \
    } name SEC(".maps")

// A word of the kernel's memory, or 0 if it isn't mapped.
INLINE u64 kernel_word(u64 address)
{
    u64 word;
    bpf_probe_read_kernel(&word, sizeof(word), (void *)address);
    return word;
}

// A bit of a TCP socket's struct sock, by its position.
INLINE bool socket_bit(u64 socket, u32 bit)
{
    return kernel_word(socket + bit / 8) >> bit % 8 & 1;
}

// The address of a TCP socket, as a number on which the verifier allows arithmetic; otherwise 0.
INLINE u64 socket_address(struct bpf_sock *socket)
{
    void *pointer = socket ? bpf_skc_to_tcp_sock(socket) : NULL;
    return kernel_word((u64)&pointer);
}

// Some helpers require a GPL-compatible license. This is the only spelling of MIT that the kernel recognizes.
char LICENSE[] SEC("license") = "Dual MIT/GPL";
