/* The codecs of integers.py, in one pass over the gradient, where torch needs ten.
 *
 * All processors decode the same bits: an integer, or a constant, times the scale.
 */
#include <math.h>
#include <stdint.h>
#include <string.h>

#include "../../target_clones.h"

#define BLOCK 64
static const float SMALL = 0.65f, LARGE = 3.2f;

INLINE int64_t row_bytes(int bits, int64_t size) { return (size * bits + 7) / 8; }

/* Compares magnitudes as integers, which have the same order. The compiler can vectorize that. */
INLINE float largest(const float *values, int64_t size) {
    int32_t most = 0, magnitude;
    float found;
    for (int64_t i = 0; i < size; i++) {
        memcpy(&magnitude, values + i, 4);
        magnitude &= 0x7fffffff;
        most = magnitude > most ? magnitude : most;
    }
    memcpy(&found, &most, 4);
    return found;
}

/* Returns the mean magnitude. Adds up 16 sums, since the compiler may not change the order of float additions. */
INLINE float mean(const float *values, int64_t size) {
    float sums[16] = {0}, sum = 0;
    int64_t whole = size / 16 * 16;
    for (int64_t i = 0; i < whole; i += 16)
        for (int j = 0; j < 16; j++) sums[j] += fabsf(values[i + j]);
    for (int64_t i = whole; i < size; i++) sum += fabsf(values[i]);
    for (int j = 0; j < 16; j++) sum += sums[j];
    return sum / (float)size;
}

INLINE void to_numbers(int bits, const float *values, float scale, uint8_t *numbers, int64_t size) {
    float by = 1 / (scale > 1.17549435e-38f ? scale : 1.17549435e-38f);
    int32_t middle = 1 << (bits - 1);
    if (bits == 2) {
        float border = (SMALL + LARGE) / 2;
        for (int64_t i = 0; i < size; i++)
            numbers[i] = (uint8_t)((values[i] > 0) + 2 * (fabsf(values[i]) * by > border));
    } else {
        for (int64_t i = 0; i < size; i++) {
            /* Adding 1.5 * 2^23 rounds to an integer, half to even, and can be vectorized. */
            float step = (values[i] * by + 12582912.0f) - 12582912.0f;
            numbers[i] = (uint8_t)((int32_t)step + middle);
        }
    }
}

INLINE void to_values(int bits, const uint8_t *numbers, float scale, float *values, int64_t size) {
    if (bits == 2) {
        float small = SMALL * scale, large = LARGE * scale;
        uint32_t smaller, differ, value;
        memcpy(&smaller, &small, 4);
        memcpy(&differ, &large, 4);
        differ ^= smaller;
        for (int64_t i = 0; i < size; i++) {
            uint32_t number = numbers[i]; /* selects the value by bit operations, which can be vectorized */
            value = (smaller ^ (differ & -(number >> 1))) | (~number << 31);
            memcpy(values + i, &value, 4);
        }
    } else {
        int32_t middle = 1 << (bits - 1);
        for (int64_t i = 0; i < size; i++) values[i] = (float)((int32_t)numbers[i] - middle) * scale;
    }
}

INLINE void pack(int bits, const uint8_t *numbers, uint8_t *row, int64_t size) {
    int64_t width = row_bytes(bits, size);
    if (bits == 8) {
        memcpy(row, numbers, size);
        return;
    }
    /* ``numbers`` has zeros after the last value, up to a whole row. */
    for (int64_t i = 0; i < width; i++) {
        uint8_t byte = numbers[i];
        for (int place = 1; place < 8 / bits; place++) byte |= (uint8_t)(numbers[place * width + i] << (place * bits));
        row[i] = byte;
    }
}

INLINE void unpack(int bits, const uint8_t *row, uint8_t *numbers, int64_t size) {
    int64_t width = row_bytes(bits, size);
    for (int place = 0; place < 8 / bits; place++)
        for (int64_t i = 0; i < width; i++)
            numbers[place * width + i] = (uint8_t)((row[i] >> (place * bits)) & ((1 << bits) - 1));
}

INLINE void encode_block(int bits, const float *values, const float *left, float *rest, float *decoded, uint8_t *scaled,
                         uint8_t *row, int64_t size) {
    float sum[BLOCK], said[BLOCK], scale;
    uint8_t numbers[BLOCK + 8] = {0};
    for (int64_t i = 0; i < size; i++) sum[i] = values[i] + left[i];
    scale = bits == 2 ? mean(sum, size) : largest(sum, size) / (float)((1 << (bits - 1)) - 1);
    memcpy(scaled, &scale, sizeof(scale));
    to_numbers(bits, sum, scale, numbers, size);
    pack(bits, numbers, row, size);
    to_values(bits, numbers, scale, said, size);
    for (int64_t i = 0; i < size; i++) rest[i] = sum[i] - said[i];
    memcpy(decoded, said, size * sizeof(float));
}

INLINE void decode_block(int bits, const uint8_t *scaled, const uint8_t *row, float *values, int64_t size) {
    float scale;
    uint8_t numbers[BLOCK + 8];
    memcpy(&scale, scaled, sizeof(scale));
    unpack(bits, row, numbers, size);
    to_values(bits, numbers, scale, values, size);
}

/* Encodes all whole blocks, then the shorter last one. Inlined with constant ``bits`` and size, for speed. */
INLINE void encode(int bits, int64_t count, const float *values, const float *left, float *rest, float *decoded,
                   uint8_t *data) {
    int64_t whole = count / BLOCK, last = count % BLOCK, end = whole * BLOCK, width = row_bytes(bits, BLOCK);
    uint8_t *rows = data + 4 * whole, *over = rows + whole * width;
    for (int64_t i = 0; i < whole; i++) {
        int64_t at = i * BLOCK;
        encode_block(bits, values + at, left + at, rest + at, decoded + at, data + 4 * i, rows + i * width, BLOCK);
    }
    if (last) encode_block(bits, values + end, left + end, rest + end, decoded + end, over, over + 4, last);
}

INLINE void decode(int bits, int64_t count, const uint8_t *data, float *values) {
    int64_t whole = count / BLOCK, last = count % BLOCK, width = row_bytes(bits, BLOCK);
    const uint8_t *rows = data + 4 * whole, *over = rows + whole * width;
    for (int64_t i = 0; i < whole; i++) decode_block(bits, data + 4 * i, rows + i * width, values + i * BLOCK, BLOCK);
    if (last) decode_block(bits, over, over + 4, values + whole * BLOCK, last);
}

/* AVX2 has vectors of eight integers. */
CLONED("avx2")
void paceline_encode(int64_t bits, int64_t count, const float *values, const float *left, float *rest, float *decoded,
                     uint8_t *data) {
    if (bits == 8) encode(8, count, values, left, rest, decoded, data);
    if (bits == 4) encode(4, count, values, left, rest, decoded, data);
    if (bits == 2) encode(2, count, values, left, rest, decoded, data);
}

CLONED("avx2")
void paceline_decode(int64_t bits, int64_t count, const uint8_t *data, float *values) {
    if (bits == 8) decode(8, count, data, values);
    if (bits == 4) decode(4, count, data, values);
    if (bits == 2) decode(2, count, data, values);
}
