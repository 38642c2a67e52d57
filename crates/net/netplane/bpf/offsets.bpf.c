// On the job's eth0: translates between the sequence numbers of a socket and those of its peer. See kernel/offsets.rs.

#include "packet.h"

enum { END = 0, NOP = 1, SACK = 5, OPTION_BYTES_MAX = 40, SACK_EDGES_MAX = 8, EXTENSIONS_MAX = 4, ICMP_HEADER = 8 };

struct key {
    struct address remote;
    __be16 remote_port, local_port;
};

// The peer's numbers minus the socket's.
struct offsets {
    u32 send, receive;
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

INLINE void shift_segment(struct __sk_buff *skb, const struct packet *packet, u32 sequence, u32 acknowledged)
{
    u32 start = packet->transport_offset, checksum_at = start + offsetof(struct tcphdr, check);
    shift(skb, start + offsetof(struct tcphdr, seq), sequence, checksum_at);
    if (!packet->tcp.ack || !acknowledged)
        return;
    shift(skb, start + offsetof(struct tcphdr, ack_seq), acknowledged, checksum_at);
    u32 at = start + sizeof(struct tcphdr), end = start + 4 * packet->tcp.doff;
    for (int i = 0; i < OPTION_BYTES_MAX && at + 10 <= end; i++) {
        u8 option[2];
        if (!load(skb, at, &option) || option[0] == END || (option[0] != NOP && option[1] < 2))
            return;
        if (option[0] == SACK) {
            for (u32 edge = 0; edge < SACK_EDGES_MAX && 4 * edge + 6 <= option[1]; edge++)
                shift(skb, at + 2 + 4 * edge, acknowledged, checksum_at);
            return;
        }
        at += option[0] == NOP ? 1 : option[1];
    }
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
    if (!parse_ip(skb, ETH_HLEN, &packet) || !find_transport(skb, &packet))
        return TC_ACT_UNSPEC;
    if (packet.protocol == (is_ipv4(&packet) ? IPPROTO_ICMP : IPPROTO_ICMPV6))
        shift_icmp_error(skb, &packet);
    if (!load_tcp(skb, &packet))
        return TC_ACT_UNSPEC;
    struct key key = {packet.source, packet.tcp.source, packet.tcp.dest};
    struct offsets *offsets = bpf_map_lookup_elem(&table, &key);
    if (offsets && !packet.tcp.syn)
        shift_segment(skb, &packet, -offsets->receive, -offsets->send);
    // The reset from a closed port must have the SYN's numbers.
    else if (offsets && !has_connection(skb, &packet))
        forget(&key);
    return TC_ACT_UNSPEC;
}

SEC("classifier")
int outgoing(struct __sk_buff *skb)
{
    struct packet packet;
    if (!parse_ip(skb, ETH_HLEN, &packet) || !find_transport(skb, &packet) || !load_tcp(skb, &packet))
        return TC_ACT_UNSPEC;
    struct key key = {packet.destination, packet.tcp.dest, packet.tcp.source};
    struct offsets *offsets = bpf_map_lookup_elem(&table, &key);
    if (offsets && packet.tcp.syn)
        forget(&key);
    else if (offsets)
        shift_segment(skb, &packet, offsets->send, offsets->receive);
    return TC_ACT_UNSPEC;
}
