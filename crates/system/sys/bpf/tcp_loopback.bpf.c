// At the loopback interface's ingress: blocks TCP on request, and acts on the packets that the shim injects.

#include "handshake.h"
#include "packet.h"

enum action { NONE, DELIVER, PROBE, ACCEPT };

struct {
    u32 is_blocked;
    enum action action; // for the next injected packet; the program clears it
    u32 socket_state;   // of the socket that the packet was for
    struct bpf_tcp_req_attrs attributes;
} SHARED(control);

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
