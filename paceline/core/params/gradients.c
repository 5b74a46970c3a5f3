/* Copies a worker's gradients to shared memory, and checks them for NaN and infinity in the same loop.
 *
 * A dense gradient of an embedding is zero in most blocks. So shared memory has a flag for each block: 1 means that
 * it is all zeros, and need not be written or read. The process may be killed at any instruction, so the flag is
 * cleared before a block is written, and set only after zeros are written.
 */
#include <stdatomic.h>
#include <stdint.h>
#include <string.h>
#ifdef __SSE2__
#include <emmintrin.h>
#endif

#include "../../target_clones.h"

#define BLOCK 64 /* as in steps.c */
#define AHEAD (4 * BLOCK)
#define STREAMS 4
#define LANES 16
#define SIZE_BITS 0x7fffffffu
#define INFINITE 0x7f800000u /* the bits of infinity; those of NaN are higher */

typedef struct {
    uint32_t *values; /* float32, as bits: -0.0 is not a zero here */
    uint8_t *is_zero;
    int64_t size;
} Place;

/* Copies `size` values of one block, unless they are in place. Returns the bit pattern of the largest magnitude. */
INLINE uint32_t write_block(uint32_t *to, uint8_t *is_zero, const uint32_t *from, int64_t size)
{
    uint32_t any = 0, highest = 0;
    for (int64_t i = 0; i < BLOCK; i += 16)
        __builtin_prefetch(from + AHEAD + i);
    for (int64_t i = 0; i < size; i++) {
        any |= from[i];
        highest = (from[i] & SIZE_BITS) > highest ? from[i] & SIZE_BITS : highest;
    }
    if (!any && *is_zero)
        return 0;
    if (*is_zero)
        *is_zero = 0;
    atomic_signal_fence(memory_order_seq_cst);
    if (to != from) {
        for (int64_t i = 0; any && i < BLOCK; i += 16)
            __builtin_prefetch(to + AHEAD + i, 1);
        for (int64_t i = 0; i < size; i++)
            to[i] = from[i];
    }
    atomic_signal_fence(memory_order_seq_cst);
    if (!any)
        *is_zero = 1;
    return highest;
}

/* Sets the flags of STREAMS * `blocks` blocks that are in place. Returns the bit pattern of the largest magnitude.
 * Reads at several addresses in turn, since the processor then fetches more memory at a time. */
INLINE uint32_t check_blocks(const uint32_t *values, uint8_t *is_zero, int64_t blocks)
{
    uint32_t lanes[LANES] = {0}, highest = 0;
    for (int64_t first = 0; first < blocks; first++)
        for (int64_t block = first; block < STREAMS * blocks; block += blocks) {
            const uint32_t *from = values + block * BLOCK;
#pragma GCC unroll 1 /* gcc would unroll this loop instead of vectorizing it */
            for (int64_t lane = 0; lane < LANES; lane++)
                for (int64_t i = 0; i < BLOCK; i += LANES) {
                    const uint32_t size = from[i + lane] & SIZE_BITS;
                    lanes[lane] = size > lanes[lane] ? size : lanes[lane];
                }
            uint32_t any = from[0];
            if (!any)
                for (int64_t i = 0; i < BLOCK; i++)
                    any |= from[i];
            if (is_zero[block] != !any)
                is_zero[block] = !any;
        }
    for (int64_t lane = 0; lane < LANES; lane++)
        highest = lanes[lane] > highest ? lanes[lane] : highest;
    return highest;
}

/* Writes `count` gradients; NULL stands for zeros. Returns 1 if all values are finite. */
CLONED("avx512f", "avx2")
int64_t paceline_write_gradients(const Place *places, const uint32_t *const *gradients, int64_t count)
{
    static const uint32_t zeros[BLOCK];
    int64_t is_finite = 1;
    for (int64_t k = 0; k < count; k++) {
        const Place place = places[k];
        const uint32_t *from = gradients[k];
        const int64_t blocks = from == place.values ? place.size / BLOCK / STREAMS : 0;
        is_finite &= check_blocks(place.values, place.is_zero, blocks) < INFINITE;
        int64_t at = STREAMS * blocks * BLOCK;
        for (; at + BLOCK <= place.size; at += BLOCK)
            is_finite &= write_block(place.values + at, place.is_zero + at / BLOCK, from ? from + at : zeros, BLOCK) < INFINITE;
        if (at < place.size)
            is_finite &= write_block(place.values + at, place.is_zero + at / BLOCK, from ? from + at : zeros, place.size - at) < INFINITE;
    }
    return is_finite;
}

/* Copies bytes with non-temporal stores, which neither read the destination first nor evict the source from the cache. */
void paceline_copy_non_temporal(char *to, const char *from, int64_t size)
{
    int64_t at = 0;
#ifdef __SSE2__
    for (; (uintptr_t)to % 16 == 0 && at + 64 <= size; at += 64) {
        __builtin_prefetch(from + at + AHEAD * sizeof(float));
        for (int64_t i = at; i < at + 64; i += 16)
            _mm_stream_si128((__m128i *)(to + i), _mm_loadu_si128((const __m128i *)(from + i)));
    }
    _mm_sfence();
#endif
    memcpy(to + at, from + at, size - at);
}
