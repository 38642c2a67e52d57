// The TUN device's filter during a flood: it passes known flows, and limits the rate of other TCP segments.

#include "flood.h"

enum { DROP = 0, PASS = 0x7fffffff };

// The intervals between two admitted packets of each kind, and the burst tolerance, in nanoseconds.
CONSTANT struct {
    u64 new, again, stray, burst;
} limits;

// The virtual scheduling algorithm of ITU-T I.371. It isn't atomic, so concurrent CPUs may admit one packet too many.
INLINE int limit(struct limiter *limiter, u64 interval_ns)
{
    u64 now_ns = bpf_ktime_get_ns(), due_ns = limiter->due_ns;
    if (due_ns > now_ns) {
        __sync_fetch_and_add(&limiter->dropped, 1);
        return DROP;
    }
    if (now_ns - due_ns > limits.burst)
        due_ns = now_ns - limits.burst;
    limiter->due_ns = due_ns + interval_ns;
    return PASS;
}

// Returns whether the SYN was there already. It sets four bits of one word (a blocked Bloom filter). With one bit,
// forged SYNs that look retransmitted would exhaust that limit.
INLINE bool remember_syn(u64 hash)
{
    // The bitmaps of flows use the low bits.
    hash >>= 20;
    u64 *words = flood.syns[hash / 64 % SYN_WORDS];
    u64 bits = bit(hash) | bit(hash >> 25) | bit(hash >> 31) | bit(hash >> 37);
    bool was_there = (words[0] & bits) == bits || (words[1] & bits) == bits;
    __sync_fetch_and_or(&words[flood.syn_generation % 2], bits);
    return was_there;
}

SEC("socket")
int filter_flood(struct __sk_buff *skb)
{
    struct packet packet;
    if (!parse_tcp(skb, 0, &packet))
        return is_whole_tcp(&packet) ? DROP : PASS;
    u64 hash = flow_hash(&packet);
    if (is_known(hash))
        return PASS;
    if (tcp_flags(&packet) != SYN)
        return limit(&flood.stray, limits.stray);
    return remember_syn(hash) ? limit(&flood.again, limits.again) : limit(&flood.new, limits.new);
}
