// Selects the TUN queue of a packet.

#include "flow_hash.h"

#define QUEUE_BITS 8
#define BUCKETS (1 << 13)
#define BUCKET_ENTRIES 8

// An entry is a flow's hash, with its low bits replaced by the number of its queue.
typeof(u64[BUCKETS][BUCKET_ENTRIES]) SHARED(table);

SEC("socket")
int select_queue(struct __sk_buff *skb)
{
    struct packet packet;
    if (!parse_tcp(skb, 0, &packet))
        return 0;
    u64 hash = flow_hash(&packet) >> QUEUE_BITS;
    for (int i = 0; i < BUCKET_ENTRIES; i++) {
        u64 entry = table[hash % BUCKETS][i];
        if (entry >> QUEUE_BITS == hash)
            return entry % (1 << QUEUE_BITS);
    }
    return 0;
}
