/* The calls of libfabric that the plugin needs. Most of them are inline functions, which Rust cannot link.
 * src/shim.rs declares and describes these functions. Errors are negative error numbers. */
#include <errno.h>
#include <netinet/in.h>
#include <rdma/fabric.h>
#include <rdma/fi_cm.h>
#include <rdma/fi_domain.h>
#include <rdma/fi_endpoint.h>
#include <rdma/fi_errno.h>
#include <rdma/fi_rma.h>
#include <stdbool.h>
#include <stdlib.h>
#include <string.h>
#include <sys/random.h>

/* The flag of the provider `verbs` that bypasses its cache of registrations. A cached key stays valid after fi_close. */
#define VERBS_NO_CACHE (1ULL << 60)
#define BATCH 32

struct velo_domain {
    struct fi_info *info;
    struct fid_fabric *fabric;
    struct fid_domain *domain;
};

struct velo_endpoint {
    struct fid_fabric *fabric;
    struct fid_av *av;
    struct fid_cq *cq;
    struct fid_ep *ep;
    /* Before libfabric 1.18, the providers `tcp` and `net` free a half-received READ twice when its endpoint closes. */
    bool cannot_cancel_reads;
};

struct velo_completion {
    uint64_t token;
    uint32_t len;
    int32_t error;
};

/* Maps the errors that only libfabric knows to one that the system can describe. */
static int to_errno(ssize_t result) { return result <= -FI_ERRNO_OFFSET ? -EIO : (int)result; }

static struct fi_info *discover(const char *provider) {
    struct fi_info *hints = fi_allocinfo(), *all = NULL;
    if (!hints)
        return NULL;
    hints->ep_attr->type = FI_EP_RDM;
    hints->caps = FI_MSG | FI_SEND | FI_RECV | FI_RMA | FI_READ | FI_REMOTE_READ;
    /* EFA then does without shared memory, which would rule out a descriptor to wait on. Without the mode
     * FI_CONTEXT2 its fabric is `efa` and not `efa-direct`, so it can emulate READs on older devices. */
    if (strcmp(provider, "efa") == 0)
        hints->caps |= FI_REMOTE_COMM;
    hints->domain_attr->mr_mode = FI_MR_LOCAL | FI_MR_VIRT_ADDR | FI_MR_ALLOCATED | FI_MR_PROV_KEY;
    hints->domain_attr->threading = FI_THREAD_SAFE;
    hints->domain_attr->data_progress = FI_PROGRESS_MANUAL;
    hints->domain_attr->resource_mgmt = FI_RM_ENABLED;
    hints->fabric_attr->prov_name = strdup(provider);
    /* From version 1.18 of the API, EFA uses the READs of every device that has them. */
    uint32_t version = fi_version() < FI_VERSION(1, 18) ? fi_version() : FI_VERSION(1, 18);
    int result = fi_getinfo(version, NULL, NULL, 0, hints, &all);
    fi_freeinfo(hints);
    return result == 0 ? all : NULL;
}

/* Returns the length of the device's name at the start of the domain's, or 0 for a domain that is of no use. */
static size_t name_length(const struct fi_info *info) {
    const char *name = info->domain_attr->name;
    if (!name || strstr(info->fabric_attr->prov_name, "ofi_rxd"))
        return 0;
    size_t len = strlen(name);
    return len > 4 && strcmp(name + len - 4, "-rdm") == 0 ? len - 4 : len;
}

static int family(const struct fi_info *info) {
    uint32_t format = info->addr_format;
    bool is_socket = format == FI_SOCKADDR || format == FI_SOCKADDR_IN || format == FI_SOCKADDR_IN6;
    return is_socket && info->src_addr ? ((const struct sockaddr *)info->src_addr)->sa_family : AF_UNSPEC;
}

/* Prefers IPv4 to IPv6, and both to a link-local address, which has no meaning on another host. */
static int preference(const struct fi_info *info) {
    if (family(info) != AF_INET6)
        return 2;
    return !IN6_IS_ADDR_LINKLOCAL(&((const struct sockaddr_in6 *)info->src_addr)->sin6_addr);
}

static struct fi_info *find(struct fi_info *all, const char *name, size_t len) {
    struct fi_info *best = NULL;
    for (struct fi_info *info = all; info; info = info->next)
        if (name_length(info) == len && memcmp(info->domain_attr->name, name, len) == 0 &&
            preference(info) > (best ? preference(best) : 0))
            best = info;
    return best;
}

