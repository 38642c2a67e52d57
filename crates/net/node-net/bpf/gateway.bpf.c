// Carries packets to and from the gateways. gateway/mod.rs has a picture.

#include "forward.h"

#include <linux/icmpv6.h>

// The hop limit that marks a packet on a link as meant for the receiver's gateway, unlike a reply to a client that the
// network routes through that node. Switches may filter MAC addresses and rewrite tags or the DSCP, but keep this
// field. No system has this default, and it is above the usual 64, so the packet still reaches its peer.
#define GATEWAY_HOP_LIMIT 77

enum { ICMP_ECHOREPLY = 0, ICMP_DEST_UNREACH = 3, ICMP_TIME_EXCEEDED = 11, ICMP_PARAMETERPROB = 12 };

struct __attribute__((packed)) gateway_mac {
    __be16 prefix;
    __be32 number;
};

// The fields of Capture in gateway/programs.rs.
CONSTANT enum { OUTSIDE, CLUSTER, TUNNEL } role;
CONSTANT u32 device;
CONSTANT __be16 mac_prefix;
CONSTANT __be32 own_number;
CONSTANT u16 first_translated_port;
CONSTANT u64 probe_prefix;
CONSTANT u32 probe_offset;
CONSTANT bool translates, exits_through_node;

NETWORKS(gateway);    // its own addresses
NETWORKS(own);        // this node's addresses
NETWORKS(nodes);      // the other nodes' addresses
NETWORKS(containers); // this node's containers

struct port {
    u16 is_ipv4, protocol, number;
};
HASH_MAP(published, struct port, bool, 1);

struct peer {
    __be32 number;
    u32 family;
};
struct hop {
    u32 device;
    struct bpf_redir_neigh neighbor; // without a family for the tunnel
    u8 tunnel_mac[ETH_ALEN];
};
HASH_MAP(hops, struct peer, struct hop, 1);

enum receiver { NODE, GATEWAY, BOTH };

// Skips an IPv6 fragment header.
INLINE bool has_transport_header(struct __sk_buff *skb, struct packet *packet)
{
    struct {
        u8 next, reserved;
        __be16 offset_and_flags;
        __be32 id;
    } fragment;
    if (is_ipv4(packet) || packet->protocol != IPPROTO_FRAGMENT || !load(skb, packet->transport_offset, &fragment))
        return !(packet->fragment & IP_OFFSET);
    packet->protocol = fragment.next;
    packet->transport_offset += sizeof(fragment);
    return bpf_ntohs(fragment.offset_and_flags) >> 3 == 0;
}

INLINE bool is_icmp_error_or_reply(struct __sk_buff *skb, const struct packet *packet)
{
    u8 type;
    if (packet->protocol != (is_ipv4(packet) ? IPPROTO_ICMP : IPPROTO_ICMPV6) ||
        !load(skb, packet->transport_offset, &type))
        return false;
    if (!is_ipv4(packet))
        return type == ICMPV6_ECHO_REPLY || (type >= ICMPV6_DEST_UNREACH && type <= ICMPV6_PARAMPROB);
    return type == ICMP_ECHOREPLY || type == ICMP_DEST_UNREACH || type == ICMP_TIME_EXCEEDED ||
           type == ICMP_PARAMETERPROB;
}

// Whether the packet opens a connection, or a socket of the node would receive it.
INLINE bool is_for_socket(struct __sk_buff *skb, const struct packet *packet, const struct udphdr *ports)
{
    struct tcphdr tcp;
    bool is_tcp = packet->protocol == IPPROTO_TCP;
    if (is_tcp && !(load(skb, packet->transport_offset, &tcp) && (tcp.ack || tcp.rst)))
        return true;
    struct bpf_sock_tuple tuple = {};
    u32 size = socket_tuple(packet, ports->source, ports->dest, &tuple);
    struct bpf_sock *socket = is_tcp ? bpf_sk_lookup_tcp(skb, &tuple, size, BPF_F_CURRENT_NETNS, 0)
                                     : bpf_sk_lookup_udp(skb, &tuple, size, BPF_F_CURRENT_NETNS, 0);
    if (!socket)
        return false;
    bpf_sk_release(socket);
    return true;
}

// A firewall probe (host::firewall) must reach the node's input chains, whatever its port.
INLINE bool is_probe(struct __sk_buff *skb, const struct packet *packet)
{
    u64 prefix;
    return packet->transport_len < 2 * probe_offset && load(skb, packet->transport_offset + probe_offset, &prefix) &&
           prefix == probe_prefix;
}

