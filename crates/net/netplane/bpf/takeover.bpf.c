// During an upgrade with the kernel's TCP: lets two versions bind one port, and gives each new connection to a listener of the right version.

#include "packet.h"

// The SO_MARK of a SYN from inside the job, without its party.
#define PARTY_MARK 0x75706700
#define LANES 64

enum { SOL_SOCKET = 1, SO_REUSEADDR = 2, SO_REUSEPORT = 15, SOCK_STREAM = 1 };
enum party { NONE, OLD, NEW, NEUTRAL, PARTIES, EXCLUSIVE = PARTIES, WILLING };

CONSTANT u64 namespace; // the job's SO_NETNS_COOKIE
CONSTANT u32 v6_only_bit;

volatile struct {
    u32 preferences[PARTIES]; // for each client's party, the parties to try, one in each byte
    u8 clients[1 << 16];      // for each source port, the party of the latest connection from inside the job
    bool is_shared[1 << 16];  // for each port, whether the old version listened on it
} SHARED(parties);

// The SO_REUSEPORT listeners of one party and address fill the lanes from 0. One that has passed `share_port` is also
// under the party WILLING if it had that option before, and otherwise under EXCLUSIVE.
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

struct reuse {
    int address, port;
};

// The options that sockets had before `share_port`, by their cookies.
HASH_MAP(altered, u64, struct reuse, 1 << 14);

INLINE bool is_listening(struct address address, u16 port, u8 party)
{
    struct bpf_sock *listener = bpf_map_lookup_elem(&listeners, &(struct key){address, port, party});
    if (!listener)
        return false;
    bpf_sk_release(listener);
    return true;
}

// Whether a socket with this address gets IPv4 connections too.
INLINE bool is_dual_stack(struct bpf_sock *socket, const struct address *address)
{
    return is_equal(address, &(struct address){AF_INET6}) && !socket_bit(socket_address(socket), v6_only_bit);
}

INLINE bool has_rival(struct address address, bool is_dual, u16 port, u8 party)
{
    return is_listening(address, port, party) || is_listening((struct address){address.family}, port, party)
        || (is_dual && is_listening((struct address){AF_INET}, port, party));
}

INLINE int share_port(struct bpf_sock_addr *call, struct address address)
{
    u64 port = bpf_ntohs(call->user_port), cookie = bpf_get_socket_cookie(call);
    barrier_var(port);
    if (call->type != SOCK_STREAM || bpf_get_netns_cookie(call) != namespace || !parties.is_shared[port % (1 << 16)])
        return true;
    struct reuse own = {};
    bpf_getsockopt(call, SOL_SOCKET, SO_REUSEADDR, &own.address, sizeof(int));
    bpf_getsockopt(call, SOL_SOCKET, SO_REUSEPORT, &own.port, sizeof(int));
    // The listeners of the new version conflict with each other, as they would without an upgrade.
    bool is_dual = is_dual_stack(call->sk, &address);
    int is_shared = !has_rival(address, is_dual, port, EXCLUSIVE) && (own.port || !has_rival(address, is_dual, port, WILLING));
    bpf_map_update_elem(&altered, &cookie, &own, BPF_NOEXIST);
    bpf_setsockopt(call, SOL_SOCKET, SO_REUSEADDR, &(int){1}, sizeof(int));
    bpf_setsockopt(call, SOL_SOCKET, SO_REUSEPORT, &is_shared, sizeof(int));
    return true;
}

SEC("cgroup/bind4")
int share_port4(struct bpf_sock_addr *call)
{
    return share_port(call, (struct address){AF_INET, {call->user_ip4}});
}

SEC("cgroup/bind6")
int share_port6(struct bpf_sock_addr *call)
{
    __be32 *words = call->user_ip6;
    return share_port(call, (struct address){AF_INET6, {words[0], words[1], words[2], words[3]}});
}

SEC("sockops")
int follow_sockets(struct bpf_sock_ops *event)
{
    u64 port = event->local_port, cookie = bpf_get_socket_cookie(event);
    barrier_var(port);
    if (bpf_get_netns_cookie(event) != namespace || !parties.is_shared[port % (1 << 16)])
        return true;
    // A connection would keep its listener's option after the upgrade.
    if (event->op == BPF_SOCK_OPS_PASSIVE_ESTABLISHED_CB)
        bpf_setsockopt(event, SOL_SOCKET, SO_REUSEPORT, &(int){0}, sizeof(int));
    struct reuse *own = bpf_map_lookup_elem(&altered, &cookie);
    if (event->op != BPF_SOCK_OPS_TCP_LISTEN_CB || !own)
        return true;
    struct key key = {{event->family, {event->local_ip4}}, port, own->port ? WILLING : EXCLUSIVE};
    for (int i = 0; i < 4 && key.address.family == AF_INET6; i++)
        key.address.words[i] = event->local_ip6[i];
    bpf_sock_hash_update(event, &listeners, &key, BPF_NOEXIST);
    if (is_dual_stack(event->sk, &key.address)) {
        key.address.family = AF_INET;
        bpf_sock_hash_update(event, &listeners, &key, BPF_NOEXIST);
    }
    return true;
}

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
