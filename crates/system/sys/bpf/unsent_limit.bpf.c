// Gives a namespace's new listeners a TCP_NOTSENT_LOWAT. See kernel_tcp/unsent_limit.rs.

#include "common.h"

enum { SOL_TCP = 6, TCP_NOTSENT_LOWAT = 25 };

CONSTANT u64 namespace; // the address of its struct net
CONSTANT u32 skc_net, sndbuf_lock_bit, sysctl_tcp_notsent_lowat;
CONSTANT int limit_bytes;

u32 SHARED(is_on);

INLINE bool is_loopback(struct bpf_sock_ops *call)
{
    bool is_v6_loopback = call->family == AF_INET6
                       && !(call->local_ip6[0] | call->local_ip6[1] | call->local_ip6[2])
                       && call->local_ip6[3] == bpf_htonl(1);
    // An IPv6 socket has this address if it is bound to a mapped one, and 127.0.0.6 if to any other but the wildcard.
    u32 v4 = bpf_ntohl(call->local_ip4);
    return is_v6_loopback || (v4 >> 24 == 127 && (call->family == AF_INET || call->local_ip6[2] == bpf_htonl(0xffff)));
}

SEC("sockops")
int limit_unsent(struct bpf_sock_ops *call)
{
    if (call->op != BPF_SOCK_OPS_TCP_LISTEN_CB || !is_on)
        return true;
    u64 socket = socket_address(call->sk);
    int own, limit = limit_bytes;
    bool is_chosen = bpf_getsockopt(call, SOL_TCP, TCP_NOTSENT_LOWAT, &own, sizeof(own)) != 0 || own != 0
                  || socket_bit(socket, sndbuf_lock_bit)
                  || (u32)kernel_word(namespace + sysctl_tcp_notsent_lowat) != ~0U;
    if (kernel_word(socket + skc_net) == namespace && !is_chosen && !is_loopback(call))
        bpf_setsockopt(call, SOL_TCP, TCP_NOTSENT_LOWAT, &limit, sizeof(limit));
    return true;
}
