// At the TUN device's egress: turns the SYNs for one flooded listener into SYN-ACKs.
//
// The SYN-ACK has the length of its SYN, and its checksum is derived from the SYN's. That is correct with and without
// checksum offload, and a corrupt SYN gets a corrupt response.

#include "cookie.h"
#include "flood.h"

CONSTANT u32 tun;
CONSTANT struct address address;
CONSTANT __be16 port;

// The listener's netstack::CookieOffer.
CONSTANT u64 cookie_key[2], timestamp_key[2];
CONSTANT u16 sizes[SIZES], default_mss, mss, window;
CONSTANT u8 scale, ttl, tos;

NETWORKS(clients);
NETWORKS(excluded);

volatile struct {
    u32 responds, tick, clock_ms;
} SHARED(stack);

// The zeros after the options end their list.
union header {
    u8 bytes[64];
    struct syn_ack fields;
};

INLINE bool write_ip_header(struct __sk_buff *skb, const struct packet *syn)
{
    if (is_ipv4(syn)) {
        struct iphdr ip = {
            .version = 4,
            .ihl = sizeof(ip) / 4,
            .tos = tos,
            .tot_len = bpf_htons(sizeof(ip) + syn->transport_len),
            .frag_off = bpf_htons(IP_DF),
            .ttl = ttl,
            .protocol = IPPROTO_TCP,
            .saddr = syn->destination.words[0],
            .daddr = syn->source.words[0],
        };
        ip.check = checksum(&ip, sizeof(ip), 0);
        return store(skb, 0, &ip, BPF_F_RECOMPUTE_CSUM);
    }
    struct ipv6hdr ip = {
        .version = 6,
        .priority = tos >> 4,
        .flow_lbl = {tos << 4},
        .payload_len = bpf_htons(syn->transport_len),
        .nexthdr = IPPROTO_TCP,
        .hop_limit = ttl,
    };
    memcpy(&ip.saddr, syn->destination.words, sizeof(ip.saddr));
    memcpy(&ip.daddr, syn->source.words, sizeof(ip.daddr));
    return store(skb, 0, &ip, BPF_F_RECOMPUTE_CSUM);
}

// Replaces the packet's headers, and lets the TUN device receive it as if the job had sent it.
INLINE int send_back(struct __sk_buff *skb, const struct packet *syn, union header *new)
{
    union header old = {};
    // This arithmetic shows the verifier that the length is neither 0 nor too large.
    u32 at = syn->transport_offset, len = (syn->transport_len - 1U) % sizeof(old) + 1;
    if (bpf_skb_load_bytes(skb, at, &old, len) != 0)
        return TC_ACT_UNSPEC;
    if (!write_ip_header(skb, syn) || bpf_skb_store_bytes(skb, at, new, len, 0) != 0)
        return TC_ACT_SHOT;
    u32 difference = bpf_csum_diff((void *)&old, len, (void *)new, len, 0);
    bpf_l4_csum_replace(skb, at + offsetof(struct tcphdr, check), 0, difference, 0);
    __sync_fetch_and_add(&flood.unused_cookies, 1);
    return bpf_redirect(tun, BPF_F_INGRESS);
}

INLINE int respond(struct __sk_buff *skb, const struct packet *syn)
{
    struct options client = {.mss = default_mss, .scale = NO_SCALE};
    if (!parse_options(skb, syn, &client) || (client.has_timestamps && syn->transport_len < sizeof(struct syn_ack)))
        return TC_ACT_UNSPEC;
    u32 irs = bpf_ntohl(syn->tcp.seq), tick = stack.tick;
    union header header = {};
    struct syn_ack *response = &header.fields;
    response->tcp = (struct tcphdr){
        .source = syn->tcp.dest,
        .dest = syn->tcp.source,
        .seq = make_cookie(cookie_hash(cookie_key, syn, irs, tick), tick, sizes, client.mss),
        .ack_seq = bpf_htonl(irs + 1),
        .doff = syn->tcp.doff,
        .syn = true,
        .ack = true,
        .window = bpf_htons(window),
        .check = syn->tcp.check,
    };
    response->mss_option = bpf_htons(MSS);
    response->mss = bpf_htons(mss);
    if (client.has_timestamps) {
        u32 clock = timestamp_clock(timestamp_key, syn, stack.clock_ms);
        response->sack_option = bpf_htons(client.has_sack ? SACK : TWO_NOPS);
        response->timestamps_option = bpf_htons(TIMESTAMPS);
        response->tsval = make_timestamp(clock, client.scale, client.has_sack);
        response->tsecr = bpf_htonl(client.tsval);
        response->scale_option = client.scale == NO_SCALE ? END : scale_option(scale);
    }
    return send_back(skb, syn, &header);
}

SEC("classifier")
int send_cookie(struct __sk_buff *skb)
{
    struct packet packet;
    if (!parse_tcp(skb, 0, &packet) || has_ip_options(&packet))
        return TC_ACT_UNSPEC;
    u64 flow = flow_hash(&packet);
    if (packet.tcp.dest != port || !is_equal(&packet.destination, &address) || is_known(flow))
        return TC_ACT_UNSPEC;

    // The flood filter must pass a genuine cookie. The stack checks its age.
    if (tcp_flags(&packet) == ACK && echoed_size(cookie_key, &packet) < SIZES) {
        make_known(flow);
        __sync_fetch_and_add(&flood.unused_cookies, -1);
        return TC_ACT_UNSPEC;
    }
    bool has_data = packet.tcp.fin || packet.transport_len != 4 * packet.tcp.doff || skb->gso_size;
    if (tcp_flags(&packet) != SYN || has_data || !stack.responds)
        return TC_ACT_UNSPEC;
    if (contains(&excluded, &packet.source) || !contains(&clients, &packet.source))
        return TC_ACT_UNSPEC;
    return respond(skb, &packet);
}
