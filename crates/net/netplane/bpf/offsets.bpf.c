// On the job's interfaces: translates between the numbers of a socket and those of its peer. See kernel/offsets.rs.

#include "packet.h"

enum { TSVAL = 2, TSECR = 6 };
enum { END = 0, NOP = 1, SACK = 5, TIMESTAMPS = 8, OPTION_BYTES_MAX = 40, SACK_EDGES_MAX = 8, EXTENSIONS_MAX = 4, ICMP_HEADER = 8 };

struct key {
    struct address remote;
    __be16 remote_port, local_port;
};

// The peer's numbers minus the socket's.
struct offsets {
    u32 send, receive, clock;
    u16 own_scale, known_scale; // the socket's window scale, and the one that the peer knows
};

HASH_MAP(table, struct key, struct offsets, 1 << 16);

struct {
    u32 removals;
} SHARED(control);

// Adds to a 32-bit field, and corrects the checksum that covers it.
INLINE void shift(struct __sk_buff *skb, u32 at, u32 by, u32 checksum_at)
{
    __be32 old;
    if (!by || !load(skb, at, &old))
        return;
    __be32 new = bpf_htonl(bpf_ntohl(old) + by);
    if (!store(skb, at, &new, 0))
        return;
    // An option may begin at an odd offset, where its bytes count swapped.
    if (at & 1)
        old = __builtin_bswap32(old), new = __builtin_bswap32(new);
    bpf_l4_csum_replace(skb, checksum_at, old, new, sizeof(new));
}

// The position of an option of at least 10 bytes, or 0.
static __noinline u32 find_option(struct __sk_buff *skb, const struct packet *packet, u8 kind)
{
    // This is in memory, where the verifier doesn't track it. It would otherwise follow every sequence of lengths.
    struct {
        volatile u32 padding, at;
    } __attribute__((aligned(8))) next = {.at = packet->transport_offset + sizeof(struct tcphdr)};
    u32 end = packet->transport_offset + 4 * packet->tcp.doff;
#pragma nounroll
    for (int i = 0; i < OPTION_BYTES_MAX && next.at + 10 <= end; i++) {
        u8 option[2];
        if (!load(skb, next.at, &option) || option[0] == END || (option[0] != NOP && option[1] < 2))
            return 0;
        if (option[0] == kind)
            return next.at;
        next.at += option[0] == NOP ? 1 : option[1];
    }
    return 0;
}

INLINE u32 checksum_position(const struct packet *packet)
{
    return packet->transport_offset + offsetof(struct tcphdr, check);
}

INLINE void shift_segment(struct __sk_buff *skb, const struct packet *packet, u32 sequence, u32 acknowledged)
{
    shift(skb, packet->transport_offset + offsetof(struct tcphdr, seq), sequence, checksum_position(packet));
    if (!packet->tcp.ack || !acknowledged)
        return;
    shift(skb, packet->transport_offset + offsetof(struct tcphdr, ack_seq), acknowledged, checksum_position(packet));
    u8 len;
    u32 at = find_option(skb, packet, SACK);
    if (!at || !load(skb, at + 1, &len))
        return;
    for (u32 edge = 0; edge < SACK_EDGES_MAX && 4 * edge + 6 <= len; edge++)
        shift(skb, at + 2 + 4 * edge, acknowledged, checksum_position(packet));
}

// `field` is the position of TSval or TSecr in their option.
INLINE void shift_timestamp(struct __sk_buff *skb, const struct packet *packet, u32 field, u32 by)
{
    u32 at = by ? find_option(skb, packet, TIMESTAMPS) : 0;
    if (at)
        shift(skb, at + field, by, checksum_position(packet));
}

INLINE void rescale_window(struct __sk_buff *skb, const struct packet *packet, const struct offsets *offsets)
{
    u32 window = (u32)bpf_ntohs(packet->tcp.window) << offsets->own_scale >> offsets->known_scale;
    __be16 new = bpf_htons(window > 0xffff ? 0xffff : window);
    if (new != packet->tcp.window && store(skb, packet->transport_offset + offsetof(struct tcphdr, window), &new, 0))
        bpf_l4_csum_replace(skb, checksum_position(packet), packet->tcp.window, new, sizeof(new));
}

