// Copies and drops the packets that one UDP socket sends.

#include "packet.h"

enum { DROP, PASS };

CONSTANT u64 cookie;
CONSTANT __be16 port;

struct {
    u32 len, segment_size;
    u8 bytes[1 << 17];
} SHARED(caught);

// Runs in both directions.
SEC("cgroup/skb")
int intercept(struct __sk_buff *skb)
{
    if (skb->ingress_ifindex) {
        // The kernel loops a multicast or broadcast packet back before the egress hook.
        __be16 source;
        bool is_copy = skb->pkt_type == PACKET_LOOPBACK && load(skb, sizeof(struct iphdr), &source) && source == port;
        return is_copy ? DROP : PASS;
    }
    if (bpf_get_socket_cookie(skb) != cookie)
        return PASS;
    // This arithmetic shows the verifier that the length is neither 0 nor too large.
    caught.len = (skb->len - 1) % sizeof(caught.bytes) + 1;
    caught.segment_size = skb->gso_size;
    bpf_skb_load_bytes(skb, 0, caught.bytes, caught.len);
    return DROP;
}
