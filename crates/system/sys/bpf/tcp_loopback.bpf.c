// Blocks TCP on the loopback interface on request, and acts on the packets that the shim injects there.

#include "handshake.h"
#include "packet.h"

enum action { NONE, DELIVER, PROBE, ACCEPT };

struct {
    u32 is_blocked;
    enum action action; // for the next injected packet; the program clears it
    u32 socket_state;   // of the socket that the packet was for
    struct bpf_tcp_req_attrs attributes;
    u32 awaited_port, awaited_ack; // of the SYN-ACK to catch; the program clears the port
    u8 syn_ack[60];
} SHARED(control);

// The member of a SO_REUSEPORT group that gets the injected handshakes.
struct {
    __uint(type, BPF_MAP_TYPE_SOCKMAP);
    __uint(max_entries, 1);
    __type(key, u32);
    __type(value, u64);
} chosen SEC(".maps");

INLINE int probe_or_accept(struct __sk_buff *skb)
{
    struct packet packet;
    struct bpf_sock_tuple tuple = {};
    control.socket_state = BPF_TCP_CLOSE;
    if (!parse_tcp(skb, ETH_HLEN, &packet))
        return TC_ACT_SHOT;
    u32 size = socket_tuple(&packet, packet.tcp.source, packet.tcp.dest, &tuple);
    struct bpf_sock *socket = bpf_skc_lookup_tcp(skb, &tuple, size, BPF_F_CURRENT_NETNS, 0);
    if (!socket)
        return TC_ACT_SHOT;
    control.socket_state = socket->state;
    bool is_accepted = control.action == ACCEPT && complete_handshake(skb, socket, &control.attributes);
    bpf_sk_release(socket);
    return is_accepted ? TC_ACT_UNSPEC : TC_ACT_SHOT;
}

// At the loopback interface's ingress.
SEC("classifier")
int loopback(struct __sk_buff *skb)
{
    if (skb->mark == MIGD_MARK) {
        int verdict = control.action == DELIVER ? TC_ACT_UNSPEC : probe_or_accept(skb);
        barrier();
        control.action = NONE;
        return verdict;
    }
    struct packet packet;
    bool is_blocked = control.is_blocked && parse_ip(skb, ETH_HLEN, &packet) && packet.protocol == IPPROTO_TCP;
    return is_blocked ? TC_ACT_SHOT : TC_ACT_UNSPEC;
}

// At the egress of each interface: takes the response to an injected SYN.
SEC("classifier")
int catch_syn_ack(struct __sk_buff *skb)
{
    struct packet packet;
    if (!control.awaited_port || !parse_tcp(skb, ETH_HLEN, &packet) || tcp_flags(&packet) != (SYN | ACK))
        return TC_ACT_UNSPEC;
    if (bpf_ntohs(packet.tcp.dest) != control.awaited_port || bpf_ntohl(packet.tcp.ack_seq) != control.awaited_ack)
        return TC_ACT_UNSPEC;
    u64 len = 4 * packet.tcp.doff;
    barrier_var(len);
    if (len < sizeof(packet.tcp))
        return TC_ACT_UNSPEC;
    // The verifier of Linux 6.1 doesn't follow one comparison for both bounds.
    barrier_var(len);
    if (len > sizeof(control.syn_ack))
        return TC_ACT_UNSPEC;
    bpf_skb_load_bytes(skb, packet.transport_offset, control.syn_ack, len);
    barrier();
    control.awaited_port = 0;
    return TC_ACT_SHOT;
}

SEC("sk_lookup")
int choose_listener(struct bpf_sk_lookup *request)
{
    struct bpf_sock *listener = bpf_map_lookup_elem(&chosen, &(u32){0});
    if (listener) {
        if (listener->src_port == request->local_port)
            bpf_sk_assign(request, listener, BPF_SK_LOOKUP_F_NO_REUSEPORT);
        bpf_sk_release(listener);
    }
    return SK_PASS;
}
