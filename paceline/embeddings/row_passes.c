/* A hash index from 64-bit ids to places, and copies of rows from and to a file of records of equal size.
 *
 * An entry of the index is one word: 24 bits of the id's hash, then 40 bits with the place + 1. A free entry is 0. The id
 * itself is the first word of the record. row_passes.py has the same functions in numpy, with the same results to the bit.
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

/* The last steps of splitmix64: neighbouring ids get distant places. */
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

/* Makes the kernel read the pages of these records from the disk, all at once and without waiting for them. */
static void ask(const char *table, int64_t size, const int64_t *places, int64_t count)
{
    uintptr_t page = sysconf(_SC_PAGESIZE);
    for (int64_t i = 0; i < count; i++)
        if (places[i] >= 0) {
            uintptr_t start = (uintptr_t)(table + places[i] * size);
            madvise((void *)(start - start % page), start % page + size, MADV_WILLNEED);
        }
}

/* Writes the place of each id, -1 if it has none. The index has mask + 1 entries, a power of 2.
 *
 * The first pass reads only the index. The second compares the ids in the records, in growing blocks. When a block has
 * waited for the disk, all other records are requested at once. Records in memory cost one system call for a block. */
void paceline_locate(const uint64_t *index, int64_t mask, const char *table, int64_t size, const int64_t *ids,
                     int64_t count, int64_t *places)
{
    for (int64_t i = 0; i < count; i++) {
        if (i + AHEAD < count)
            __builtin_prefetch(index + (mix(ids[i + AHEAD]) & mask));
        uint64_t hash = mix(ids[i]);
        places[i] = (int64_t)(index[probe(index, mask, hash, hash)] & PLACE) - 1;
    }
    long faults = major_faults();
    for (int64_t i = 0, block = 4, check = block; i < count; i++) {
        if (i == check) {
            if (major_faults() != faults)
                ask(table, size, places + i, count - i);
            else
                check += block = block < BLOCK ? 2 * block : BLOCK;
        }
        if (i + AHEAD < count && places[i + AHEAD] >= 0)
            __builtin_prefetch(table + places[i + AHEAD] * size);
        if (places[i] < 0 || *(const int64_t *)(table + places[i] * size) == ids[i])
            continue;
        uint64_t hash = mix(ids[i]), at = hash; /* another id has the same hash bits */
        do {
            at = probe(index, mask, hash, at);
            places[i] = (int64_t)(index[at++] & PLACE) - 1;
        } while (places[i] >= 0 && *(const int64_t *)(table + places[i] * size) != ids[i]);
    }
}

/* Brings the records of these ids into memory, and overwrites `places`. Only reads, and only the first `rows` records,
 * so another thread may change the table meanwhile. After the first wait for the disk, all others are requested at once. */
void paceline_fetch(const uint64_t *index, int64_t mask, const char *table, int64_t size, int64_t rows,
                    const int64_t *ids, int64_t count, int64_t *places)
{
    for (int64_t i = 0; i < count; i++) {
        if (i + AHEAD < count)
            __builtin_prefetch(index + (mix(ids[i + AHEAD]) & mask));
        uint64_t hash = mix(ids[i]);
        int64_t place = (int64_t)(__atomic_load_n(index + probe(index, mask, hash, hash), __ATOMIC_RELAXED) & PLACE) - 1;
        places[i] = place < rows ? place : -1;
    }
    long faults = major_faults();
    for (int64_t i = 0, block = 4, check = block; i < count; i++) {
        if (i == check) {
            if (major_faults() != faults)
                ask(table, size, places + i, count - i);
            else
                check += block = block < BLOCK ? 2 * block : BLOCK;
        }
        if (i + AHEAD < count && places[i + AHEAD] >= 0)
            __builtin_prefetch(table + places[i + AHEAD] * size);
        if (places[i] >= 0) { /* a record may lie in two pages */
            (void)*(const volatile char *)(table + places[i] * size);
            (void)*(const volatile char *)(table + places[i] * size + size - 1);
        }
    }
}

/* Enters ids with the places from `first` on. Each entry is one store, and an entry that exists is not made again, so
 * the call can be repeated after a kill. */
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

/* Copies `width` bytes of each of these records, which lie `size` bytes apart from `table` on. Skips places below 0. */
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
