// On a job's interfaces: replaces the kernel's SYN cookies with the stack's, and accepts those that return.

#include "cookie.h"
#include "handshake.h"

#define NS_PER_MS 1000000ULL
#define SYN_SLOTS 2048

volatile struct {
    u64 ahead_ns;     // the stack's clock minus CLOCK_MONOTONIC, wrapping
    u64 last_sent_ns; // on that clock; 0 if no cookie was sent
    u64 cookie_key[2], timestamp_key[2];
    u16 sizes[2][SIZES]; // for IPv4 and IPv6
    u64 scale;
} SHARED(stack);

// Recent SYNs, because a SYN-ACK lacks the client's MSS and window scale. Each is read and written as one word.
union syn {
    struct {
        u32 seq;
        u16 mss, scale;
    };
    u64 word;
};
static volatile u64 syns[SYN_SLOTS];

// Without the kernel's function, the net thread completes each handshake.
struct handshake {
    struct address source, destination;
    struct tcphdr tcp;
    struct bpf_tcp_req_attrs attributes;
};

struct {
    __uint(type, BPF_MAP_TYPE_RINGBUF);
    __uint(max_entries, 1 << 18);
} handshakes SEC(".maps");

// Those handshakes, by their acknowledgment numbers. Their further segments would meanwhile draw a reset.
HASH_MAP(pending, u32, u8, 1 << 13);

INLINE u64 now_ns(void)
{
    return bpf_ktime_get_ns() + stack.ahead_ns;
}

INLINE struct bpf_sock *find_socket(struct __sk_buff *skb, const struct packet *packet)
{
    struct bpf_sock_tuple tuple = {};
    u32 size = socket_tuple(packet, packet->tcp.source, packet->tcp.dest, &tuple);
    return bpf_skc_lookup_tcp(skb, &tuple, size, BPF_F_CURRENT_NETNS, 0);
}

// The segment's checksum is computed later.
INLINE void replace_cookie(struct __sk_buff *skb, const struct packet *reversed)
{
    struct syn_ack header = {};
    u64 len = 4 * reversed->tcp.doff;
    barrier_var(len);
    if (len < sizeof(header.tcp))
        return;
    if (len > sizeof(header))
        len = sizeof(header);
    if (bpf_skb_load_bytes(skb, reversed->transport_offset, &header, len) != 0)
        return;

    u64 now_ms = (stack.last_sent_ns = now_ns()) / NS_PER_MS;
    u8 tick = now_ms / TICK_MS;
    u32 irs = bpf_ntohl(header.tcp.ack_seq) - 1, hash = cookie_hash(stack.cookie_key, reversed, irs, tick);
    u32 clock = timestamp_clock(stack.timestamp_key, reversed, now_ms);
    union syn syn = {.word = syns[irs % SYN_SLOTS]};
    // If another SYN has taken the slot, this one counts as having had no options.
    if (syn.seq != irs)
        syn = (union syn){.scale = NO_SCALE};
    if (bpf_ntohl(header.scale_option) >> 8 != (NOP << 16 | SCALE))
        syn.scale = NO_SCALE;
    else
        header.scale_option = syn.scale == NO_SCALE ? TWO_NOPS << 16 | TWO_NOPS : scale_option(stack.scale);
    if (header.timestamps_option == bpf_htons(TIMESTAMPS))
        header.tsval = make_timestamp(clock, syn.scale, header.sack_option == bpf_htons(SACK));
    header.tcp.seq = make_cookie(hash, tick, stack.sizes[!is_ipv4(reversed)], syn.mss);
    bpf_skb_store_bytes(skb, reversed->transport_offset, &header, len, 0);
}

SEC("classifier")
int outgoing(struct __sk_buff *skb)
{
    struct packet packet;
    // A SYN-ACK with a cookie has no socket.
    if (skb->sk || !parse_tcp(skb, ETH_HLEN, &packet) || has_ip_options(&packet) || tcp_flags(&packet) != (SYN | ACK))
        return TC_ACT_UNSPEC;
    reverse(&packet);
    // A packet that the job forwards or translates has no listener with its addresses.
    struct bpf_sock *listener = find_socket(skb, &packet);
    if (listener) {
        bpf_sk_release(listener);
        replace_cookie(skb, &packet);
    }
    return TC_ACT_UNSPEC;
}

