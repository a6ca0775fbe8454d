/* A mock libfabric with one provider, whose endpoints reach each other within one thread of one process.
 *
 * It is compiled with:
 * - PROVIDER: "efa" or "cxi". RELEASE: the libfabric release, such as FI_VERSION(1, 22).
 * - LOG: the file to which it appends a line for each call that the tests count.
 * - ISOLATED: if 1, every endpoint has its own VNI.
 *
 * It has these traits of the real providers:
 * - efa numbers the messages between two endpoints and delivers them in order, whatever order was requested. A failed
 *   send keeps its number, so no later message is delivered (efa_rdm_msg.c, efa_rdm_peer.c).
 * - efa reports a failed send once for each of its packets, and the later reports may take a while (efa_rdm_pke_cmd.c).
 * - efa reports errors that belong to no operation in the event queue, without naming a peer, and aborts if the
 *   endpoint has none (efa_base_ep.c).
 * - efa needs a round trip for a message above 64 KiB (efa_rdm_msg.c), and has no wait descriptor.
 * - cxi has the version 0.1 in libfabric 1.22 and 2.1. Before 2.1, its wait descriptor is always readable (cxip_cq.c).
 * - cxi fails a send to another VNI with FI_ENOTCONN (cxip_cq.c).
 *
 * A message causes a fault if it contains one of the markers in send_message. */
#define _GNU_SOURCE
#include <rdma/fabric.h>
#include <rdma/fi_cm.h>
#include <rdma/fi_domain.h>
#include <rdma/fi_endpoint.h>
#include <rdma/fi_errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/eventfd.h>
#include <unistd.h>

#define IS_EFA (strcmp(PROVIDER, "efa") == 0)
#define MAX_ENDPOINTS 16
#define PACKET 8192
#define MAX_MEDIUM_MESSAGE 65536

/* An entry of a queue: a posted receive, an unexpected message, a completion or an event. */
struct item {
    struct item *next;
    void *context, *buffer;
    size_t len;
    int error;
};
struct cq {
    struct fid_cq cq;
    struct item *items;
    int fd;
};
struct eq {
    struct fid_eq eq;
    struct item *items;
    int bound;
};
struct ep {
    struct fid_ep ep;
    uint64_t address;
    struct cq *cq;
    struct eq *eq;
    struct item *receives, *unexpected;
    /* Repeated reports of failed sends, which appear with the next send. */
    struct item *late;
    /* By the peer's address: the number of the next message to send, and of the next one to deliver. */
    unsigned next_id[MAX_ENDPOINTS], expected_id[MAX_ENDPOINTS];
};

/* An address is an index into this table, and is never reused. */
static struct ep *endpoints[MAX_ENDPOINTS];
static uint64_t opened;

static void require(int condition, const char *message) {
    if (condition) return;
    fprintf(stderr, "fake libfabric: %s\n", message);
    abort();
}

static void record(const char *call, size_t value) {
    FILE *log = fopen(LOG, "a");
    require(log != NULL, "the log cannot be opened");
    fprintf(log, "%s %zu\n", call, value);
    fclose(log);
}

static void push(struct item **queue, struct item item) {
    while (*queue) queue = &(*queue)->next;
    *queue = malloc(sizeof item);
    **queue = item;
}

static struct item pop(struct item **queue) {
    struct item *first = *queue, item = *first;
    *queue = first->next;
    free(first);
    return item;
}

static void complete(struct ep *ep, void *context, size_t len, int error) {
    push(&ep->cq->items, (struct item){.context = context, .len = len, .error = error});
    if (ep->cq->fd >= 0) eventfd_write(ep->cq->fd, 1);
}

static void report(struct ep *ep, int error) {
    require(ep->eq != NULL, "an error occurred on an endpoint without an event queue");
    push(&ep->eq->items, (struct item){.error = error});
}

static void match(struct ep *ep) {
    while (ep->receives && ep->unexpected) {
        struct item receive = pop(&ep->receives), message = pop(&ep->unexpected);
        require(message.len <= receive.len, "a message is longer than the receive buffer");
        memcpy(receive.buffer, message.buffer, message.len);
        free(message.buffer);
        complete(ep, receive.context, message.len, 0);
    }
}

static int contains(const void *bytes, size_t len, const char *marker) {
    return memmem(bytes, len, marker, strlen(marker)) != NULL;
}

