/* A hash index from 64-bit ids to row numbers (places), and gather and scatter on a file of fixed-size records.
 *
 * An index entry has 24 bits of the id's hash, then 40 bits with the row number + 1. A free entry is 0. The id
 * itself is the first 8 bytes of the record. lookup_kernels.py has the same functions in numpy, with bitwise equal
 * results.
 */
#define _GNU_SOURCE
#include <stdint.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <unistd.h>

#define AHEAD 16
#define BLOCK 256
#define PLACE ((1ull << 40) - 1)

/* The finalizer of splitmix64: neighbouring ids get unrelated hashes. */
static inline uint64_t mix(uint64_t x)
{
    x = (x ^ (x >> 30)) * 0xbf58476d1ce4e5b9ull;
    x = (x ^ (x >> 27)) * 0x94d049bb133111ebull;
    return x ^ (x >> 31);
}

/* Returns the first position from `at` on whose entry is free or has these hash bits. */
static inline uint64_t probe(const uint64_t *index, uint64_t mask, uint64_t hash, uint64_t at)
{
    while (index[at & mask] && (index[at & mask] ^ hash) > PLACE)
        at++;
    return at & mask;
}

static long major_faults(void)
{
    struct rusage usage;
    return getrusage(RUSAGE_THREAD, &usage) ? 0 : usage.ru_majflt;
}

/* Detects that a loop waits for the disk. Polls the page fault count at growing intervals, to save system calls. */
struct watch {
    long faults;
    int64_t block, next;
};

/* True at most once per loop: soon after the first page fault that has read from the disk. */
static inline int has_waited(struct watch *watch, int64_t i)
{
    if (i != watch->next)
        return 0;
    if (major_faults() != watch->faults)
        return 1;
    watch->next += watch->block = watch->block < BLOCK ? 4 * watch->block : BLOCK;
    return 0;
}

/* Makes the kernel read the pages of these bytes from the disk, without waiting for them. */
static void ask(const void *bytes, int64_t size)
{
    uintptr_t start = (uintptr_t)bytes, offset = start % sysconf(_SC_PAGESIZE);
    madvise((void *)(start - offset), offset + size, MADV_WILLNEED);
}

/* Writes to `places` the row number in the first entry with each id's hash bits, or -1, and loads those records into
 * memory. Ignores row numbers >= `rows`. Only reads the table, so another thread may change it meanwhile. The index
 * has mask + 1 entries, a power of 2. After the first wait for the disk, requests all remaining pages at once. */
void paceline_fetch(const uint64_t *index, int64_t mask, const char *table, int64_t size, int64_t rows,
                    const int64_t *ids, int64_t count, int64_t *places)
{
    struct watch watch = {major_faults(), 4, 4};
    for (int64_t i = 0; i < count; i++) {
        if (has_waited(&watch, i))
            for (int64_t j = i; j < count; j++)
                ask(index + (mix(ids[j]) & mask), 8);
        if (i + AHEAD < count)
            __builtin_prefetch(index + (mix(ids[i + AHEAD]) & mask));
        uint64_t hash = mix(ids[i]);
        int64_t place = (int64_t)(__atomic_load_n(index + probe(index, mask, hash, hash), __ATOMIC_RELAXED) & PLACE) - 1;
        places[i] = place < rows ? place : -1;
    }
    watch = (struct watch){major_faults(), 4, 4};
    for (int64_t i = 0; i < count; i++) {
        if (has_waited(&watch, i))
            for (int64_t j = i; j < count; j++)
                if (places[j] >= 0)
                    ask(table + places[j] * size, size);
        if (i + AHEAD < count && places[i + AHEAD] >= 0) {
            __builtin_prefetch(table + places[i + AHEAD] * size);
            __builtin_prefetch(table + places[i + AHEAD] * size + size - 1);
        }
        if (places[i] >= 0) { /* a record may lie in two pages */
            (void)*(const volatile char *)(table + places[i] * size);
            (void)*(const volatile char *)(table + places[i] * size + size - 1);
        }
    }
}

/* Writes the row number of each id to `places`, -1 if it has no row. */
void paceline_locate(const uint64_t *index, int64_t mask, const char *table, int64_t size, const int64_t *ids,
                     int64_t count, int64_t *places)
{
    paceline_fetch(index, mask, table, size, PLACE, ids, count, places);
    for (int64_t i = 0; i < count; i++) {
        if (places[i] < 0 || *(const int64_t *)(table + places[i] * size) == ids[i])
            continue;
        uint64_t hash = mix(ids[i]), at = hash; /* another id has the same hash bits */
        do {
            at = probe(index, mask, hash, at);
            places[i] = (int64_t)(index[at++] & PLACE) - 1;
        } while (places[i] >= 0 && *(const int64_t *)(table + places[i] * size) != ids[i]);
    }
}

/* Inserts ids with consecutive row numbers starting at `first`. Each entry is written atomically, and existing
 * entries are not duplicated, so the call can be repeated after a kill. */
void paceline_insert(uint64_t *index, int64_t mask, const int64_t *ids, int64_t count, int64_t first)
{
    for (int64_t i = 0; i < count; i++) {
        if (i + AHEAD < count)
            __builtin_prefetch(index + (mix(ids[i + AHEAD]) & mask), 1);
        uint64_t hash = mix(ids[i]), entry = (hash & ~PLACE) | (uint64_t)(first + i + 1), at = hash & mask;
        while (index[at] && index[at] != entry)
            at = (at + 1) & mask;
        __atomic_store_n(index + at, entry, __ATOMIC_RELAXED);
    }
}

/* Copies `width` bytes of each record `places[i]` to `out`. `size`: record stride in bytes. Skips negative indices. */
void paceline_gather(const char *table, int64_t size, const int64_t *places, int64_t count, int64_t width, char *out)
{
    for (int64_t i = 0; i < count; i++) {
        if (i + AHEAD < count && places[i + AHEAD] >= 0)
            for (int64_t byte = 0; byte < width + 63; byte += 64)
                __builtin_prefetch(table + places[i + AHEAD] * size + byte);
        if (places[i] >= 0)
            memcpy(out + i * width, table + places[i] * size, width);
    }
}

void paceline_scatter(char *table, int64_t size, const int64_t *places, int64_t count, int64_t width, const char *from)
{
    for (int64_t i = 0; i < count; i++) {
        if (i + AHEAD < count)
            for (int64_t byte = 0; byte < width + 63; byte += 64)
                __builtin_prefetch(table + places[i + AHEAD] * size + byte, 1);
        memcpy(table + places[i] * size, from + i * width, width);
    }
}

/* Writes values in [-1, 1) that depend on seed, id and column alone. They have 24 bits, so float32 holds them exactly. */
void paceline_initial(const int64_t *ids, int64_t count, int64_t width, uint64_t seed, float *out)
{
    for (int64_t i = 0; i < count; i++) {
        uint64_t own = mix((uint64_t)ids[i] + seed);
        for (int64_t j = 0; j < width; j++)
            *out++ = (float)(int32_t)(mix(own + (uint64_t)j * 0x9e3779b97f4a7c15ull) >> 40) * 0x1p-23f - 1.0f;
    }
}
