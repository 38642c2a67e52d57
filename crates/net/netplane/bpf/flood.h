// The state during a flood. filters/flood/mod.rs describes it.
#pragma once

#include "flow_hash.h"

#define FLOW_WORDS (1 << 16)
#define SYN_WORDS (1 << 19)

struct limiter {
    u64 due_ns, dropped;
};

struct {
    u64 syn_generation;
    __s64 unused_cookies;
    struct limiter new, again, stray;
    // Bitmaps in two generations.
    u64 flows[FLOW_WORDS][2], syns[SYN_WORDS][2];
} SHARED(flood);

INLINE u64 bit(u64 hash)
{
    return 1ULL << hash % 64;
}

INLINE bool is_known(u64 hash)
{
    u64 *words = flood.flows[hash / 64 % FLOW_WORDS];
    return (words[0] | words[1]) & bit(hash);
}

INLINE void make_known(u64 hash)
{
    for (int generation = 0; generation < 2; generation++)
        __sync_fetch_and_or(&flood.flows[hash / 64 % FLOW_WORDS][generation], bit(hash));
}
