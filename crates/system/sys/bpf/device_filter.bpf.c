// Restricts the devices that a cgroup's processes may open.

#include "common.h"

#define ANY_MINOR 0xffffffff

struct device {
    u32 major, minor;
};

HASH_MAP(allowed, struct device, bool, 1);

SEC("cgroup/dev")
int filter_devices(struct bpf_cgroup_dev_ctx *request)
{
    if (request->access_type >> 16 == BPF_DEVCG_ACC_MKNOD)
        return true;
    if ((request->access_type & 0xffff) != BPF_DEVCG_DEV_CHAR)
        return false;
    return bpf_map_lookup_elem(&allowed, &(struct device){request->major, request->minor}) ||
           bpf_map_lookup_elem(&allowed, &(struct device){request->major, ANY_MINOR});
}
