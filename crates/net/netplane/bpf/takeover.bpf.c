// During an upgrade with the kernel's TCP: gives each new connection to a listener of the right version.

#include "packet.h"

// The SO_MARK of a SYN from inside the job, without its party.
#define PARTY_MARK 0x75706700
#define LANES 64

enum party { NONE, OLD, NEW, NEUTRAL, PARTIES };

volatile struct {
    u32 preferences[PARTIES]; // for each client's party, the parties to try, one in each byte
    u8 clients[1 << 16];      // for each source port, the party of the latest connection from inside the job
} SHARED(parties);

// The SO_REUSEPORT listeners of one party and address fill the lanes from 0.
struct key {
    struct address address;
    u16 port;
    u8 party, lane;
};

struct {
    __uint(type, BPF_MAP_TYPE_SOCKHASH);
    __uint(max_entries, 1 << 14);
    __type(key, struct key);
    __type(value, u64);
} listeners SEC(".maps");

INLINE struct bpf_sock *find_listener(struct key key, u16 client_port)
{
    // Ever fewer bits of the port select the lane, until it is one in use. Linux clients prefer even ports.
    for (u32 lanes = LANES; lanes > 0; lanes /= 2) {
        key.lane = client_port / 2 % lanes;
        struct bpf_sock *listener = bpf_map_lookup_elem(&listeners, &key);
        if (listener)
            return listener;
    }
    // Lane 0 may just have closed.
    key.lane = 1;
    return bpf_map_lookup_elem(&listeners, &key);
}

SEC("sk_lookup")
int select_listener(struct bpf_sk_lookup *request)
{
    if (request->protocol != IPPROTO_TCP)
        return SK_PASS;
    // The fields of the other IP version read as zeros.
    struct address any = {request->family}, local = any, remote = any;
    for (int i = 0; i < 4; i++) {
        local.words[i] = request->local_ip6[i];
        remote.words[i] = request->remote_ip6[i];
    }
    local.words[0] |= request->local_ip4;
    remote.words[0] |= request->remote_ip4;

    // A connection from the job to its own address seems to arrive on the interface that has the address.
    bool is_inside = request->ingress_ifindex == LOOPBACK_IFINDEX || is_equal(&local, &remote);
    u64 port = bpf_ntohs(request->remote_port);
    // The verifier doesn't know that a byte swap keeps the width.
    barrier_var(port);
    u8 client = is_inside ? parties.clients[port % sizeof(parties.clients)] : NONE;
    u32 preferences = parties.preferences[(client ?: NEUTRAL) % PARTIES];
    for (int rank = 0; rank < PARTIES - 1; rank++) {
        u8 party = preferences >> 8 * rank;
        struct bpf_sock *listener = find_listener((struct key){local, request->local_port, party}, port)
                                 ?: find_listener((struct key){any, request->local_port, party}, port);
        if (listener) {
            bpf_sk_assign(request, listener, BPF_SK_LOOKUP_F_NO_REUSEPORT);
            bpf_sk_release(listener);
            return SK_PASS;
        }
    }
    return SK_DROP;
}

INLINE bool parse_syn(struct __sk_buff *skb, struct packet *packet)
{
    if (!parse_tcp(skb, ETH_HLEN, packet) || !packet->tcp.syn || packet->tcp.ack)
        return false;
    // A SYN to a link-local address can't be sent again without its scope.
    return is_ipv4(packet) || bpf_ntohl(packet->destination.words[0]) >> 16 != 0xfe80;
}

INLINE bool has_party(struct __sk_buff *skb)
{
    return skb->mark / PARTIES == PARTY_MARK / PARTIES;
}

// The filter of the packet socket through which the net thread gets the SYNs that it must mark.
SEC("socket")
int unmarked_syns(struct __sk_buff *skb)
{
    struct packet packet;
    return parse_syn(skb, &packet) && !has_party(skb) ? skb->len : 0;
}

// At the loopback interface's ingress.
SEC("classifier")
int record_client(struct __sk_buff *skb)
{
    struct packet packet;
    if (!parse_syn(skb, &packet))
        return TC_ACT_UNSPEC;
    if (!has_party(skb))
        return TC_ACT_SHOT;
    u64 port = bpf_ntohs(packet.tcp.source);
    barrier_var(port);
    parties.clients[port % sizeof(parties.clients)] = skb->mark % PARTIES;
    return TC_ACT_UNSPEC;
}
