/* Loads and stores a word that announces other data in shared memory. See atomics.py. */

#include <stdint.h>

uint64_t paceline_load(const uint64_t *word) { return __atomic_load_n(word, __ATOMIC_ACQUIRE); }

void paceline_store(uint64_t *word, uint64_t value) { __atomic_store_n(word, value, __ATOMIC_RELEASE); }
