// The interface for custom SYN cookies of Linux 6.9 (include/net/tcp.h).
#pragma once

#include "common.h"

struct bpf_tcp_req_attrs {
    u32 rcv_tsval, rcv_tsecr;
    u16 mss;
    u8 rcv_wscale, snd_wscale, ecn_ok, wscale_ok, sack_ok, tstamp_ok, usec_ts_ok, reserved[3];
};

CONSTANT bool has_function;

// aya-obj can't link kernel functions, so this is declared as a helper, whose number Loader::link_function replaces.
static int (*const bpf_sk_assign_tcp_reqsk)(void *skb, void *sk, void *attrs, int size) = (void *)0x7fffffff;

// Makes a socket take the packet as the final ACK of a handshake. Fails if it doesn't listen.
INLINE bool complete_handshake(struct __sk_buff *skb, struct bpf_sock *socket, struct bpf_tcp_req_attrs *attributes)
{
    struct tcp_sock *listener = bpf_skc_to_tcp_sock(socket);
    return has_function && listener && bpf_sk_assign_tcp_reqsk(skb, listener, attributes, sizeof(*attributes)) == 0;
}
