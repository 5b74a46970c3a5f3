/* Saves, adds and steps sparse rows of embedding tables, in the layout of sparse_gradients.py, in one pass each.
 *
 * Reading a row of a large table takes a hundred nanoseconds, most of it waiting for memory. torch needs several passes,
 * and waits in each; here rows are prefetched while others are computed. torch gives the same bits without this file
 * (compiled.py), so no sum may be contracted (-ffp-contract=off).
 *
 * A row number -1 - n means row n with the values of the row before. Numbers outside the requested range are ignored, so
 * none can lead outside a table.
 */
#include <math.h>
#include <stdint.h>
#include <string.h>

#include "../../target_clones.h"

#define AHEAD 24 /* rows to prefetch: twice as many as a core can load at once */

typedef struct {
    const int64_t *numbers; /* row numbers; the first is never negative */
    const void *values;
    int64_t count;
    double share;
} Source;

static inline int64_t row_of(int64_t number) { return number < 0 ? ~number : number; }

static inline void fetch(const char *table, int64_t row_bytes, int64_t row, int64_t first, int64_t stop)
{
    if (row >= first && row < stop)
        __builtin_prefetch(table + (row - first) * row_bytes, 1);
}

/* Backs up the table's rows in [first, stop) that have a gradient: values to `saved`, numbers (counted from `first`)
 * to `kept`. `table` begins with row `first`. Returns their count, duplicates included. */
int64_t paceline_save(const char *table, int64_t row_bytes, const Source *sources, int64_t count, int64_t first,
                      int64_t stop, int64_t *kept, char *saved)
{
    int64_t found = 0;
    for (int64_t s = 0; s < count; s++)
        for (int64_t i = 0; i < sources[s].count; i++) {
            int64_t row = row_of(sources[s].numbers[i]);
            if (row >= first && row < stop)
                kept[found++] = row - first;
        }
    for (int64_t i = 0; i < found; i++) {
        if (i + AHEAD < found)
            __builtin_prefetch(table + kept[i + AHEAD] * row_bytes, 1);
        memcpy(saved + i * row_bytes, table + kept[i] * row_bytes, row_bytes);
    }
    return found;
}

/* Writes the step number `stamp` for each row in [first, stop) that has a gradient. `stamps` begins at row `first`. */
void paceline_stamp(int64_t *stamps, const Source *sources, int64_t count, int64_t first, int64_t stop, int64_t stamp)
{
    for (int64_t s = 0; s < count; s++)
        for (int64_t i = 0; i < sources[s].count; i++) {
            int64_t row = row_of(sources[s].numbers[i]);
            if (row >= first && row < stop)
                stamps[row - first] = stamp;
        }
}

/* Adds rate * (share * values) of each source to the rows in [first, stop), in order. `row`: values in a row. */
#define ADD(name, type)                                                                                                \
    void name(type *table, int64_t row, const Source *sources, int64_t count, int64_t first, int64_t stop,             \
              double by)                                                                                               \
    {                                                                                                                  \
        type rate = (type)by;                                                                                          \
        for (int64_t s = 0; s < count; s++) {                                                                          \
            const int64_t *numbers = sources[s].numbers;                                                               \
            const type *values = (const type *)sources[s].values - row;                                                \
            type share = (type)sources[s].share;                                                                       \
            for (int64_t i = 0; i < sources[s].count; i++) {                                                           \
                if (i + AHEAD < sources[s].count)                                                                      \
                    fetch((const char *)table, row * sizeof(type), row_of(numbers[i + AHEAD]), first, stop);           \
                if (numbers[i] >= 0 || !i)                                                                             \
                    values += row;                                                                                     \
                int64_t to = row_of(numbers[i]);                                                                       \
                if (to < first || to >= stop)                                                                          \
                    continue;                                                                                          \
                type *target = table + (to - first) * row;                                                             \
                for (int64_t j = 0; j < row; j++)                                                                      \
                    target[j] += values[j] * share * rate;                                                             \
            }                                                                                                          \
        }                                                                                                              \
    }

ADD(paceline_add_float32, float)
ADD(paceline_add_float64, double)

/* Steps a table [size, row] and its state of the same layout with unique rows of a gradient. The roundings are torch's,
 * except for its square roots, which are sometimes wrong in the last place. */
#define STEP(name, type, ...)                                                                                          \
    EVERYWHERE void name(type *table, type *first, type *second, int64_t size, int64_t row, const int64_t *indices,    \
                         const type *values, int64_t count, double rate, double eps, double new1, double new2)         \
    {                                                                                                                  \
        type by = (type)-rate, least = (type)eps, one = (type)new1, two = (type)new2;                                  \
        (void)one, (void)two;                                                                                          \
        for (int64_t i = 0; i < count; i++, values += row) {                                                           \
            if (i + AHEAD < count) {                                                                                   \
                fetch((const char *)table, row * sizeof(type), indices[i + AHEAD], 0, size);                           \
                fetch((const char *)first, row * sizeof(type), indices[i + AHEAD], 0, size);                           \
                fetch((const char *)second, row * sizeof(type), indices[i + AHEAD], 0, size);                          \
            }                                                                                                          \
            if (indices[i] < 0 || indices[i] >= size)                                                                  \
                continue;                                                                                              \
            type *p = table + indices[i] * row, *a = first + indices[i] * row, *b = second + indices[i] * row;         \
            for (int64_t j = 0; j < row; j++) {                                                                        \
                type g = values[j];                                                                                    \
                __VA_ARGS__                                                                                            \
            }                                                                                                          \
        }                                                                                                              \
    }

/* `first` and `second` are both the sum of squares. */
#define ADAGRAD(name, type, root, multiply_add)                                                                        \
    STEP(name, type, a[j] += g * g; p[j] = multiply_add(by, g / (root(b[j]) + least), p[j]);)

/* `first` is the mean of gradients, `second` of their squares; `one` and `two` are the weights of new values. */
#define ADAM(name, type, root)                                                                                         \
    STEP(name, type, a[j] = (g - a[j]) * one + a[j]; b[j] = (g * g - b[j]) * two + b[j];                               \
         p[j] += a[j] / (root(b[j]) + least) * by;)

ADAGRAD(paceline_adagrad_float32, float, sqrtf, fmaf)
ADAGRAD(paceline_adagrad_float64, double, sqrt, fma)
ADAM(paceline_adam_float32, float, sqrtf)
ADAM(paceline_adam_float64, double, sqrt)