static ssize_t send_message(struct fid_ep *fid, const void *bytes, size_t len, void *desc, fi_addr_t to,
                            void *context) {
    struct ep *ep = (struct ep *)fid, *peer = endpoints[to];
    unsigned id = ep->next_id[to]++;
    record("send", len);
    if (IS_EFA && len > MAX_MEDIUM_MESSAGE) record("round_trip", len);
    while (ep->late) complete(ep, pop(&ep->late).context, 0, FI_EHOSTUNREACH);
    if (ISOLATED || !peer || contains(bytes, len, "<send fails>")) {
        complete(ep, context, 0, ISOLATED ? FI_ENOTCONN : FI_EHOSTUNREACH);
        for (size_t at = PACKET; IS_EFA && at < len; at += PACKET) push(&ep->late, (struct item){.context = context});
        return 0;
    }
    complete(ep, context, 0, 0);
    if (contains(bytes, len, "<handshake with a dead peer fails>")) report(ep, FI_EHOSTUNREACH);
    if (contains(bytes, len, "<receiver drops this>")) {
        report(peer, FI_ENOBUFS);
    } else if (!IS_EFA || id == peer->expected_id[ep->address]) {
        peer->expected_id[ep->address]++;
        push(&peer->unexpected, (struct item){.buffer = memcpy(malloc(len), bytes, len), .len = len});
        match(peer);
    }
    return 0;
}

static ssize_t post_receive(struct fid_ep *fid, void *buffer, size_t len, void *desc, fi_addr_t from, void *context) {
    struct ep *ep = (struct ep *)fid;
    push(&ep->receives, (struct item){.context = context, .buffer = buffer, .len = len});
    match(ep);
    return 0;
}

static int get_name(fid_t fid, void *address, size_t *len) {
    *len = sizeof(uint64_t);
    memcpy(address, &((struct ep *)fid)->address, *len);
    return 0;
}

static int close_object(fid_t fid) {
    if (fid->fclass == FI_CLASS_EP) {
        struct ep *ep = (struct ep *)fid;
        endpoints[ep->address] = NULL;
        if (ep->eq) ep->eq->bound--;
        record("close_endpoint", ep->address);
    }
    if (fid->fclass == FI_CLASS_EQ) require(!((struct eq *)fid)->bound, "an event queue is closed before its endpoint");
    if (fid->fclass == FI_CLASS_CQ && ((struct cq *)fid)->fd >= 0) close(((struct cq *)fid)->fd);
    free(fid);
    return 0;
}

static int bind_object(fid_t fid, fid_t other, uint64_t flags) {
    struct ep *ep = (struct ep *)fid;
    if (other->fclass == FI_CLASS_CQ) ep->cq = (struct cq *)other;
    if (other->fclass == FI_CLASS_EQ) (ep->eq = (struct eq *)other)->bound++;
    return 0;
}

static int control(fid_t fid, int command, void *argument) {
    if (command == FI_GETWAIT) *(int *)argument = ((struct cq *)fid)->fd;
    return 0;
}

static void *create(size_t size, size_t fclass) {
    static struct fi_ops ops = {.size = sizeof ops, .close = close_object, .bind = bind_object, .control = control};
    struct fid *fid = calloc(1, size);
    *fid = (struct fid){.fclass = fclass, .ops = &ops};
    return fid;
}

static int open_endpoint(struct fid_domain *domain, struct fi_info *info, struct fid_ep **to, void *context) {
    static struct fi_ops_cm cm = {.size = sizeof cm, .getname = get_name};
    static struct fi_ops_msg msg = {.size = sizeof msg, .recv = post_receive, .send = send_message};
    require(opened < MAX_ENDPOINTS, "too many endpoints");
    struct ep *ep = create(sizeof *ep, FI_CLASS_EP);
    ep->ep.cm = &cm;
    ep->ep.msg = &msg;
    ep->address = opened++;
    endpoints[ep->address] = ep;
    record("open_endpoint", ep->address);
    *to = &ep->ep;
    return 0;
}

static ssize_t read_cq(struct fid_cq *fid, void *entries, size_t count) {
    struct cq *cq = (struct cq *)fid;
    size_t n = 0;
    for (; n < count && cq->items && !cq->items->error; n++) {
        struct item item = pop(&cq->items);
        ((struct fi_cq_msg_entry *)entries)[n] = (struct fi_cq_msg_entry){.op_context = item.context, .len = item.len};
    }
    return n ? (ssize_t)n : cq->items ? -FI_EAVAIL : -FI_EAGAIN;
}

static ssize_t read_cq_error(struct fid_cq *fid, struct fi_cq_err_entry *entry, uint64_t flags) {
    struct item item = pop(&((struct cq *)fid)->items);
    entry->op_context = item.context;
    entry->err = item.error;
    return 1;
}

