/* A mock libibverbs for tests of device discovery and memory registration. It has two devices:
 * - "fake_0": InfiniBand, with dmabuf support.
 * - "fake_1": Ethernet, two ports (the second is down), legacy ABI without an extended context.
 *
 * It aborts the process if an object is freed before the objects that depend on it, and
 * exits with status 99 if an object is leaked. */
#include <infiniband/verbs.h>
#include <endian.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#undef ibv_get_device_list
#undef ibv_query_port
#undef ibv_reg_mr

static struct ibv_device devices[2] = {
    {.node_type = IBV_NODE_CA, .transport_type = IBV_TRANSPORT_IB, .name = "fake_0"},
    {.node_type = IBV_NODE_CA, .transport_type = IBV_TRANSPORT_IB, .name = "fake_1"},
};
static _Atomic int lists, contexts, domains, regions;

/* Each object counts its dependents, to check the order of destruction. */
struct fake_context {
    _Atomic int domains;
    struct verbs_context extended;
};
struct fake_pd {
    struct ibv_pd pd;
    _Atomic int regions;
};

static struct fake_context *outer(struct ibv_context *context) {
    return (void *)((char *)context - offsetof(struct fake_context, extended.context));
}

static void require(int condition, const char *message) {
    if (condition) return;
    fprintf(stderr, "fake libibverbs: %s\n", message);
    abort();
}

__attribute__((destructor)) static void at_exit(void) {
    if (!lists && !contexts && !domains && !regions) return;
    fprintf(stderr, "fake libibverbs: leaked %d lists, %d contexts, %d PDs, %d MRs\n", lists, contexts, domains,
            regions);
    _exit(99);
}

static int is_legacy(struct ibv_context *context) { return context->device == &devices[1]; }

struct ibv_device **ibv_get_device_list(int *count) {
    if (getenv("FAKE_VERBS_NO_KERNEL")) {
        errno = ENOSYS;
        return NULL;
    }
    struct ibv_device **list = calloc(3, sizeof *list);
    list[0] = &devices[0];
    list[1] = &devices[1];
    *count = 2;
    lists++;
    return list;
}

void ibv_free_device_list(struct ibv_device **list) {
    lists--;
    free(list);
}

const char *ibv_get_device_name(struct ibv_device *device) { return device->name; }

static int fill_port(struct ibv_context *context, uint8_t port, struct ibv_port_attr *attr) {
    if (port < 1 || port > (is_legacy(context) ? 2 : 1)) return EINVAL;
    attr->state = port == 1 ? IBV_PORT_ACTIVE : IBV_PORT_DOWN;
    attr->max_mtu = IBV_MTU_4096;
    attr->active_mtu = is_legacy(context) ? IBV_MTU_1024 : IBV_MTU_4096;
    attr->gid_tbl_len = is_legacy(context) ? 300 : 4;
    attr->pkey_tbl_len = is_legacy(context) ? 1 : 3;
    attr->lid = is_legacy(context) ? 0 : 17;
    attr->link_layer = is_legacy(context) ? IBV_LINK_LAYER_ETHERNET : IBV_LINK_LAYER_INFINIBAND;
    return 0;
}

int ibv_query_port(struct ibv_context *context, uint8_t port, struct _compat_ibv_port_attr *attr) {
    require(is_legacy(context), "legacy ibv_query_port called on an extended context");
    return fill_port(context, port, (struct ibv_port_attr *)attr);
}

static int query_port(struct ibv_context *context, uint8_t port, struct ibv_port_attr *attr, size_t size) {
    require(size >= offsetof(struct ibv_port_attr, port_cap_flags2), "query_port called with an undersized struct");
    return fill_port(context, port, attr);
}

struct ibv_context *ibv_open_device(struct ibv_device *device) {
    struct verbs_context *extended = &((struct fake_context *)calloc(1, sizeof(struct fake_context)))->extended;
    extended->sz = sizeof *extended;
    extended->query_port = query_port;
    extended->context.device = device;
    extended->context.abi_compat = is_legacy(&extended->context) ? NULL : __VERBS_ABI_IS_EXTENDED;
    contexts++;
    return &extended->context;
}

int ibv_close_device(struct ibv_context *context) {
    require(!outer(context)->domains, "device closed before its protection domains were freed");
    contexts--;
    free(outer(context));
    return 0;
}

int ibv_query_device(struct ibv_context *context, struct ibv_device_attr *attr) {
    memset(attr, 0, sizeof *attr);
    attr->phys_port_cnt = is_legacy(context) ? 2 : 1;
    attr->max_qp_wr = 8192;
    return 0;
}

/* Only fake_0 supports this call. For fake_1 the caller has to fall back to ibv_query_gid
 * and read the GID types from sysfs. */