INLINE void remember_syn(struct __sk_buff *skb, const struct packet *packet)
{
    struct options client = {.scale = NO_SCALE};
    parse_options(skb, packet, &client);
    union syn syn = {.seq = bpf_ntohl(packet->tcp.seq), .mss = client.mss, .scale = client.scale};
    syns[syn.seq % SYN_SLOTS] = syn.word;
}

INLINE bool awaits_connection(struct __sk_buff *skb, const struct packet *ack)
{
    struct bpf_sock *socket = find_socket(skb, ack);
    if (!socket)
        return false;
    bool awaits = socket->state == BPF_TCP_LISTEN || socket->state == BPF_TCP_NEW_SYN_RECV;
    bpf_sk_release(socket);
    return awaits;
}

INLINE int accept_cookie(struct __sk_buff *skb, const struct packet *ack)
{
    u64 now_ms = now_ns() / NS_PER_MS;
    u8 age = now_ms / TICK_MS - echoed_tick(ack);
    if (age > 1 || now_ms > stack.last_sent_ns / NS_PER_MS + 2 * TICK_MS)
        return TC_ACT_UNSPEC;
    u32 size = echoed_size(stack.cookie_key, ack), number = bpf_ntohl(ack->tcp.ack_seq);
    if (size >= SIZES) {
        bool is_pending = !has_function && bpf_map_lookup_elem(&pending, &number) && awaits_connection(skb, ack);
        return is_pending ? TC_ACT_SHOT : TC_ACT_UNSPEC;
    }

    struct bpf_tcp_req_attrs attributes = {.mss = stack.sizes[!is_ipv4(ack)][size]};
    u32 clock = timestamp_clock(stack.timestamp_key, ack, now_ms);
    struct options client = {};
    parse_options(skb, ack, &client);
    if (client.has_timestamps) {
        attributes.tstamp_ok = true;
        attributes.rcv_tsval = client.tsval;
        attributes.rcv_tsecr = clock;
        attributes.sack_ok = (client.tsecr & SACK_BIT) != 0;
        attributes.wscale_ok = (client.tsecr & SCALE_MASK) != NO_SCALE;
    }
    if (attributes.wscale_ok) {
        attributes.snd_wscale = client.tsecr & SCALE_MASK;
        attributes.rcv_wscale = stack.scale;
    }
    if (!has_function) {
        if (!awaits_connection(skb, ack))
            return TC_ACT_UNSPEC;
        struct handshake handshake = {ack->source, ack->destination, ack->tcp, attributes};
        bool is_new = bpf_map_update_elem(&pending, &number, &(u8){0}, BPF_NOEXIST) == 0;
        if (is_new && bpf_ringbuf_output(&handshakes, &handshake, sizeof(handshake), 0) != 0)
            bpf_map_delete_elem(&pending, &number);
        return TC_ACT_SHOT;
    }
    struct bpf_sock *socket = find_socket(skb, ack);
    if (socket) {
        complete_handshake(skb, socket, &attributes);
        bpf_sk_release(socket);
    }
    return TC_ACT_UNSPEC;
}

SEC("classifier")
int incoming(struct __sk_buff *skb)
{
    struct packet packet;
    if (skb->mark == MIGD_MARK || !parse_tcp(skb, ETH_HLEN, &packet) || has_ip_options(&packet))
        return TC_ACT_UNSPEC;
    if (tcp_flags(&packet) == SYN)
        remember_syn(skb, &packet);
    else if (tcp_flags(&packet) == ACK && stack.last_sent_ns)
        return accept_cookie(skb, &packet);
    else if (tcp_flags(&packet) == (RST | ACK) && !has_function)
        bpf_map_delete_elem(&pending, &(u32){bpf_ntohl(packet.tcp.ack_seq)});
    return TC_ACT_UNSPEC;
}