size_t velo_list(const char *provider, char *to, size_t capacity) {
    struct fi_info *all = discover(provider);
    size_t used = 0;
    for (struct fi_info *info = all; info; info = info->next) {
        size_t len = name_length(info);
        if (len == 0 || len >= capacity - used || find(all, info->domain_attr->name, len) != info)
            continue;
        memcpy(to + used, info->domain_attr->name, len);
        used += len;
        to[used++] = '\n';
    }
    fi_freeinfo(all);
    return used;
}

static bool has_provider(const struct velo_domain *domain, const char *provider) {
    return strncmp(domain->info->fabric_attr->prov_name, provider, strlen(provider)) == 0;
}

void velo_close_domain(struct velo_domain *domain) {
    if (domain->domain)
        fi_close(&domain->domain->fid);
    if (domain->fabric)
        fi_close(&domain->fabric->fid);
    fi_freeinfo(domain->info);
    free(domain);
}

int velo_open_domain(const char *provider, const char *name, struct velo_domain **opened, uint8_t address[16]) {
    struct velo_domain *domain = calloc(1, sizeof *domain);
    if (!domain)
        return -ENOMEM;
    struct fi_info *all = discover(provider), *found = *name ? find(all, name, strlen(name)) : NULL;
    struct fi_info *info = domain->info = found ? fi_dupinfo(found) : NULL;
    fi_freeinfo(all);
    int result = info ? fi_fabric(info->fabric_attr, &domain->fabric, NULL) : -ENODEV;
    if (result != 0 || (result = fi_domain(domain->fabric, info, &domain->domain, NULL)) != 0) {
        velo_close_domain(domain);
        return to_errno(result);
    }
    memset(address, 0, 16);
    if (family(info) == AF_INET) {
        address[10] = address[11] = 0xff;
        memcpy(address + 12, &((const struct sockaddr_in *)info->src_addr)->sin_addr, 4);
    } else if (family(info) == AF_INET6) {
        memcpy(address, &((const struct sockaddr_in6 *)info->src_addr)->sin6_addr, 16);
    }
    *opened = domain;
    return 0;
}

int velo_deregister(struct fid_mr *region) { return to_errno(fi_close(&region->fid)); }

int velo_register(struct velo_domain *domain, void *address, size_t len, uint32_t use, struct fid_mr **region,
                  uint64_t *descriptor, uint64_t *remote_start, uint32_t *remote_key) {
    static const uint64_t ACCESS[] = {FI_READ | FI_RECV, FI_REMOTE_READ, FI_SEND | FI_RECV};
    uint64_t flags = has_provider(domain, "verbs") ? VERBS_NO_CACHE : 0;
    int result;
    do {
        uint32_t requested_key;
        if (getrandom(&requested_key, sizeof requested_key, 0) != sizeof requested_key)
            return -EIO;
        result = fi_mr_reg(domain->domain, address, len, ACCESS[use], 0, requested_key, flags, region, NULL);
    } while (result == -FI_ENOKEY);
    if (result != 0)
        return to_errno(result);
    /* The messages of Velo have room for the keys of verbs and EFA. Other memory may have no key. */
    if (ACCESS[use] & FI_REMOTE_READ && fi_mr_key(*region) > UINT32_MAX) {
        velo_deregister(*region);
        return -EOPNOTSUPP;
    }
    *descriptor = (uintptr_t)fi_mr_desc(*region);
    *remote_start = domain->info->domain_attr->mr_mode & FI_MR_VIRT_ADDR ? (uintptr_t)address : 0;
    *remote_key = (uint32_t)fi_mr_key(*region);
    return 0;
}

int velo_close_endpoint(struct velo_endpoint *endpoint, bool has_reads) {
    /* These providers work only inside calls. So an endpoint that is never called again touches no memory. */
    if (has_reads && endpoint->cannot_cancel_reads)
        return 0;
    int result = endpoint->ep ? fi_close(&endpoint->ep->fid) : 0;
    if (result != 0)
        return to_errno(result);
    if (endpoint->cq)
        fi_close(&endpoint->cq->fid);
    if (endpoint->av)
        fi_close(&endpoint->av->fid);
    free(endpoint);
    return 0;
}

