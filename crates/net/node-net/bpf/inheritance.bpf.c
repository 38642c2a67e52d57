// Makes a firewall probe arrive on one of the node's interfaces. host::firewall describes the probes.

#include "packet.h"

// At the egress of the probes' interface.
SEC("classifier")
int inject(struct __sk_buff *skb)
{
    __be32 device;
    if (!load(skb, offsetof(struct ethhdr, h_source) + ETH_ALEN - sizeof(device), &device))
        return TC_ACT_SHOT;
    return bpf_redirect(bpf_ntohl(device), BPF_F_INGRESS);
}
