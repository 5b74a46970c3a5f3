/* Averages gradients and steps SGD, Adam and AdamW, in a process that may be killed at any instruction.
 *
 * Works on one block of 64 values at a time, which stays in the L1 cache. The old values are copied to one of two
 * backup buffers, a progress counter is advanced, and then the block is averaged and stepped. After a crash, another
 * process restores the last block and continues. Backing up a whole chunk first takes half as long as the step.
 *
 * Every operation rounds as in torch; compiled_optimizer.py compares the results before it uses this file. A killed process
 * leaves its stores in program order, so fences are needed only against reordering by the compiler.
 */
#include <math.h>
#include <stdatomic.h>
#include <stdint.h>

#include "../../target_clones.h"

#define BLOCK 64 /* every parameter slice has a multiple of this many values (protocol/partition.py) */
#define AHEAD (4 * BLOCK)
#define KEPT 3   /* the most flat arrays that a step changes */

/* The gradients of one host's workers, then those of a second host, which has its own average. */
typedef struct {
    const float *const *values; /* for each gradient, the address of each parameter slice */
    const uint8_t *const *is_zero; /* likewise, the flags of all-zero blocks (gradients.c); NULL: none */
    const float *shares;        /* the weight of each gradient within its host */
    int64_t pieces, counts[2];  /* gradients of each host; counts[1] may be 0 */
    float share, factor;        /* share: the second host's weight; factor: scales the result */
} Average;

typedef struct {
    float *values[KEPT]; /* the parameter, then its optimizer state, `size` values each; NULL: none */
    float *steps;        /* its step count; NULL for SGD */
    int64_t size, group;
} Piece;

typedef struct {
    double lr, weight_decay, momentum, beta1, beta2, eps;
    int64_t decoupled_weight_decay, nesterov, maximize;
} Group;

typedef struct {
    float sign, rate, decay;
    float shrink, new_mean, old_square, new_square, root, eps; /* Adam's */
    float momentum;                                            /* SGD's */
    int nesterov;
} Constants;

/* Prefetches a later block. The hardware prefetcher is not enough: it stops at the end of each page. */
INLINE void fetch_ahead(const float *block)
{
    for (int64_t i = 0; i < BLOCK; i += 16)
        __builtin_prefetch(block + AHEAD + i);
}

/* The weighted mean of two gradients as torch.lerp computes it, with one rounding less than a sum of products. */
INLINE void mix(float *to, const float *one, const float *other, float share)
{
    const float near = fabsf(share) < 0.5f, by = near ? share : share - 1;
    for (int64_t i = 0; i < BLOCK; i++)
        to[i] = fmaf(by, other[i] - one[i], near ? one[i] : other[i]);
}

/* Returns the block at offset `at` in a slice of a gradient. Does not read a block that is flagged as all zeros. */
INLINE const float *block_of(const Average *average, int64_t gradient, int64_t piece, int64_t at)
{
    static const float zeros[BLOCK];
    const int64_t place = gradient * average->pieces + piece;
    const uint8_t *is_zero = average->is_zero[place];
    if (is_zero && is_zero[at / BLOCK])
        return zeros;
    fetch_ahead(average->values[place] + at);
    return average->values[place] + at;
}

/* Averages `count` gradients, from number `first` on. */
INLINE const float *average_host(float *to, const Average *average, int64_t first, int64_t count, int64_t piece,
                                 int64_t at)
{
    const float *one = block_of(average, first, piece, at), *shares = average->shares + first;
    if (count == 1)
        return one;
    if (count == 2) {
        mix(to, one, block_of(average, first + 1, piece, at), shares[1]);
        return to;
    }
    for (int64_t i = 0; i < BLOCK; i++)
        to[i] = one[i] * shares[0];
    for (int64_t k = 1; k < count; k++) {
        const float *source = block_of(average, first + k, piece, at), share = shares[k];
        for (int64_t i = 0; i < BLOCK; i++)
            to[i] = fmaf(source[i], share, to[i]);
    }
    return to;
}

/* Returns one block of the averaged gradient: a pointer into `to`, or into the gradient if there is only one. */
INLINE const float *averaged(float to[2][BLOCK], const Average *average, int64_t piece, int64_t at)
{
    const float *one = average_host(to[0], average, 0, average->counts[0], piece, at);
    if (average->counts[1]) {
        const float *other = average_host(to[1], average, average->counts[0], average->counts[1], piece, at);
        mix(to[0], one, other, average->share);
        one = to[0];
    }
    if (average->factor != 1) {
        for (int64_t i = 0; i < BLOCK; i++)
            to[0][i] = one[i] * average->factor;
        one = to[0];
    }
    return one;
}

