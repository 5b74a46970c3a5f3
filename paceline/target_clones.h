/* CLONED(features): a function also for processors that have one, chosen as it is loaded. By what they can: a name
 * ("arch=haswell") is that processor's alone. */
#include <stdint.h> /* says which C library this is */
#if defined(__x86_64__) && defined(__GLIBC__)
#define CLONED(...) __attribute__((target_clones(__VA_ARGS__, "default")))
#else
#define CLONED(...)
#endif
#define INLINE static inline __attribute__((always_inline)) /* for each processor anew, and for each size */
#define EVERYWHERE CLONED("fma") /* multiply and add in one rounding, as those since 2013 do */
