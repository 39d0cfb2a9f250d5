// A CUDA driver for tests, whose GPU memory is the process's own. Work is only queued. It runs when somebody waits for
// it, and then the streams take turns at random, so a missing wait gives wrong bytes.
//
// DYNAMO_EMULATOR is read at each call, and names a fault:
//   FUNCTION:CODE[:SKIP]   the function returns this code instead of its work, after SKIP calls. With 0 it does nothing
//   stride                 the kernels get a wrong stride
//   crash                  the process ends at the first launch
// Compile with -DCUDA=12040, 12080 or 13000 for the batched copies of that version.

#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <random>
#include <string>
#include <vector>

#define __device__ static
#define __global__
#define __grid_constant__
static struct { unsigned x, y; } threadIdx, blockIdx, blockDim;
#include "../src/pages.cu"

namespace {

enum { INVALID_VALUE = 1, INVALID_DEVICE = 101, INVALID_CONTEXT = 201, NOT_FOUND = 500 };

using Flag = std::shared_ptr<bool>;
struct Event { Flag reached = std::make_shared<bool>(true); };
struct Work { Flag after; std::function<void()> run; };
using Stream = std::deque<Work>;

std::mutex mutex;
std::vector<Stream *> streams;
std::map<char *, size_t> locked;
std::mt19937 dice(1);
thread_local bool has_context;
// Allocations, registrations, streams, events, modules and references to the context.
int handles;

std::string fault() {
    const char *text = getenv("DYNAMO_EMULATOR");
    return text ? text : "";
}

// The code that a function is to return, or -1.
int injected(const std::string &function) {
    static std::string last;
    static int calls;
    if (fault() != last) last = fault(), calls = 0;
    int code = -1, skip = 0;
    sscanf(last.c_str(), (function + ":%d:%d").c_str(), &code, &skip);
    return code >= 0 && calls++ >= skip ? code : -1;
}

int run_until(std::function<bool()> is_done) {
    while (!is_done()) {
        Stream &stream = *streams[dice() % streams.size()];
        if (stream.empty() || (stream.front().after && !*stream.front().after)) continue;
        stream.front().run();
        stream.pop_front();
    }
    return 0;
}

int queue(Stream *stream, std::function<void()> run, Flag after = nullptr) {
    stream->push_back({after, run});
    return 0;
}

bool is_locked(char *start, size_t bytes) {
    auto range = locked.upper_bound(start);
    return range != locked.begin() && (--range, start + bytes <= range->first + range->second);
}

int queue_copy(char *to, char *from, size_t bytes, Stream *stream) {
    if (is_locked(to, bytes) || is_locked(from, bytes)) return queue(stream, [=] { memcpy(to, from, bytes); });
    return INVALID_VALUE;
}

[[maybe_unused]] int queue_batch(char **to, char **from, size_t *sizes, size_t count, int *order, Stream *stream) {
    int code = *order == 1 ? 0 : INVALID_VALUE;
    while (!code && count--) code = queue_copy(to[count], from[count], sizes[count], stream);
    return code;
}

} // namespace

#define ENTER_WITHOUT_CONTEXT \
    std::lock_guard guard(mutex); \
    if (int code = injected(__func__); code >= 0) return code;
#define ENTER \
    ENTER_WITHOUT_CONTEXT \
    if (!has_context) return INVALID_CONTEXT;

