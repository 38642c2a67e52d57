// Queues the operations on the files of one file system. Each program's comment lists its tracepoint's arguments.

#include "common.h"

CONSTANT u32 device;

// The offsets of the kernel's members, as STRUCTURE__MEMBER.
CONSTANT u32 address_space__host, file__f_inode, folio__index, inode__i_ino, inode__i_sb, inode__i_size,
    iov_iter__data_source, kiocb__ki_filp, kiocb__ki_pos, super_block__s_dev;

enum probe { DIRTY_FOLIO, DIRECT_IO_BEGUN, DIRECT_IO, TRUNCATED, CREATED, ZEROING, SHIFTING, LEASING };

struct record {
    u64 inode, position, length;
    enum probe probe;
    u32 actor; // the thread, or for DIRTY_FOLIO the CPU
};

struct {
    __uint(type, BPF_MAP_TYPE_QUEUE);
    __uint(max_entries, 1 << 16);
    __type(value, struct record);
} records SEC(".maps");

u64 SHARED(dropped);

INLINE int report(enum probe probe, u64 inode, u64 position, u64 length)
{
    if ((u32)kernel_word(kernel_word(inode + inode__i_sb) + super_block__s_dev) != device)
        return 0;
    u32 actor = probe == DIRTY_FOLIO ? bpf_get_smp_processor_id() : bpf_get_current_pid_tgid();
    struct record record = {kernel_word(inode + inode__i_ino), position, length, probe, actor};
    if (bpf_map_push_elem(&records, &record, 0) != 0)
        __sync_fetch_and_add(&dropped, 1);
    return 0;
}

INLINE int report_io(enum probe probe, u64 kiocb, u64 length)
{
    u64 inode = kernel_word(kernel_word(kiocb + kiocb__ki_filp) + file__f_inode);
    return report(probe, inode, kernel_word(kiocb + kiocb__ki_pos), length);
}

SEC("raw_tp") int dirty_folio(u64 *args) // folio, address_space
{
    return report(DIRTY_FOLIO, kernel_word(args[1] + address_space__host), kernel_word(args[0] + folio__index), 0);
}

SEC("raw_tp") int direct_io_begun(u64 *args) // kiocb, iov_iter
{
    u8 is_write = kernel_word(args[1] + iov_iter__data_source);
    return report_io(DIRECT_IO_BEGUN, args[0], is_write);
}

SEC("raw_tp") int direct_io(u64 *args) // kiocb, error, result
{
    return report_io(DIRECT_IO, args[0], args[2]);
}

SEC("raw_tp") int truncated(u64 *args) // inode
{
    return report(TRUNCATED, args[0], kernel_word(args[0] + inode__i_size), 0);
}

SEC("raw_tp") int created(u64 *args) // inode
{
    return report(CREATED, args[0], 0, 0);
}

SEC("raw_tp") int zeroing(u64 *args) // inode, offset, length
{
    return report(ZEROING, args[0], args[1], args[2]);
}

SEC("raw_tp") int shifting(u64 *args) // inode, offset
{
    return report(SHIFTING, args[0], args[1], 0);
}

SEC("raw_tp") int leasing(u64 *args) // inode
{
    return report(LEASING, args[0], 0, 0);
}