// Skips the IPv6 extension headers that may precede a segment. Fails for a fragment without the segment's header.
INLINE bool find_transport(struct __sk_buff *skb, struct packet *packet)
{
    for (int i = 0; i < EXTENSIONS_MAX && !is_ipv4(packet); i++) {
        struct { u8 next, words; __be16 fragment; } header;
        u8 kind = packet->protocol;
        if (kind != IPPROTO_HOPOPTS && kind != IPPROTO_DSTOPTS && kind != IPPROTO_ROUTING && kind != IPPROTO_FRAGMENT)
            break;
        if (!load(skb, packet->transport_offset, &header) || (kind == IPPROTO_FRAGMENT && bpf_ntohs(header.fragment) >> 3))
            return false;
        packet->protocol = header.next;
        packet->transport_offset += kind == IPPROTO_FRAGMENT ? 8 : 8 + 8 * header.words;
    }
    return !(packet->fragment & IP_OFFSET);
}

INLINE bool load_tcp(struct __sk_buff *skb, struct packet *packet)
{
    struct tcphdr tcp;
    if (packet->protocol != IPPROTO_TCP || !load(skb, packet->transport_offset, &tcp))
        return false;
    packet->tcp = tcp;
    return true;
}

INLINE void forget(struct key *key)
{
    if (bpf_map_delete_elem(&table, key) == 0)
        __sync_fetch_and_add(&control.removals, 1);
}

// The kernel ignores an error unless the segment that it quotes is outstanding.
INLINE void shift_icmp_error(struct __sk_buff *skb, const struct packet *packet)
{
    u8 type;
    u32 start = packet->transport_offset;
    if (!load(skb, start, &type) || (is_ipv4(packet) ? type != 3 && type != 11 && type != 12 : type >= 128))
        return;
    struct packet quoted;
    __be16 ports[2];
    if (!parse_ip(skb, start + ICMP_HEADER, &quoted) || quoted.protocol != IPPROTO_TCP)
        return;
    if (!load(skb, quoted.transport_offset, &ports))
        return;
    struct offsets *offsets = bpf_map_lookup_elem(&table, &(struct key){quoted.destination, ports[1], ports[0]});
    if (offsets)
        shift(skb, quoted.transport_offset + offsetof(struct tcphdr, seq), -offsets->send, start + 2);
}

INLINE bool has_connection(struct __sk_buff *skb, const struct packet *packet)
{
    struct bpf_sock_tuple tuple = {};
    u32 size = socket_tuple(packet, packet->tcp.source, packet->tcp.dest, &tuple);
    struct bpf_sock *socket = bpf_skc_lookup_tcp(skb, &tuple, size, BPF_F_CURRENT_NETNS, 0);
    if (!socket)
        return false;
    bool is_connection = socket->state != BPF_TCP_LISTEN;
    bpf_sk_release(socket);
    return is_connection;
}

SEC("classifier")
int incoming(struct __sk_buff *skb)
{
    struct packet packet;
    if (skb->mark == MIGD_MARK || !parse_ip(skb, ETH_HLEN, &packet) || !find_transport(skb, &packet))
        return TC_ACT_UNSPEC;
    if (packet.protocol == (is_ipv4(&packet) ? IPPROTO_ICMP : IPPROTO_ICMPV6))
        shift_icmp_error(skb, &packet);
    if (!load_tcp(skb, &packet))
        return TC_ACT_UNSPEC;
    struct key key = {packet.source, packet.tcp.source, packet.tcp.dest};
    struct offsets *offsets = bpf_map_lookup_elem(&table, &key);
    if (offsets && !packet.tcp.syn) {
        shift_segment(skb, &packet, -offsets->receive, -offsets->send);
        shift_timestamp(skb, &packet, TSECR, -offsets->clock);
    } else if (offsets && !has_connection(skb, &packet)) {
        // The reset from a closed port must have the SYN's numbers.
        forget(&key);
    }
    return TC_ACT_UNSPEC;
}

SEC("classifier")
int outgoing(struct __sk_buff *skb)
{
    struct packet packet;
    if (skb->mark == MIGD_MARK || !parse_ip(skb, ETH_HLEN, &packet))
        return TC_ACT_UNSPEC;
    if (!find_transport(skb, &packet) || !load_tcp(skb, &packet))
        return TC_ACT_UNSPEC;
    struct key key = {packet.destination, packet.tcp.dest, packet.tcp.source};
    struct offsets *offsets = bpf_map_lookup_elem(&table, &key);
    if (offsets && packet.tcp.syn) {
        forget(&key);
    } else if (offsets) {
        shift_segment(skb, &packet, offsets->send, offsets->receive);
        shift_timestamp(skb, &packet, TSVAL, offsets->clock);
        rescale_window(skb, &packet, offsets);
    }
    return TC_ACT_UNSPEC;
}
