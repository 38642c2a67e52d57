// Parses IPv4 and IPv6 packets into one form.
#pragma once

#include "common.h"

#include <linux/if_ether.h>
#include <linux/if_packet.h>
#include <linux/in.h>
#include <linux/ip.h>
#include <linux/ipv6.h>
#include <linux/pkt_cls.h>
#include <linux/tcp.h>

// The mark by which one of migd's programs recognizes a packet from another, or from the shim.
#define MIGD_MARK 0x6d696764
#define LOOPBACK_IFINDEX 1

enum { IP_DF = 0x4000, IP_MF = 0x2000, IP_OFFSET = 0x1fff };
enum { SYN = 0x02, RST = 0x04, ACK = 0x10 };

// An IPv4 address is followed by zeros. The layout is that of struct bpf_redir_neigh.
struct address {
    u32 family;
    __be32 words[4];
};

struct packet {
    struct address source, destination;
    u32 ip_offset, transport_offset;
    u16 transport_len; // according to the IP header, and so without the frame's padding
    u16 fragment;      // IP_MF and IP_OFFSET; 0 for IPv6, whose extension headers count as protocols
    u8 protocol, hop_limit;
    struct tcphdr tcp; // after parse_tcp()
};

#define load(skb, offset, to) (bpf_skb_load_bytes(skb, offset, to, sizeof(*(to))) == 0)
#define store(skb, offset, from, flags) (bpf_skb_store_bytes(skb, offset, from, sizeof(*(from)), flags) == 0)

INLINE bool parse_ip(struct __sk_buff *skb, u32 offset, struct packet *packet)
{
    *packet = (struct packet){.ip_offset = offset};
    if (skb->protocol == bpf_htons(ETH_P_IP)) {
        struct iphdr ip;
        if (!load(skb, offset, &ip))
            return false;
        packet->source.family = packet->destination.family = AF_INET;
        packet->source.words[0] = ip.saddr;
        packet->destination.words[0] = ip.daddr;
        packet->transport_offset = offset + 4 * ip.ihl;
        packet->transport_len = bpf_ntohs(ip.tot_len) - 4 * ip.ihl;
        packet->fragment = bpf_ntohs(ip.frag_off) & (IP_MF | IP_OFFSET);
        packet->protocol = ip.protocol;
        packet->hop_limit = ip.ttl;
        return true;
    }
    struct ipv6hdr ip;
    if (skb->protocol != bpf_htons(ETH_P_IPV6) || !load(skb, offset, &ip))
        return false;
    packet->source.family = packet->destination.family = AF_INET6;
    memcpy(packet->source.words, &ip.saddr, sizeof(ip.saddr));
    memcpy(packet->destination.words, &ip.daddr, sizeof(ip.daddr));
    packet->transport_offset = offset + sizeof(ip);
    packet->transport_len = bpf_ntohs(ip.payload_len);
    packet->protocol = ip.nexthdr;
    packet->hop_limit = ip.hop_limit;
    return true;
}

INLINE bool is_ipv4(const struct packet *packet)
{
    return packet->source.family == AF_INET;
}

INLINE bool has_ip_options(const struct packet *packet)
{
    return is_ipv4(packet) && packet->transport_offset != packet->ip_offset + sizeof(struct iphdr);
}

INLINE bool is_whole_tcp(const struct packet *packet)
{
    return packet->protocol == IPPROTO_TCP && !packet->fragment;
}

// Fails for other protocols, fragments and truncated headers.
INLINE bool parse_tcp(struct __sk_buff *skb, u32 ip_offset, struct packet *packet)
{
    struct tcphdr tcp;
    if (!parse_ip(skb, ip_offset, packet) || !is_whole_tcp(packet) || !load(skb, packet->transport_offset, &tcp))
        return false;
    packet->tcp = tcp;
    return true;
}

// The segment's SYN, RST and ACK.
INLINE u8 tcp_flags(const struct packet *packet)
{
    return bpf_ntohl(tcp_flag_word(&packet->tcp)) >> 16 & (SYN | RST | ACK);
}

// Swaps the addresses and the ports.
INLINE void reverse(struct packet *packet)
{
    struct packet old = *packet;
    packet->source = old.destination;
    packet->destination = old.source;
    packet->tcp.source = old.tcp.dest;
    packet->tcp.dest = old.tcp.source;
}

// Fills in the tuple of the socket that receives the packet, and returns its size.
INLINE u32 socket_tuple(const struct packet *packet, __be16 source, __be16 dest, struct bpf_sock_tuple *tuple)
{
    if (is_ipv4(packet)) {
        tuple->ipv4 = (typeof(tuple->ipv4)){packet->source.words[0], packet->destination.words[0], source, dest};
        return sizeof(tuple->ipv4);
    }
    tuple->ipv6 = (typeof(tuple->ipv6)){.sport = source, .dport = dest};
    memcpy(tuple->ipv6.saddr, packet->source.words, sizeof(tuple->ipv6.saddr));
    memcpy(tuple->ipv6.daddr, packet->destination.words, sizeof(tuple->ipv6.daddr));
    return sizeof(tuple->ipv6);
}

INLINE bool is_equal(const struct address *one, const volatile struct address *other)
{
    u32 difference = one->family ^ other->family;
    for (int i = 0; i < 4; i++)
        difference |= one->words[i] ^ other->words[i];
    return difference == 0;
}

// The Internet checksum (RFC 1071) of `len` bytes, a multiple of four, and of a partial sum.
INLINE __sum16 checksum(void *bytes, u32 len, u32 sum)
{
    sum = bpf_csum_diff(NULL, 0, bytes, len, sum);
    sum = (sum & 0xffff) + (sum >> 16);
    return ~(sum + (sum >> 16));
}

struct network {
    u32 bits; // of the family and the prefix
    struct address address;
};

// A set of networks from Loader::networks.
#define NETWORKS(name)                        \
    struct {                                  \
        __uint(type, BPF_MAP_TYPE_LPM_TRIE);  \
        __uint(map_flags, BPF_F_NO_PREALLOC); \
        __uint(max_entries, 1);               \
        __type(key, struct network);          \
        __type(value, bool);                  \
    } name SEC(".maps")

INLINE bool contains(void *networks, const struct address *address)
{
    return bpf_map_lookup_elem(networks, &(struct network){8 * sizeof(*address), *address});
}
