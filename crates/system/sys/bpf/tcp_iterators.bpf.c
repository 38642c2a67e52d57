// Lists a namespace's TCP sockets with copies of their structures, and a process's sockets.

#include "common.h"

// The members and sizes of the kernel's structures.
CONSTANT struct member {
    u32 offset, len;
} skc_state, skc_family, skc_net, sk_socket, sk_type, sk_protocol, socket_sk, socket_state, socket_inode;
CONSTANT u32 request_size, time_wait_size, socket_size, socket6_size;

struct bpf_iter_meta {
    struct seq_file *seq;
};

struct bpf_iter__tcp {
    struct bpf_iter_meta *meta;
    void *sk_common;
};

struct bpf_iter__task_file {
    struct bpf_iter_meta *meta;
    void *task;
    u32 fd;
    struct file *file;
};

// The output for one object. Passing a pointer through it makes a number, on which the verifier allows arithmetic.
static volatile struct {
    u64 body_len;
    u64 sock, inode;
    u64 state;                         // of sockets
    u64 fd, namespace, type, protocol; // of descriptors
    u8 body[8192];
} record;

// Yields 0 if the structure is null.
INLINE u64 read(u64 structure, CONSTANT struct member *member)
{
    u64 value = 0;
    bpf_probe_read_kernel(&value, member->len, (void *)structure + member->offset);
    return value;
}

INLINE int write_record(struct bpf_iter_meta *meta, u32 body_len)
{
    record.body_len = body_len;
    bpf_seq_write(meta->seq, (void *)&record, offsetof(typeof(record), body) + body_len);
    return 0;
}

SEC("iter/tcp")
int sockets(struct bpf_iter__tcp *context)
{
    if (!context->sk_common)
        return 0;
    record.sock = (u64)context->sk_common;
    record.inode = record.state = 0;
    u32 size, state = read(record.sock, &skc_state);
    if (state == BPF_TCP_NEW_SYN_RECV) {
        size = request_size;
    } else if (state == BPF_TCP_TIME_WAIT) {
        size = time_wait_size;
    } else {
        u64 socket = read(record.sock, &sk_socket);
        record.inode = read(socket, &socket_inode);
        record.state = read(socket, &socket_state);
        size = read(record.sock, &skc_family) == AF_INET6 ? socket6_size : socket_size;
    }
    bpf_probe_read_kernel((void *)record.body, size, (void *)record.sock);
    return write_record(context->meta, size);
}

SEC("iter/task_file")
int descriptors(struct bpf_iter__task_file *context)
{
    struct file *file = context->file;
    record.sock = file ? (u64)bpf_sock_from_file(file) : 0;
    u64 socket = record.sock;
    if (!socket)
        return 0;
    record.fd = context->fd;
    record.inode = read(socket, &socket_inode);
    record.sock = read(socket, &socket_sk);
    record.namespace = read(record.sock, &skc_net);
    record.type = read(record.sock, &sk_type);
    record.protocol = read(record.sock, &sk_protocol);
    return write_record(context->meta, 0);
}