static int open_queue(struct velo_domain *domain, struct velo_endpoint *endpoint, size_t entries, int *descriptor) {
    struct fi_cq_attr attr = {.size = entries, .format = FI_CQ_FORMAT_MSG, .wait_obj = FI_WAIT_FD};
    if (fi_cq_open(domain->domain, &attr, &endpoint->cq, NULL) == 0) {
        if (fi_control(&endpoint->cq->fid, FI_GETWAIT, descriptor) == 0)
            return 0;
        fi_close(&endpoint->cq->fid);
    }
    endpoint->cq = NULL;
    *descriptor = -1;
    attr.wait_obj = FI_WAIT_NONE;
    return fi_cq_open(domain->domain, &attr, &endpoint->cq, NULL);
}

int velo_open_endpoint(struct velo_domain *domain, size_t entries, struct velo_endpoint **opened, int *descriptor,
                       void *name, size_t *name_len) {
    struct velo_endpoint *endpoint = calloc(1, sizeof *endpoint);
    if (!endpoint)
        return -ENOMEM;
    endpoint->fabric = domain->fabric;
    endpoint->cannot_cancel_reads = fi_version() < FI_VERSION(1, 18) && (has_provider(domain, "tcp") || has_provider(domain, "net"));
    size_t capacity = *name_len;
    int result;
    if ((result = fi_av_open(domain->domain, &(struct fi_av_attr){.type = FI_AV_TABLE}, &endpoint->av, NULL)) ||
        (result = open_queue(domain, endpoint, entries, descriptor)) ||
        (result = fi_endpoint(domain->domain, domain->info, &endpoint->ep, NULL)) ||
        (result = fi_ep_bind(endpoint->ep, &endpoint->av->fid, 0)) ||
        (result = fi_ep_bind(endpoint->ep, &endpoint->cq->fid, FI_TRANSMIT | FI_RECV)) ||
        (result = fi_enable(endpoint->ep)) || (result = fi_getname(&endpoint->ep->fid, name, name_len)) ||
        (result = *name_len > capacity ? -ENAMETOOLONG : 0)) {
        velo_close_endpoint(endpoint, false);
        return to_errno(result);
    }
    *opened = endpoint;
    return 0;
}

int velo_insert(struct velo_endpoint *endpoint, const void *name, uint64_t *address) {
    return fi_av_insert(endpoint->av, name, 1, address, 0, NULL) == 1 ? 0 : -EHOSTUNREACH;
}

void velo_remove(struct velo_endpoint *endpoint, uint64_t address) { fi_av_remove(endpoint->av, &address, 1, 0); }

int velo_send(struct velo_endpoint *endpoint, uint64_t token, const void *from, size_t len, uint64_t descriptor, uint64_t peer) {
    return to_errno(fi_send(endpoint->ep, from, len, (void *)(uintptr_t)descriptor, peer, (void *)(uintptr_t)token));
}

int velo_receive(struct velo_endpoint *endpoint, uint64_t token, void *to, size_t len, uint64_t descriptor) {
    return to_errno(fi_recv(endpoint->ep, to, len, (void *)(uintptr_t)descriptor, FI_ADDR_UNSPEC, (void *)(uintptr_t)token));
}

int velo_read(struct velo_endpoint *endpoint, uint64_t token, void *to, size_t len, uint64_t descriptor, uint64_t peer,
              uint64_t remote, uint32_t key) {
    return to_errno(fi_read(endpoint->ep, to, len, (void *)(uintptr_t)descriptor, peer, remote, key, (void *)(uintptr_t)token));
}

int velo_poll(struct velo_endpoint *endpoint, struct velo_completion to[BATCH]) {
    struct fi_cq_msg_entry entries[BATCH];
    ssize_t count = fi_cq_read(endpoint->cq, entries, BATCH);
    if (count == -FI_EAVAIL) {
        struct fi_cq_err_entry entry = {0};
        if ((count = fi_cq_readerr(endpoint->cq, &entry, 0)) == 1) {
            *to = (struct velo_completion){.token = (uintptr_t)entry.op_context, .error = entry.err ? abs(entry.err) : EIO};
            return 1;
        }
    }
    for (ssize_t i = 0; i < count; i++)
        to[i] = (struct velo_completion){.token = (uintptr_t)entries[i].op_context, .len = (uint32_t)entries[i].len};
    return count == -FI_EAGAIN ? 0 : to_errno(count);
}

int velo_try_wait(struct velo_endpoint *endpoint) {
    struct fid *queue = &endpoint->cq->fid;
    return to_errno(fi_trywait(endpoint->fabric, &queue, 1));
}
