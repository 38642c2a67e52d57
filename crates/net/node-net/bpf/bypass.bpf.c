// Redirects jobs' packets between devices, and replies for their addresses. bypass/mod.rs has the table of cases.

#include "forward.h"

#include <linux/icmpv6.h>

struct mac {
    u8 bytes[ETH_ALEN];
};

CONSTANT bool has_exits;
// Whether the device replies to ARP requests and neighbor solicitations, and with which address.
CONSTANT bool replies;
CONSTANT struct mac own_mac;

enum { ARPHRD_ETHER = 1, ARPOP_REQUEST = 1, ARPOP_REPLY = 2 };
enum { NEIGHBOR_SOLICITATION = 135, NEIGHBOR_ADVERTISEMENT = 136, TARGET_LINK_ADDRESS = 2 };

struct link_addresses {
    struct mac to, from;
};

// RFC 826
struct __attribute__((packed)) arp {
    __be16 hardware, protocol;
    u8 hardware_len, protocol_len;
    __be16 operation;
    struct mac sender;
    __be32 sender_ip;
    struct mac target;
    __be32 target_ip;
};

// RFC 4861, sections 4.3 and 4.4
struct neighbor_message {
    struct ipv6hdr ip;
    struct icmp6hdr icmp;
    struct in6_addr target;
    struct {
        u8 type, len_in_8_bytes;
        struct mac address;
    } option;
};

// Whether this node announces or proxies the address.
INLINE bool is_announced(struct __sk_buff *skb, struct address from, struct address target)
{
    struct bpf_fib_lookup route;
    return contains(&jobs, &target) && find_route(skb, from, target, 0, &route) &&
           (route.rt_metric == announced_metric || route.rt_metric == proxy_metric);
}

INLINE int send_back(struct __sk_buff *skb, struct mac to, void *message, u32 len)
{
    struct link_addresses link = {to, own_mac};
    bpf_skb_store_bytes(skb, 0, &link, sizeof(link), BPF_F_RECOMPUTE_CSUM);
    bpf_skb_store_bytes(skb, ETH_HLEN, message, len, BPF_F_RECOMPUTE_CSUM);
    return bpf_redirect(skb->ifindex, 0);
}

INLINE int reply_to_arp(struct __sk_buff *skb)
{
    struct arp request;
    if (!load(skb, ETH_HLEN, &request) || request.operation != bpf_htons(ARPOP_REQUEST) ||
        request.hardware != bpf_htons(ARPHRD_ETHER) || request.hardware_len != ETH_ALEN ||
        request.protocol != bpf_htons(ETH_P_IP) || request.protocol_len != sizeof(request.target_ip))
        return TC_ACT_UNSPEC;
    // The addresses are equal in a gratuitous ARP from the job's new node (RFC 5227, section 3).
    struct address any = {AF_INET}, target = {AF_INET, {request.target_ip}};
    if (request.sender_ip == request.target_ip || !is_announced(skb, any, target))
        return TC_ACT_UNSPEC;
    struct arp reply = request;
    reply.operation = bpf_htons(ARPOP_REPLY);
    reply.sender = own_mac;
    reply.sender_ip = request.target_ip;
    reply.target = request.sender;
    reply.target_ip = request.sender_ip;
    return send_back(skb, request.sender, &reply, sizeof(reply));
}

INLINE bool is_solicitation(struct __sk_buff *skb, const struct packet *packet)
{
    u8 type;
    return !is_ipv4(packet) && packet->protocol == IPPROTO_ICMPV6 && load(skb, packet->transport_offset, &type) &&
           type == NEIGHBOR_SOLICITATION;
}

INLINE int reply_to_solicitation(struct __sk_buff *skb, const struct packet *packet)
{
    struct link_addresses link;
    struct neighbor_message message = {.option = {TARGET_LINK_ADDRESS, 1, own_mac}};
    // A message with another hop limit came through a router.
    if (packet->hop_limit != 255 || !load(skb, 0, &link) ||
        bpf_skb_load_bytes(skb, ETH_HLEN, &message, offsetof(typeof(message), option)) != 0)
        return TC_ACT_UNSPEC;
    struct address target = {AF_INET6};
    memcpy(target.words, &message.target, sizeof(message.target));
    // The target is the source too: the lookup fails for the link-local source of most solicitations.
    if (!is_announced(skb, target, target))
        return TC_ACT_UNSPEC;

    // The reply must override a cached entry for the job's previous node.
    message.icmp = (struct icmp6hdr){.icmp6_type = NEIGHBOR_ADVERTISEMENT};
    message.icmp.icmp6_override = true;
    if (is_equal(&packet->source, &(struct address){AF_INET6})) {
        // This is duplicate address detection, whose reply goes to all nodes.
        link.from = (struct mac){{0x33, 0x33, 0, 0, 0, 1}};
        message.ip.daddr = (struct in6_addr){.s6_addr = {0xff, 0x02, [15] = 1}};
    } else {
        message.icmp.icmp6_solicited = true;
        message.ip.daddr = message.ip.saddr;
    }
    message.ip.saddr = message.target;
    message.ip.payload_len = bpf_htons(sizeof(message) - sizeof(message.ip));
    // The pseudo-header has the addresses, the length and the protocol (RFC 8200, section 8.1).
    u32 len = sizeof(message) - offsetof(struct ipv6hdr, saddr);
    message.icmp.icmp6_cksum = checksum(&message.ip.saddr, len, message.ip.payload_len + bpf_htons(IPPROTO_ICMPV6));
    if (bpf_skb_change_tail(skb, ETH_HLEN + sizeof(message), 0) != 0)
        return TC_ACT_UNSPEC;
    return send_back(skb, link.from, &message, sizeof(message));
}

// At the ingress of an uplink or the tunnel.
SEC("classifier")
int from_network(struct __sk_buff *skb)
{
    struct packet packet;
    // Tagged packets are left to the VLAN device.
    if (skb->vlan_present || skb->pkt_type >= PACKET_OTHERHOST)
        return TC_ACT_UNSPEC;
    if (replies && skb->protocol == bpf_htons(ETH_P_ARP))
        return reply_to_arp(skb);
    if (!parse_ip(skb, ip_offset, &packet))
        return TC_ACT_UNSPEC;
    if (replies && is_solicitation(skb, &packet))
        return reply_to_solicitation(skb, &packet);
    if (skb->pkt_type != PACKET_HOST)
        return TC_ACT_UNSPEC;
    if (contains(&jobs, &packet.destination))
        return forward(skb, &packet, TO_JOBS);

    struct bpf_fib_lookup to_sender;
    if (!contains(&jobs, &packet.source) || !find_route(skb, packet.source, packet.source, 0, &to_sender))
        return TC_ACT_UNSPEC;
    if (leads_to_local_job(&to_sender))
        return bpf_redirect(to_sender.ifindex, BPF_F_INGRESS);
    return has_exits ? forward(skb, &packet, TO_JOBS_AND_EXITS) : TC_ACT_UNSPEC;
}

// At the ingress of a job's TUN device.
SEC("classifier")
int from_job(struct __sk_buff *skb)
{
    struct packet packet;
    if (!parse_ip(skb, 0, &packet))
        return TC_ACT_UNSPEC;
    // A route lookup is meaningless for multicast and broadcast.
    if (is_ipv4(&packet) && bpf_ntohl(packet.destination.words[0]) >= INADDR_UNSPEC_GROUP)
        return TC_ACT_UNSPEC;
    return forward(skb, &packet, TO_JOBS_AND_EXITS);
}