static Constants constants_of(const Group *group, const float *steps)
{
    const double decay = group->weight_decay, rate = group->lr;
    return (Constants){
        .sign = group->maximize ? -1.0f : 1.0f,
        .shrink = group->decoupled_weight_decay ? (float)(1 - rate * decay) : 1.0f,
        .decay = group->decoupled_weight_decay ? 0.0f : (float)decay,
        .new_mean = (float)(1 - group->beta1),
        .old_square = (float)group->beta2,
        .new_square = (float)(1 - group->beta2),
        .root = steps ? (float)sqrt(1 - pow(group->beta2, *steps)) : 0.0f,
        .eps = (float)group->eps,
        .momentum = (float)group->momentum,
        .nesterov = group->nesterov != 0,
        .rate = (float)-(steps ? rate / (1 - pow(group->beta1, *steps)) : rate),
    };
}

INLINE void step_adam(float *restrict param, float *restrict mean, float *restrict square,
                      const float *restrict gradient, Constants c)
{
    for (int64_t i = 0; i < BLOCK; i++) {
        float g = gradient[i] * c.sign, x = param[i] * c.shrink;
        g = c.decay != 0 ? fmaf(param[i], c.decay, g) : g;
        float m = fmaf(c.new_mean, g - mean[i], mean[i]);
        float s = fmaf(c.new_square * g, g, square[i] * c.old_square);
        mean[i] = m;
        square[i] = s;
        param[i] = x + c.rate * m / (sqrtf(s) / c.root + c.eps);
    }
}

INLINE void step_sgd(float *restrict param, float *restrict momentum, const float *restrict gradient, Constants c)
{
    for (int64_t i = 0; i < BLOCK; i++) {
        float g = gradient[i] * c.sign;
        g = c.decay != 0 ? fmaf(param[i], c.decay, g) : g;
        if (momentum) {
            float m = g + momentum[i] * c.momentum;
            momentum[i] = m;
            g = c.nesterov ? fmaf(m, c.momentum, g) : m;
        }
        param[i] = fmaf(g, c.rate, param[i]);
    }
}

/* No `restrict`: the compiler would call memcpy, which takes longer. */
INLINE void copy(float *to, const float *from)
{
    for (int64_t i = 0; i < BLOCK; i++)
        to[i] = from[i];
}

INLINE void step_all(const Piece *pieces, const Average *average, int64_t count, const Group *groups, int is_adam,
                     volatile int64_t *begun, float *saved)
{
    float rooms[2][BLOCK];
    int64_t block = 1, before = begun ? *begun : 1;
    for (int64_t k = 0; is_adam && k < count; k++)
        *pieces[k].steps += 1;
    for (int64_t k = 0; k < count; k++) {
        const Piece *piece = &pieces[k];
        const Constants c = constants_of(&groups[piece->group], piece->steps);
        for (int64_t i = 0; i < piece->size; i += BLOCK) {
            float *at[KEPT];
            for (int kept = 0; kept < KEPT; kept++)
                at[kept] = piece->values[kept] ? piece->values[kept] + i : 0;
            for (int kept = 0; kept < KEPT; kept++)
                if (at[kept])
                    fetch_ahead(at[kept]);
            if (begun) {
                float *place = saved + block % 2 * KEPT * BLOCK;
                if (++block < before)
                    continue;
                for (int kept = 0; kept < KEPT; kept++)
                    if (at[kept] && block == before)
                        copy(at[kept], place + kept * BLOCK);
                    else if (at[kept])
                        copy(place + kept * BLOCK, at[kept]);
                atomic_signal_fence(memory_order_seq_cst);
                *begun = block;
                atomic_signal_fence(memory_order_seq_cst);
            }
            const float *gradient = averaged(rooms, average, k, i);
            if (is_adam)
                step_adam(at[0], at[1], at[2], gradient, c);
            else if (at[1])
                step_sgd(at[0], at[1], gradient, c);
            else
                step_sgd(at[0], 0, gradient, c);
            atomic_signal_fence(memory_order_seq_cst);
        }
    }
}

/* Steps `count` parameter slices with their averaged gradients. `begun`: NULL, or a progress counter (1 + the number
 * of blocks begun). `saved`: the backup buffer, with room for two blocks. */
CLONED("avx512f", "fma")
void paceline_step(const Piece *pieces, const Average *average, int64_t count, const Group *groups,
                   int64_t is_adam, volatile int64_t *begun, float *saved)
{
    if (is_adam)
        step_all(pieces, average, count, groups, 1, begun, saved);
    else
        step_all(pieces, average, count, groups, 0, begun, saved);
}
