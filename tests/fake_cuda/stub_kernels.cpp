// What kernels do if the real ones are not linked in: only what other threads wait for, and FAKE_CUDA_LOADED.
#include "../../cuda/api.h"
#include "driver.h"

namespace fake {
namespace {

void set_flag(uint32_t *flag, uint32_t value) { __atomic_store_n(flag, value, __ATOMIC_RELEASE); }

void send_queries(const distkv::SendQueries &p, const software_grid &) {
    const auto *qkv = static_cast<const uint16_t *>(p.qkv);
    for (size_t i = 0; i < p.rows[0] && !profile(); i++)
        memcpy(static_cast<uint16_t *>(p.out) + i * p.width, qkv + size_t(p.rows[1 + i]) * p.q_stride, p.width * 2);
    if (p.gate)
        set_flag(p.gate, 1);
    set_flag(p.sent, ++p.counts[1]);
}

void copy_parts(const distkv::CopyParts &p, const software_grid &grid) {
    for (unsigned i = 0; i < grid.blocks[1] && !profile(); i++)
        memcpy(p.to[i], p.from[i], p.bytes);
}

void open_gate(const distkv::OpenGate &p, const software_grid &) { set_flag(p.passed, 0), set_flag(p.gate, 1); }
void await_gate(const distkv::AwaitGate &, const software_grid &) {}
void merge(const distkv::Merge &p, const software_grid &) { set_flag(p.gate, 0); }

void convert_bf16(const distkv::Convert &p, const software_grid &) {
    const char *path = getenv("FAKE_CUDA_LOADED");
    if (!path)
        return;
    FILE *file = fopen(path, "a");
    if (!file || fwrite(static_cast<const uint16_t *>(p.bytes) + p.offset, 2, p.elements, file) != p.elements)
        abort();
    fclose(file);
}

struct Stub {
    const char *prefix;
    size_t argument_bytes;
    std::function<void(const void *, const software_grid &)> run;

    template <class A>
    Stub(const char *prefix, void (*kernel)(const A &, const software_grid &))
        : prefix(prefix), argument_bytes(sizeof(A)),
          run([kernel](const void *arguments, const software_grid &grid) { kernel(*static_cast<const A *>(arguments), grid); }) {}
};

const Stub *stub_of(const char *name) {
    static const auto &stubs = *new std::vector<Stub>{
        {"send_queries_", send_queries}, {"copy_parts", copy_parts}, {"open_gate", open_gate},
        {"await_gate", await_gate},      {"merge_", merge},          {"convert_bf16_", convert_bf16},
    };
    for (const Stub &stub : stubs)
        if (begins_with(name, stub.prefix))
            return &stub;
    return nullptr;
}

} // namespace

size_t stub_argument_bytes(const char *name) { return stub_of(name) ? stub_of(name)->argument_bytes : 0; }

void run_stub(const char *name, const software_grid &grid, const void *arguments) {
    if (const Stub *stub = stub_of(name))
        stub->run(arguments, grid);
}

} // namespace fake