// Divides the packets to the node's addresses. Those without a port go to both receivers.
INLINE enum receiver receiver_by_port(struct __sk_buff *skb, struct packet *packet)
{
    // Fragments from nodes are the tunnel's.
    if (!has_transport_header(skb, packet))
        return contains(&nodes, &packet->source) ? NODE : BOTH;
    if (packet->protocol != IPPROTO_TCP && packet->protocol != IPPROTO_UDP)
        return is_icmp_error_or_reply(skb, packet) ? BOTH : NODE;
    struct udphdr ports;
    if (!load(skb, packet->transport_offset, &ports) || is_probe(skb, packet))
        return NODE;
    struct port port = {is_ipv4(packet), packet->protocol, bpf_ntohs(ports.dest)};
    if (bpf_map_lookup_elem(&published, &port))
        return GATEWAY;
    return translates && port.number >= first_translated_port && !is_for_socket(skb, packet, &ports) ? GATEWAY : NODE;
}

INLINE enum receiver receiver_of(struct __sk_buff *skb)
{
    struct gateway_mac sender;
    struct packet packet;
    if (skb->vlan_present || skb->pkt_type != PACKET_HOST)
        return NODE;
    if (role == TUNNEL && load(skb, offsetof(struct ethhdr, h_source), &sender) && sender.prefix == mac_prefix)
        return GATEWAY;
    if (!parse_ip(skb, ip_offset, &packet))
        return NODE;
    if (contains(&own, &packet.destination))
        return receiver_by_port(skb, &packet);

    // Jobs on other nodes send packets through this gateway.
    if (role != CLUSTER || !contains(&jobs, &packet.source))
        return NODE;
    if (contains(&gateway, &packet.destination))
        return GATEWAY;
    if (!translates || packet.hop_limit != GATEWAY_HOP_LIMIT)
        return NODE;
    return contains(&jobs, &packet.destination) || contains(&containers, &packet.destination) ? NODE : GATEWAY;
}

// At the ingress of the node's interfaces.
SEC("classifier")
int capture(struct __sk_buff *skb)
{
    enum receiver receiver = receiver_of(skb);
    if (receiver == NODE)
        return TC_ACT_UNSPEC;
    if (ip_offset == 0) {
        __be16 protocol = skb->protocol;
        if (bpf_skb_change_head(skb, ETH_HLEN, 0) != 0 || !store(skb, offsetof(struct ethhdr, h_proto), &protocol, 0))
            return TC_ACT_UNSPEC;
    }
    if (receiver == GATEWAY)
        return bpf_redirect(device, 0);
    bpf_clone_redirect(skb, device, 0);
    // Later filters wouldn't expect an added header.
    return ip_offset == 0 ? TC_ACT_OK : TC_ACT_UNSPEC;
}

// At the gateway interface's egress: sends a shim's frame to the gateway that it names.
SEC("classifier")
int to_gateways(struct __sk_buff *skb)
{
    struct gateway_mac target;
    struct packet packet;
    bool is_captured = skb->ingress_ifindex && skb->mark != MIGD_MARK;
    if (is_captured)
        return TC_ACT_OK;
    skb->mark = 0;
    if (!load(skb, 0, &target) || target.number == own_number)
        return TC_ACT_OK;
    if (!parse_ip(skb, ETH_HLEN, &packet) || !set_hop_limit(skb, &packet, GATEWAY_HOP_LIMIT))
        return TC_ACT_SHOT;
    struct hop *hop = bpf_map_lookup_elem(&hops, &(struct peer){target.number, packet.source.family});
    if (!hop)
        return TC_ACT_SHOT;
    if (hop->neighbor.nh_family)
        return bpf_redirect_neigh(hop->device, &hop->neighbor, sizeof(hop->neighbor), 0);
    if (!store(skb, 0, &hop->tunnel_mac, 0) || !store(skb, offsetof(struct ethhdr, h_source), &target, 0))
        return TC_ACT_SHOT;
    return bpf_redirect(hop->device, 0);
}

// Gives the frame to the kernel, whatever its MAC address.
INLINE int accept(struct __sk_buff *skb)
{
    bpf_skb_change_type(skb, PACKET_HOST);
    return TC_ACT_OK;
}

// At the gateway interface's ingress: sends packets to jobs, and translated ones out. It drops all others.
SEC("classifier")
int from_gateway(struct __sk_buff *skb)
{
    struct packet packet;
    if (!parse_ip(skb, ETH_HLEN, &packet))
        return TC_ACT_SHOT;
    int verdict = TC_ACT_UNSPEC;
    if (contains(&jobs, &packet.destination))
        verdict = forward(skb, &packet, TO_JOBS);
    else if (exits_through_node && contains(&gateway, &packet.source))
        verdict = accept(skb);
    else if (contains(&own, &packet.source))
        verdict = forward(skb, &packet, TO_JOBS_AND_EXITS);
    return verdict == TC_ACT_UNSPEC ? TC_ACT_SHOT : verdict;
}

// At the ingress inside the gateway, whose kernel would ignore the frames that are addressed to the node's interfaces.
SEC("classifier")
int accept_all(struct __sk_buff *skb)
{
    return accept(skb);
}