static int open_cq(struct fid_domain *domain, struct fi_cq_attr *attr, struct fid_cq **to, void *context) {
    static struct fi_ops_cq ops = {.size = sizeof ops, .read = read_cq, .readerr = read_cq_error};
    if (IS_EFA && attr->wait_obj != FI_WAIT_NONE) return -FI_ENOSYS;
    struct cq *cq = create(sizeof *cq, FI_CLASS_CQ);
    cq->cq.ops = &ops;
    cq->fd = attr->wait_obj == FI_WAIT_FD ? eventfd(1, EFD_NONBLOCK) : -1;
    *to = &cq->cq;
    return 0;
}

static int try_wait(struct fid_fabric *fabric, struct fid **fids, int count) {
    struct cq *cq = (struct cq *)fids[0];
    eventfd_t signals;
    if (cq->items) return -FI_EAGAIN;
    if (RELEASE >= FI_VERSION(2, 1)) {
        eventfd_read(cq->fd, &signals);
        record("arm_descriptor", 1);
    }
    return 0;
}

static ssize_t read_eq_error(struct fid_eq *fid, struct fi_eq_err_entry *entry, uint64_t flags) {
    struct eq *eq = (struct eq *)fid;
    if (!eq->items) return -FI_EAGAIN;
    *entry = (struct fi_eq_err_entry){.err = pop(&eq->items).error};
    record("read_event", entry->err);
    return sizeof *entry;
}

static int open_eq(struct fid_fabric *fabric, struct fi_eq_attr *attr, struct fid_eq **to, void *context) {
    static struct fi_ops_eq ops = {.size = sizeof ops, .readerr = read_eq_error};
    *to = create(sizeof(struct eq), FI_CLASS_EQ);
    (*to)->ops = &ops;
    return 0;
}

static int insert(struct fid_av *av, const void *address, size_t count, fi_addr_t *to, uint64_t flags, void *context) {
    memcpy(to, address, sizeof *to);
    return 1;
}

static int open_av(struct fid_domain *domain, struct fi_av_attr *attr, struct fid_av **to, void *context) {
    static struct fi_ops_av ops = {.size = sizeof ops, .insert = insert};
    *to = create(sizeof **to, FI_CLASS_AV);
    (*to)->ops = &ops;
    return 0;
}

static int register_memory(fid_t fid, const void *base, size_t len, uint64_t access, uint64_t offset, uint64_t key,
                           uint64_t flags, struct fid_mr **to, void *context) {
    record("register", len);
    *to = create(sizeof **to, FI_CLASS_MR);
    return 0;
}

static int open_domain(struct fid_fabric *fabric, struct fi_info *info, struct fid_domain **to, void *context) {
    static struct fi_ops_domain ops = {
        .size = sizeof ops, .av_open = open_av, .cq_open = open_cq, .endpoint = open_endpoint};
    static struct fi_ops_mr mr = {.size = sizeof mr, .reg = register_memory};
    *to = create(sizeof **to, FI_CLASS_DOMAIN);
    (*to)->ops = &ops;
    (*to)->mr = &mr;
    return 0;
}

int fi_fabric(struct fi_fabric_attr *attr, struct fid_fabric **to, void *context) {
    static struct fi_ops_fabric ops = {
        .size = sizeof ops, .domain = open_domain, .eq_open = open_eq, .trywait = try_wait};
    *to = create(sizeof **to, FI_CLASS_FABRIC);
    (*to)->ops = &ops;
    return 0;
}

struct fi_info *fi_dupinfo(const struct fi_info *original) {
    struct {
        struct fi_info info;
        struct fi_tx_attr tx;
        struct fi_rx_attr rx;
        struct fi_ep_attr ep;
        struct fi_domain_attr domain;
        struct fi_fabric_attr fabric;
    } *all = calloc(1, sizeof *all);
    all->info = (struct fi_info){.tx_attr = &all->tx, .rx_attr = &all->rx, .ep_attr = &all->ep,
                                 .domain_attr = &all->domain, .fabric_attr = &all->fabric};
    return &all->info;
}

void fi_freeinfo(struct fi_info *info) {
    free(info);
}

int fi_getinfo(uint32_t version, const char *node, const char *service, uint64_t flags, const struct fi_info *hints,
               struct fi_info **to) {
    struct fi_info *info = *to = fi_dupinfo(NULL);
    info->src_addrlen = sizeof(uint64_t);
    info->domain_attr->name = PROVIDER "0";
    info->domain_attr->mr_mode = FI_MR_LOCAL;
    info->fabric_attr->prov_name = PROVIDER;
    info->fabric_attr->prov_version = FI_VERSION(0, 1);
    return 0;
}

uint32_t fi_version(void) {
    return RELEASE;
}

const char *fi_strerror(int error) {
    return strerror(error);
}
