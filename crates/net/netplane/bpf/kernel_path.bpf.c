// Carries a job's packets between its TUN device, its veth and the pump's TAP device. kernel/path.rs has a picture.

#include "packet.h"

CONSTANT u32 tun, veth, tap, mtu;
CONSTANT struct address own_v4, own_v6, resolver;
CONSTANT u8 own_mac[ETH_ALEN];

enum mode { DROP, PUMP, SHORTCUT };
enum selector { FLOW, PORT, HOST, HANDSHAKE, REWRITTEN, SELECTORS };

volatile struct {
    enum mode mode;
    u32 checks_incoming_syns, checks_outgoing_syns;
    u32 gateway_device;
    u32 counts[SELECTORS]; // of the exceptions
} SHARED(control);

// A port is 0 if the selector ignores it.
struct key {
    struct address remote;
    __be16 remote_port, local_port;
};

// The value begins with a gateway's MAC address, or is 0 for the pump.
HASH_MAP(exceptions, struct key, u64, 1 << 16);

INLINE u64 *find_exception(u32 count, struct address remote, __be16 remote_port, __be16 local_port)
{
    return count ? bpf_map_lookup_elem(&exceptions, &(struct key){remote, remote_port, local_port}) : NULL;
}

INLINE bool parse_plain_tcp(struct __sk_buff *skb, u32 offset, struct packet *packet)
{
    return parse_tcp(skb, offset, packet) && !has_ip_options(packet) && !is_equal(&packet->destination, &resolver);
}

// At the TUN device's egress. The packets that it leaves alone reach the pump.
SEC("classifier")
int incoming(struct __sk_buff *skb)
{
    struct packet packet;
    if (control.mode != SHORTCUT || !parse_plain_tcp(skb, 0, &packet))
        return TC_ACT_UNSPEC;
    if (tcp_flags(&packet) == SYN && control.checks_incoming_syns)
        return TC_ACT_UNSPEC;
    u32 count = control.counts[HANDSHAKE] + control.counts[REWRITTEN];
    u64 *gateway = find_exception(count, packet.source, packet.tcp.source, packet.tcp.dest);
    if (gateway && !*gateway)
        return TC_ACT_UNSPEC;

    struct ethhdr ethernet = {.h_source = {2}, .h_proto = skb->protocol};
    for (int i = 0; i < ETH_ALEN; i++)
        ethernet.h_dest[i] = own_mac[i];
    if (bpf_skb_change_head(skb, ETH_HLEN, 0) != 0)
        return TC_ACT_UNSPEC;
    return store(skb, 0, &ethernet, 0) ? bpf_redirect(veth, 0) : TC_ACT_SHOT;
}

// At the veth's ingress.
SEC("classifier")
int outgoing(struct __sk_buff *skb)
{
    struct packet packet;
    if (!parse_plain_tcp(skb, ETH_HLEN, &packet) || !is_equal(&packet.source, is_ipv4(&packet) ? &own_v4 : &own_v6))
        return bpf_redirect(tap, 0);
    if (control.mode == DROP)
        return TC_ACT_SHOT;
    // The pump checks a reset, because its stack may know a connection that the kernel doesn't.
    u8 flags = tcp_flags(&packet);
    bool is_checked = flags == RST || (flags == SYN && (control.gateway_device || control.checks_outgoing_syns));
    if (control.mode != SHORTCUT || is_checked)
        return bpf_redirect(tap, 0);

    u32 flows = control.counts[FLOW] + control.counts[REWRITTEN];
    u64 *gateway = find_exception(flows, packet.destination, packet.tcp.dest, packet.tcp.source);
    // The entry that a SYN-ACK finds is that of an earlier connection.
    if (gateway && flags == (SYN | ACK))
        return bpf_redirect(tap, 0);
    gateway = gateway ?: find_exception(control.counts[PORT], packet.destination, packet.tcp.dest, 0);
    gateway = gateway ?: find_exception(control.counts[HOST], packet.destination, 0, 0);
    if (!gateway)
        return bpf_redirect(tun, BPF_F_INGRESS);
    if (!*gateway)
        return bpf_redirect(tap, 0);
    bpf_skb_store_bytes(skb, 0, gateway, ETH_ALEN, 0);
    // The gateway interface would take a frame that has arrived on a device for one from the network.
    skb->mark = MIGD_MARK;
    return bpf_redirect(control.gateway_device, 0);
}

// At the TAP device's ingress.
SEC("classifier")
int from_pump(struct __sk_buff *skb)
{
    // The veth would drop a datagram that the pump's stack has reassembled.
    if (!skb->gso_size && skb->len > ETH_HLEN + mtu)
        return bpf_redirect_peer(veth, 0);
    return bpf_redirect(veth, 0);
}
