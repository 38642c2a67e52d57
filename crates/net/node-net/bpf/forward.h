// Forwards packets along the node's routes, past its firewall.
#pragma once

#include "packet.h"

#include <linux/udp.h>

// The metrics of migd's routes, which metrics.rs describes.
CONSTANT u32 announced_metric, own_metric, proxy_metric, remote_metric;

// The offset of the IP header on the program's device.
CONSTANT u32 ip_offset;

NETWORKS(jobs);
// The indexes of the devices through which packets may leave along any route.
HASH_MAP(exits, u32, bool, 1);

enum routes { TO_JOBS, TO_JOBS_AND_EXITS };

// Fails also if `len` exceeds the route's MTU. The input device must have forwarding enabled, so it is always `lo`.
INLINE bool find_route(struct __sk_buff *skb, struct address from, struct address to, u16 len,
                       struct bpf_fib_lookup *route)
{
    __builtin_memset(route, 0, sizeof(*route));
    route->family = to.family;
    route->ifindex = LOOPBACK_IFINDEX;
    route->tot_len = len;
    memcpy(route->ipv6_src, from.words, sizeof(from.words));
    memcpy(route->ipv6_dst, to.words, sizeof(to.words));
    long result = bpf_fib_lookup(skb, route, sizeof(*route), 0);
    return result == BPF_FIB_LKUP_RET_SUCCESS || result == BPF_FIB_LKUP_RET_NO_NEIGH;
}

INLINE bool leads_to_local_job(const struct bpf_fib_lookup *route)
{
    return route->rt_metric == announced_metric || route->rt_metric == own_metric;
}

// The packet's length on the wire. For a GSO packet, that is the length of one segment.
INLINE u32 wire_len(struct __sk_buff *skb, const struct packet *packet)
{
    if (!skb->gso_size)
        return skb->len - packet->ip_offset;
    struct tcphdr tcp;
    bool is_tcp = packet->protocol == IPPROTO_TCP && load(skb, packet->transport_offset, &tcp);
    u32 transport_header = is_tcp ? 4 * tcp.doff : sizeof(struct udphdr);
    return packet->transport_offset - packet->ip_offset + transport_header + skb->gso_size;
}

INLINE bool set_hop_limit(struct __sk_buff *skb, const struct packet *packet, u8 limit)
{
    if (!is_ipv4(packet))
        return store(skb, packet->ip_offset + offsetof(struct ipv6hdr, hop_limit), &limit, BPF_F_RECOMPUTE_CSUM);
    __be16 old = bpf_htons(packet->hop_limit << 8), new = bpf_htons(limit << 8);
    bpf_l3_csum_replace(skb, packet->ip_offset + offsetof(struct iphdr, check), old, new, sizeof(new));
    // skb->csum needs no update: the change of the header's checksum cancels that of the TTL.
    return store(skb, packet->ip_offset + offsetof(struct iphdr, ttl), &limit, 0);
}

// Returns TC_ACT_UNSPEC if the packet has no such route.
INLINE int forward(struct __sk_buff *skb, const struct packet *packet, enum routes routes)
{
    struct bpf_fib_lookup route;
    if (!find_route(skb, packet->source, packet->destination, wire_len(skb, packet), &route))
        return TC_ACT_UNSPEC;
    if (!leads_to_local_job(&route) && !(routes == TO_JOBS_AND_EXITS && bpf_map_lookup_elem(&exits, &route.ifindex))) {
        if (route.rt_metric != proxy_metric && route.rt_metric != remote_metric)
            return TC_ACT_UNSPEC;
        // Two nodes may briefly route the job to each other, so the packet must not loop forever.
        if (packet->hop_limit <= 1 || !set_hop_limit(skb, packet, packet->hop_limit - 1))
            return TC_ACT_UNSPEC;
    }
    // bpf_redirect_neigh() expects an Ethernet header, but ignores its content.
    if (packet->ip_offset == 0 && bpf_skb_change_head(skb, ETH_HLEN, 0) != 0)
        return TC_ACT_UNSPEC;
    struct bpf_redir_neigh next_hop = {.nh_family = route.family};
    memcpy(next_hop.ipv6_nh, route.ipv6_dst, sizeof(route.ipv6_dst));
    return bpf_redirect_neigh(route.ifindex, &next_hop, sizeof(next_hop), 0);
}
