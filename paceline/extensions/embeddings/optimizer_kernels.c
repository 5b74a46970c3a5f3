/* Steps records in place by the formulas of SGD, Adagrad, SparseAdam and RowAdagrad, in one pass.
 *
 * optimizer_kernels.py has the same function in numpy, with the same results to the bit.
 */
#include <math.h>
#include <stdint.h>

#include "../../target_clones.h"

enum { SGD, ADAGRAD, SPARSE_ADAM, ROW_ADAGRAD };

/* A row has `width` values, then its optimizer state. `size`: row stride in bytes. `first`, `second`: 1 - beta1, 1 -
 * beta2. */
#define STEP_ROWS(name, T, root)                                                                                       \
    CLONED("avx2")                                                                                                     \
    void name(int64_t formula, char *rows, int64_t size, const T *gradient, int64_t count, int64_t width, T rate,      \
              T eps, T first, T second)                                                                                \
    {                                                                                                                  \
        for (int64_t i = 0; i < count; i++) {                                                                          \
            T *restrict values = (T *)(rows + i * size), *restrict state = values + width;                             \
            const T *restrict g = gradient + i * width;                                                                \
            if (formula == SGD) {                                                                                      \
                for (int64_t j = 0; j < width; j++)                                                                    \
                    values[j] -= rate * g[j];                                                                          \
            } else if (formula == ADAGRAD) {                                                                           \
                for (int64_t j = 0; j < width; j++) {                                                                  \
                    state[j] += g[j] * g[j];                                                                           \
                    values[j] -= rate * (g[j] / (root(state[j]) + eps));                                               \
                }                                                                                                      \
            } else if (formula == SPARSE_ADAM) {                                                                       \
                T *restrict squares = values + 2 * width;                                                              \
                for (int64_t j = 0; j < width; j++) {                                                                  \
                    state[j] += (g[j] - state[j]) * first;                                                             \
                    squares[j] += (g[j] * g[j] - squares[j]) * second;                                                 \
                    values[j] -= rate * (state[j] / (root(squares[j]) + eps));                                         \
                }                                                                                                      \
            } else {                                                                                                   \
                T sum = 0;                                                                                             \
                for (int64_t j = 0; j < width; j++)                                                                    \
                    sum += g[j] * g[j];                                                                                \
                state[0] += sum / (T)width;                                                                            \
                T divisor = root(state[0]) + eps;                                                                      \
                for (int64_t j = 0; j < width; j++)                                                                    \
                    values[j] -= rate * (g[j] / divisor);                                                              \
            }                                                                                                          \
        }                                                                                                              \
    }

STEP_ROWS(paceline_step_float32, float, sqrtf)
STEP_ROWS(paceline_step_float64, double, sqrt)

/* Adds `weight` times row i of `rows` to row `positions[i]` of `sums`. `stride`: of `rows`, in values. */
#define ADD_ROWS(name, T)                                                                                              \
    CLONED("avx2")                                                                                                     \
    void name(T *restrict sums, const int64_t *positions, const char *restrict rows, int64_t stride, int64_t count,    \
              int64_t width, T weight)                                                                                 \
    {                                                                                                                  \
        typedef T __attribute__((aligned(1))) Unaligned; /* the rows may lie in a message */                           \
        for (int64_t i = 0; i < count; i++)                                                                            \
            for (int64_t j = 0; j < width; j++)                                                                        \
                sums[positions[i] * width + j] += ((const Unaligned *)rows)[i * stride + j] * weight;                  \
    }

ADD_ROWS(paceline_add_rows_float32, float)
ADD_ROWS(paceline_add_rows_float64, double)
