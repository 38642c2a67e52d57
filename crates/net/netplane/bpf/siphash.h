// SipHash-2-4 of whole words (Aumasson and Bernstein, 2012).
#pragma once

#include "common.h"

struct siphash {
    u64 v0, v1, v2, v3, len;
};

INLINE void siphash_rounds(struct siphash *s, int rounds)
{
    while (rounds--) {
        s->v0 += s->v1;
        s->v2 += s->v3;
        s->v1 = __builtin_rotateleft64(s->v1, 13) ^ s->v0;
        s->v3 = __builtin_rotateleft64(s->v3, 16) ^ s->v2;
        s->v0 = __builtin_rotateleft64(s->v0, 32) + s->v3;
        s->v2 += s->v1;
        s->v3 = __builtin_rotateleft64(s->v3, 21) ^ s->v0;
        s->v1 = __builtin_rotateleft64(s->v1, 17) ^ s->v2;
        s->v2 = __builtin_rotateleft64(s->v2, 32);
    }
}

INLINE struct siphash siphash_new(u64 k0, u64 k1)
{
    return (struct siphash){
        k0 ^ 0x736f6d6570736575, k1 ^ 0x646f72616e646f6d, k0 ^ 0x6c7967656e657261, k1 ^ 0x7465646279746573,
    };
}

INLINE void siphash_write(struct siphash *s, u64 word)
{
    s->v3 ^= word;
    siphash_rounds(s, 2);
    s->v0 ^= word;
    s->len += sizeof(word);
}

INLINE u64 siphash_finish(struct siphash *s)
{
    siphash_write(s, s->len << 56);
    s->v2 ^= 0xff;
    siphash_rounds(s, 4);
    return s->v0 ^ s->v1 ^ s->v2 ^ s->v3;
}
