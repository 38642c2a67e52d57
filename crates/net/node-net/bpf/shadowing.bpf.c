// Injects a probe into an interface, and drops it just ahead of migd's programs.

#include "packet.h"

CONSTANT u32 device;
// The probe's last four bytes, and their offset.
CONSTANT __be32 mark;
CONSTANT u32 mark_offset;

SEC("classifier")
int inject_probe(struct __sk_buff *skb)
{
    return bpf_redirect(device, BPF_F_INGRESS);
}

SEC("classifier")
int drop_probe(struct __sk_buff *skb)
{
    __be32 found;
    bool is_probe = skb->len == mark_offset + sizeof(found) && load(skb, mark_offset, &found) && found == mark;
    return is_probe ? TC_ACT_SHOT : TC_ACT_UNSPEC;
}
