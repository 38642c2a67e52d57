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
    u32 has_translations;
} SHARED(control);

// A port is 0 if the selector ignores it.
struct key {
    struct address remote;
    __be16 remote_port, local_port;
};

// The value begins with a gateway's MAC address, or is 0 for the pump.
HASH_MAP(exceptions, struct key, u64, 1 << 16);

// The connections to service addresses: their forms on the network by those in the job, and the reverse.
HASH_MAP(outward, struct key, struct key, 1 << 16);
HASH_MAP(inward, struct key, struct key, 1 << 16);

// Replaces the port at an offset of the segment.
INLINE void set_port(struct __sk_buff *skb, const struct packet *packet, u32 offset, __be16 old, __be16 new)
{
    if (old != new && store(skb, packet->transport_offset + offset, &new, 0))
        bpf_l4_csum_replace(skb, packet->transport_offset + offsetof(struct tcphdr, check), old, new, sizeof(new));
}

// Gives a segment of the connection `from` the addresses of `to`.
INLINE void translate(struct __sk_buff *skb, const struct packet *packet, bool is_outgoing, struct key *from, struct key *to)
{
    u32 checksum_at = packet->transport_offset + offsetof(struct tcphdr, check), ip = packet->ip_offset;
    __be32 *old = from->remote.words, *new = to->remote.words;
    if (is_ipv4(packet)) {
        store(skb, ip + (is_outgoing ? offsetof(struct iphdr, daddr) : offsetof(struct iphdr, saddr)), new, 0);
        bpf_l3_csum_replace(skb, ip + offsetof(struct iphdr, check), *old, *new, sizeof(*new));
        bpf_l4_csum_replace(skb, checksum_at, *old, *new, BPF_F_PSEUDO_HDR | sizeof(*new));
    } else {
        // No header checksum offsets this change in the sum that a device has computed.
        u32 at = ip + (is_outgoing ? offsetof(struct ipv6hdr, daddr) : offsetof(struct ipv6hdr, saddr));
        store(skb, at, &to->remote.words, BPF_F_RECOMPUTE_CSUM);
        bpf_l4_csum_replace(skb, checksum_at, 0, bpf_csum_diff(old, 16, new, 16, 0), BPF_F_PSEUDO_HDR);
    }
    u32 source = offsetof(struct tcphdr, source), dest = offsetof(struct tcphdr, dest);
    set_port(skb, packet, is_outgoing ? dest : source, from->remote_port, to->remote_port);
    set_port(skb, packet, is_outgoing ? source : dest, from->local_port, to->local_port);
}

// The key in its other form, if it has one.
INLINE struct key other_form(void *table, struct key *key, bool *is_translated)
{
    struct key *found = control.has_translations ? bpf_map_lookup_elem(table, key) : NULL;
    *is_translated = found;
    return found ? *found : *key;
}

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

    bool is_translated;
    struct key outer = {packet.source, packet.tcp.source, packet.tcp.dest};
    struct key inner = other_form(&inward, &outer, &is_translated);
    struct ethhdr ethernet = {.h_source = {2}, .h_proto = skb->protocol};
    for (int i = 0; i < ETH_ALEN; i++)
        ethernet.h_dest[i] = own_mac[i];
    if (bpf_skb_change_head(skb, ETH_HLEN, 0) != 0)
        return TC_ACT_UNSPEC;
    packet.ip_offset += ETH_HLEN, packet.transport_offset += ETH_HLEN;
    if (is_translated)
        translate(skb, &packet, false, &outer, &inner);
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

    bool is_translated;
    struct key inner = {packet.destination, packet.tcp.dest, packet.tcp.source};
    struct key outer = other_form(&outward, &inner, &is_translated);
    u32 flows = control.counts[FLOW] + control.counts[REWRITTEN];
    u64 *gateway = find_exception(flows, outer.remote, outer.remote_port, outer.local_port);
    // The entry that a SYN-ACK finds is that of an earlier connection.
    if ((gateway || is_translated) && flags == (SYN | ACK))
        return bpf_redirect(tap, 0);
    gateway = gateway ?: find_exception(control.counts[PORT], outer.remote, outer.remote_port, 0);
    gateway = gateway ?: find_exception(control.counts[HOST], outer.remote, 0, 0);
    if (gateway && !*gateway)
        return bpf_redirect(tap, 0);
    if (is_translated)
        translate(skb, &packet, true, &inner, &outer);
    if (!gateway)
        return bpf_redirect(tun, BPF_F_INGRESS);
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
