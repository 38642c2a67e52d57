// The SYN cookies of netstack::CookieOffer, for both TCP engines. A packet is always one from the client.
//
//     sequence number:  tick (8 bits) | hash + index of the MSS (24 bits)
//     timestamp:        clock (26 bits) | 0 | SACK | window scale (4 bits)
#pragma once

#include "packet.h"
#include "siphash.h"

#define TICK_MS 64000
#define TICK_SHIFT 24
#define HASH_MASK 0xffffff
#define SIZES 4

enum { SCALE_MASK = 0xf, NO_SCALE = 0xf, SACK_BIT = 0x10, OPTION_BITS = 0x3f };

// The kind and the length of each TCP option.
enum { END, NOP, TWO_NOPS = 0x0101, MSS = 0x0204, SCALE = 0x0303, SACK = 0x0402, TIMESTAMPS = 0x080a };

// How many options are read, counting each NOP.
#define OPTIONS_MAX 12

struct options {
    u32 tsval, tsecr;
    u16 mss;
    u8 scale, has_sack, has_timestamps;
};

// A SYN-ACK in Linux's layout. It may end after the MSS, or after the timestamps.
struct syn_ack {
    struct tcphdr tcp;
    __be16 mss_option, mss, sack_option, timestamps_option;
    __be32 tsval, tsecr, scale_option;
};

// Overwrites the options that the segment has. Returns false if they are malformed or too many.
static __noinline bool parse_options(struct __sk_buff *skb, const struct packet *packet, struct options *options)
{
    // These are in memory, where the verifier doesn't track them. It would otherwise follow every sequence of lengths.
    struct {
        volatile u32 padding, at;
    } __attribute__((aligned(8))) next = {.at = packet->transport_offset + sizeof(packet->tcp)};
    u32 end = packet->transport_offset + 4 * packet->tcp.doff;
#pragma nounroll
    for (int i = 0; i < OPTIONS_MAX && next.at < end; i++) {
        u8 kind, len = 1;
        u32 value = next.at + 2;
        if (!load(skb, next.at, &kind) || (kind > NOP && !load(skb, next.at + 1, &len)))
            return false;
        if (kind == END)
            return true;
        next.at += len;
        if (next.at > end)
            return false;
        switch (kind << 8 | len) {
        case MSS:
            (void)load(skb, value, &options->mss);
            options->mss = bpf_ntohs(options->mss);
            break;
        case SCALE:
            if (!load(skb, value, &options->scale) || options->scale >= NO_SCALE) {
                options->scale = NO_SCALE;
                return false;
            }
            break;
        case SACK:
            options->has_sack = true;
            break;
        case TIMESTAMPS:
            options->has_timestamps = true;
            bpf_skb_load_bytes(skb, value, &options->tsval, 2 * sizeof(u32));
            options->tsval = bpf_ntohl(options->tsval);
            options->tsecr = bpf_ntohl(options->tsecr);
        }
    }
    return next.at == end;
}

INLINE __be32 scale_option(u8 scale)
{
    return bpf_htonl(NOP << 24 | SCALE << 8 | scale);
}

INLINE void hash_endpoint(struct siphash *hash, bool is_v6, const __be32 *address, __be16 port)
{
    siphash_write(hash, is_v6);
    siphash_write(hash, address[0] | (u64)address[1] << 32);
    if (is_v6)
        siphash_write(hash, address[2] | (u64)address[3] << 32);
    siphash_write(hash, bpf_ntohs(port));
}

// The function H of netstack::CookieOffer.
static __noinline u32 hash_flow(const volatile u64 *key, const struct packet *packet, __be16 local_port,
                                __be16 remote_port, u64 extra)
{
    struct siphash hash = siphash_new(key[0], key[1]);
    hash_endpoint(&hash, !is_ipv4(packet), packet->destination.words, local_port);
    hash_endpoint(&hash, !is_ipv4(packet), packet->source.words, remote_port);
    siphash_write(&hash, extra);
    return siphash_finish(&hash);
}

// `irs` is the client's initial sequence number.
INLINE u32 cookie_hash(const volatile u64 *key, const struct packet *packet, u32 irs, u8 tick)
{
    return hash_flow(key, packet, packet->tcp.dest, packet->tcp.source, (u64)irs << 32 | tick);
}

// Encodes the largest of the ascending `sizes` that the client accepts, or the first.
INLINE __be32 make_cookie(u32 hash, u8 tick, const volatile u16 *sizes, u16 client_mss)
{
    for (int i = 1; i < SIZES; i++)
        hash += sizes[i] <= client_mss;
    return bpf_htonl((u32)tick << TICK_SHIFT | (hash & HASH_MASK));
}

INLINE u8 echoed_tick(const struct packet *ack)
{
    return (bpf_ntohl(ack->tcp.ack_seq) - 1) >> TICK_SHIFT;
}

// The index of the MSS in the cookie that an ACK returns. The cookie is genuine if that is below SIZES.
INLINE u32 echoed_size(const volatile u64 *key, const struct packet *ack)
{
    u32 hash = cookie_hash(key, ack, bpf_ntohl(ack->tcp.seq) - 1, echoed_tick(ack));
    return (bpf_ntohl(ack->tcp.ack_seq) - 1 - hash) & HASH_MASK;
}

// The timestamp clock towards the client.
INLINE u32 timestamp_clock(const volatile u64 *key, const struct packet *packet, u32 now_ms)
{
    return hash_flow(key, packet, 0, 0, 0) + now_ms;
}

// The latest timestamp, up to the clock's, that encodes these options.
INLINE __be32 make_timestamp(u32 clock, u8 scale, bool has_sack)
{
    u32 options = scale | (has_sack ? SACK_BIT : 0);
    return bpf_htonl(((clock - options) & ~OPTION_BITS) | options);
}
