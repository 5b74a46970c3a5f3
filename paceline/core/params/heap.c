/* Lets glibc's malloc reuse a freed tensor's memory for the next tensor of the same size.
 *
 * posix_memalign (glibc 2.36) needs a block that is 112 bytes larger than the tensor, and frees the spare bytes at both
 * ends. These go to the thread's cache (tcache), where they do not merge with the tensor's block once that is free.
 * So the block is too small for the next tensor. Another allocator just sees a few calls without effect.
 */
#include <stdlib.h>

#define CACHED_BLOCKS 7 /* of each size */
#define LARGE_BYTES 2048 /* such a request makes malloc merge the free small blocks that are not in the cache */

/* Replaces the small blocks in this thread's cache with others, so that they merge with their free neighbours. */
void paceline_merge_free_blocks(void)
{
    void *volatile blocks[2 * CACHED_BLOCKS]; /* volatile, or the compiler would remove the calls */
    for (size_t size = 24; size <= 104; size += 16) {
        for (int i = 0; i < 2 * CACHED_BLOCKS; i++)
            blocks[i] = malloc(size);
        for (int i = 2 * CACHED_BLOCKS - 1; i >= 0; i--)
            free(blocks[i]);
    }
    blocks[0] = malloc(LARGE_BYTES);
    free(blocks[0]);
}