int _ibv_query_gid_ex(struct ibv_context *context, uint32_t port, uint32_t index, struct ibv_gid_entry *entry,
                      uint32_t flags, size_t size) {
    require(size == sizeof *entry && flags == 0, "query_gid_ex called with unexpected size or flags");
    if (is_legacy(context)) return EOPNOTSUPP;
    if (index > 0) return ENODATA;
    memset(entry, 0, size);
    entry->gid.raw[0] = 0xfe, entry->gid.raw[1] = 0x80, entry->gid.raw[15] = 1;
    entry->gid_type = IBV_GID_TYPE_IB;
    return 0;
}

/* Entries 0 and 255 hold the IPv4-mapped address 10.0.0.<port>; all others are empty. */
int ibv_query_gid(struct ibv_context *context, uint8_t port, int index, union ibv_gid *gid) {
    memset(gid, 0, sizeof *gid);
    require(index < 256, "GID index does not fit in the 8 bits of sgid_index");
    if (index == 0 || index == 255) {
        gid->raw[10] = gid->raw[11] = 0xff;
        gid->raw[12] = 10, gid->raw[15] = port;
    }
    return 0;
}

int ibv_query_pkey(struct ibv_context *context, uint8_t port, int index, __be16 *pkey) {
    require(index < (is_legacy(context) ? 1 : 3), "P_Key index is out of range");
    if (port != 1) return -1;
    *pkey = htobe16(index == 0 ? 0xffff : index == 2 ? 0x8001 : 0);
    return 0;
}

struct ibv_pd *ibv_alloc_pd(struct ibv_context *context) {
    struct ibv_pd *pd = calloc(1, sizeof(struct fake_pd));
    pd->context = context;
    outer(context)->domains++;
    domains++;
    return pd;
}

int ibv_dealloc_pd(struct ibv_pd *pd) {
    require(!((struct fake_pd *)pd)->regions, "protection domain freed before its memory regions");
    outer(pd->context)->domains--;
    domains--;
    free(pd);
    return 0;
}

/* The simulated RLIMIT_MEMLOCK in bytes: FAKE_VERBS_LOCKS, or 1 MiB by default. */
static size_t memlock_limit(void) {
    const char *limit = getenv("FAKE_VERBS_LOCKS");
    return limit ? strtoull(limit, NULL, 0) : 1 << 20;
}

struct ibv_mr *ibv_reg_mr_iova2(struct ibv_pd *pd, void *addr, size_t length, uint64_t iova, unsigned int access) {
    require(access & IBV_ACCESS_RELAXED_ORDERING, "memory registered without relaxed ordering");
    require(iova == (uintptr_t)addr, "iova differs from the virtual address");
    if (length > memlock_limit()) {
        errno = ENOMEM;
        return NULL;
    }
    struct ibv_mr *mr = calloc(1, sizeof *mr);
    mr->context = pd->context, mr->pd = pd, mr->addr = addr, mr->length = length;
    mr->lkey = 7;
    mr->rkey = access & IBV_ACCESS_REMOTE_WRITE ? 8 : 0;
    ((struct fake_pd *)pd)->regions++;
    regions++;
    return mr;
}

struct ibv_mr *ibv_reg_dmabuf_mr(struct ibv_pd *pd, uint64_t offset, size_t length, uint64_t iova, int fd, int access) {
    /* fake_0 behaves like a kernel that supports dmabufs but rejects optional access flags. */
    if (is_legacy(pd->context)) {
        errno = EOPNOTSUPP;
    } else if (fd < 0) {
        errno = EBADF;
    } else if (access & IBV_ACCESS_RELAXED_ORDERING) {
        errno = EINVAL;
    } else {
        struct ibv_mr *mr = calloc(1, sizeof *mr);
        mr->context = pd->context, mr->pd = pd, mr->length = length;
        mr->lkey = (uint32_t)offset, mr->rkey = (uint32_t)iova;
        ((struct fake_pd *)pd)->regions++;
        regions++;
        return mr;
    }
    return NULL;
}

int ibv_dereg_mr(struct ibv_mr *mr) {
    ((struct fake_pd *)mr->pd)->regions--;
    regions--;
    free(mr);
    return 0;
}

/* Stubs for symbols that must exist but that these tests never call. */
#define ABSENT(name)                     \
    void absent_##name(void) __asm__(#name); \
    void absent_##name(void) { require(0, #name " was called"); }
ABSENT(ibv_create_comp_channel)
ABSENT(ibv_destroy_comp_channel)
ABSENT(ibv_create_cq)
ABSENT(ibv_destroy_cq)
ABSENT(ibv_get_cq_event)
ABSENT(ibv_ack_cq_events)
ABSENT(ibv_create_srq)
ABSENT(ibv_modify_srq)
ABSENT(ibv_destroy_srq)
ABSENT(ibv_create_qp)
ABSENT(ibv_modify_qp)
ABSENT(ibv_query_qp)
ABSENT(ibv_destroy_qp)
ABSENT(ibv_get_async_event)
ABSENT(ibv_ack_async_event)
ABSENT(ibv_wc_status_str)
ABSENT(ibv_event_type_str)
ABSENT(ibv_fork_init)
