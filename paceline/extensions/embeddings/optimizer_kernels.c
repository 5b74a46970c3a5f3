/* Steps records in place by the formulas of SGD, Adagrad, SparseAdam and RowAdagrad, in one pass.
 *
 * optimizer_kernels.py has the same function in numpy, with the same results to the bit.
 */
#include <math.h>
#include <stdint.h>

enum { SGD, ADAGRAD, SPARSE_ADAM, ROW_ADAGRAD };

/* A row has `width` values, then its optimizer state. `size`: row stride in bytes. `first`, `second`: 1 - beta1, 1 -
 * beta2. */
#define STEP_ROWS(name, T, root)                                                                                       \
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

/* Adds `share` times row i of `rows` to row `places[i]` of `sums`. */
#define ADD_ROWS(name, T)                                                                                              \
    void name(T *restrict sums, const int64_t *places, const T *restrict rows, int64_t count, int64_t width, T share)  \
    {                                                                                                                  \
        for (int64_t i = 0; i < count; i++)                                                                            \
            for (int64_t j = 0; j < width; j++)                                                                        \
                sums[places[i] * width + j] += rows[i * width + j] * share;                                            \
    }

ADD_ROWS(paceline_add_float32, float)
ADD_ROWS(paceline_add_float64, double)
