// Lists the mappings of a thread.

#include "common.h"

// The offsets in struct vm_area_struct of the words to report.
CONSTANT u32 offsets[4];

struct bpf_iter_meta {
    struct seq_file *seq;
};

struct bpf_iter__task_vma {
    struct bpf_iter_meta *meta;
    void *task;
    void *vma;
};

SEC("iter/task_vma")
int mappings(struct bpf_iter__task_vma *context)
{
    void *pointer = context->vma;
    if (!pointer)
        return 0;
    // The copy is a number, on which the verifier allows arithmetic.
    u64 vma = kernel_word((u64)&pointer);
    u64 record[4];
    for (int i = 0; i < 4; i++)
        record[i] = kernel_word(vma + offsets[i]);
    bpf_seq_write(context->meta->seq, record, sizeof(record));
    return 0;
}
