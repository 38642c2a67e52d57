// A keyed hash of a TCP segment's addresses and ports. filters/flow_hash.rs computes the same.
#pragma once

#include "packet.h"

CONSTANT u64 seed;

INLINE u64 mix(u64 hash, __be32 word)
{
    hash = (hash ^ bpf_ntohl(word)) * 0x9e3779b97f4a7c15;
    return hash ^ hash >> 32;
}

INLINE u64 flow_hash(const struct packet *packet)
{
    u64 hash = seed;
    if (is_ipv4(packet)) {
        hash = mix(mix(hash, packet->source.words[0]), packet->destination.words[0]);
    } else {
        for (int i = 0; i < 4; i++)
            hash = mix(hash, packet->source.words[i]);
        for (int i = 0; i < 4; i++)
            hash = mix(hash, packet->destination.words[i]);
    }
    return mix(hash, packet->tcp.source | (u32)packet->tcp.dest << 16);
}