extern "C" {

int emulator_handles() { return handles; }

int cuInit(unsigned) { ENTER_WITHOUT_CONTEXT return 0; }
int cuDeviceGet(int *device, int ordinal) { ENTER_WITHOUT_CONTEXT return *device = 0, ordinal ? INVALID_DEVICE : 0; }
int cuDeviceGetPCIBusId(char *id, int size, int) { return snprintf(id, size, "FFFF:00:00.0"), 0; }
int cuDevicePrimaryCtxRetain(void **context, int) { ENTER_WITHOUT_CONTEXT return *context = &mutex, handles++, 0; }
int cuDevicePrimaryCtxRelease_v2(int) { ENTER_WITHOUT_CONTEXT return handles--, 0; }
int cuCtxSetCurrent(void *context) { ENTER_WITHOUT_CONTEXT return has_context = context == &mutex, 0; }

int cuMemAlloc_v2(void **address, size_t bytes) {
    ENTER return *address = memset(aligned_alloc(256, (bytes + 255) / 256 * 256), 0xff, bytes), handles++, 0;
}
int cuMemFree_v2(void *address) { ENTER return free(address), handles--, 0; }
int cuMemHostRegister_v2(char *start, size_t bytes, unsigned) { ENTER return locked[start] = bytes, handles++, 0; }
int cuMemHostUnregister(char *start) { ENTER return locked.erase(start), handles--, 0; }

int cuStreamCreate(Stream **stream, unsigned) { ENTER return streams.push_back(*stream = new Stream), handles++, 0; }
int cuStreamDestroy_v2(Stream *stream) { ENTER return std::erase(streams, stream), delete stream, handles--, 0; }
int cuStreamSynchronize(Stream *stream) { ENTER return run_until([=] { return stream->empty(); }); }
int cuStreamWaitEvent(Stream *stream, Event *event, unsigned) { ENTER return queue(stream, [] {}, event->reached); }
int cuCtxSynchronize() {
    ENTER for (Stream *stream : streams) run_until([=] { return stream->empty(); });
    return 0;
}

int cuEventCreate(Event **event, unsigned) { ENTER return *event = new Event, handles++, 0; }
int cuEventDestroy_v2(Event *event) { ENTER return delete event, handles--, 0; }
int cuEventSynchronize(Event *event) { ENTER return run_until([=] { return *event->reached; }); }
int cuEventRecord(Event *event, Stream *stream) {
    ENTER Flag reached = event->reached = std::make_shared<bool>(false);
    return queue(stream, [=] { *reached = true; });
}

int cuMemcpyHtoD_v2(char *to, char *from, size_t bytes) { ENTER return memcpy(to, from, bytes), 0; }
int cuMemcpyDtoH_v2(char *to, char *from, size_t bytes) { ENTER return memcpy(to, from, bytes), 0; }
int cuMemcpyDtoDAsync_v2(char *to, char *from, size_t bytes, Stream *stream) {
    ENTER return queue(stream, [=] { memcpy(to, from, bytes); });
}
int cuMemcpyDtoHAsync_v2(char *to, char *from, size_t bytes, Stream *stream) {
    ENTER return queue_copy(to, from, bytes, stream);
}
int cuMemcpyHtoDAsync_v2(char *to, char *from, size_t bytes, Stream *stream) {
    ENTER if (is_locked(from, bytes)) return queue_copy(to, from, bytes, stream);
    // A driver stages other memory before it returns.
    return queue(stream, [to, staged = std::string(from, bytes)] { staged.copy(to, staged.size()); });
}
#if CUDA >= 13000
int cuMemcpyBatchAsync_v2(char **to, char **from, size_t *sizes, size_t count, int *order, size_t *, size_t, Stream *on) {
    ENTER return queue_batch(to, from, sizes, count, order, on);
}
#elif CUDA >= 12080
int cuMemcpyBatchAsync(char **to, char **from, size_t *sizes, size_t count, int *order, size_t *, size_t, size_t *, Stream *on) {
    ENTER return queue_batch(to, from, sizes, count, order, on);
}
#endif

int cuModuleLoadData(std::string **module, const char *ptx) { ENTER return *module = new std::string(ptx), handles++, 0; }
int cuModuleUnload(std::string *module) { ENTER return delete module, handles--, 0; }
int cuModuleGetFunction(void (**function)(Batch), std::string *ptx, const char *name) {
    ENTER std::string entry = std::string(name) + "_param_0[" + std::to_string(sizeof(Batch)) + "]";
    *function = name == std::string("gather") ? gather : scatter;
    return ptx->find(entry) == std::string::npos ? NOT_FOUND : 0;
}
int cuLaunchKernel(void (*kernel)(Batch), unsigned x, unsigned y, unsigned z, unsigned threads, unsigned, unsigned,
                   unsigned, Stream *stream, Batch **arguments, void **) {
    ENTER if (fault() == "crash") abort();
    if (!x || !y || y > 65535 || z != 1 || threads > 1024) return INVALID_VALUE;
    return queue(stream, [=, batch = *arguments[0], is_wrong = fault() == "stride"]() mutable {
        std::vector<Chunk> chunks(batch.chunks, batch.chunks + batch.count);
        if (is_wrong) chunks[0].stride /= 2;
        batch.chunks = chunks.data(), blockDim.x = threads;
        for (blockIdx.y = 0; blockIdx.y < y; blockIdx.y++)
            for (blockIdx.x = 0; blockIdx.x < x; blockIdx.x++)
                for (threadIdx.x = 0; threadIdx.x < threads; threadIdx.x++) kernel(batch);
    });
}

} // extern "C"
