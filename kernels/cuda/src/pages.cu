// Moves the pieces of pages between an engine's cache and a buffer in which each page is contiguous.
// After a change, run ../ptx.py. The tests compile this file for the CPU too.

typedef unsigned long long u64;

struct Chunk {
    char *address;
    u64 stride, bytes, offset;
};

struct Batch {
    const Chunk *chunks;
    char *staging;
    u64 page_bytes;
    unsigned count;
    unsigned pages[512];
};

struct alignas(16) Wide {
    u64 low, high;
};

template <typename Word> __device__ void copy_words(char *to, const char *from, u64 bytes) {
    for (u64 at = threadIdx.x % 32; at < bytes / sizeof(Word); at += 32) {
        reinterpret_cast<Word *>(to)[at] = reinterpret_cast<const Word *>(from)[at];
    }
}

// One warp for each chunk, and one row of blocks for each page.
template <bool gathers> __device__ void copy_chunk(const Batch &batch) {
    unsigned index = (blockIdx.x * blockDim.x + threadIdx.x) / 32;
    if (index >= batch.count) return;
    Chunk chunk = batch.chunks[index];
    char *cache = chunk.address + batch.pages[blockIdx.y] * chunk.stride;
    char *staged = batch.staging + blockIdx.y * batch.page_bytes + chunk.offset;
    char *to = gathers ? staged : cache, *from = gathers ? cache : staged;
    if (((u64)to | (u64)from | chunk.bytes) % sizeof(Wide) == 0) {
        copy_words<Wide>(to, from, chunk.bytes);
    } else {
        copy_words<char>(to, from, chunk.bytes);
    }
}

extern "C" __global__ void gather(const __grid_constant__ Batch batch) { copy_chunk<true>(batch); }

extern "C" __global__ void scatter(const __grid_constant__ Batch batch) { copy_chunk<false>(batch); }
