/* fi_read PROVIDER DOMAIN PIECES REGION WINDOW: one process reads PIECES MiB from a region of REGION MiB of another,
 * with WINDOW reads of 1 MiB in flight, and prints the seconds. Both processes poll all the time. */
#include <rdma/fabric.h>
#include <rdma/fi_cm.h>
#include <rdma/fi_rma.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

#define PIECE (1UL << 20)

struct side {
    struct fid_ep *endpoint;
    struct fid_cq *queue;
    struct fid_av *addresses;
    struct fid_mr *registration;
    char *memory;
    struct card { char name[256]; uint64_t key, start; } card;
};

static ssize_t must(ssize_t result) {
    if (result < 0 && result != -FI_EAGAIN) {
        puts(fi_strerror((int)-result));
        exit(1);
    }
    return result;
}

static struct side open_side(const char *provider, const char *name, size_t bytes) {
    struct side side = {0};
    struct fi_info *hints = fi_allocinfo(), *info;
    hints->caps = FI_MSG | FI_RMA;
    hints->ep_attr->type = FI_EP_RDM;
    hints->fabric_attr->prov_name = strdup(provider);
    hints->domain_attr->name = strdup(name);
    hints->domain_attr->mr_mode = FI_MR_LOCAL | FI_MR_VIRT_ADDR | FI_MR_ALLOCATED | FI_MR_PROV_KEY;
    must(fi_getinfo(FI_VERSION(1, 17), NULL, NULL, 0, hints, &info));
    struct fid_fabric *fabric;
    struct fid_domain *domain;
    must(fi_fabric(info->fabric_attr, &fabric, NULL));
    must(fi_domain(fabric, info, &domain, NULL));
    must(fi_endpoint(domain, info, &side.endpoint, NULL));
    must(fi_av_open(domain, &(struct fi_av_attr){.type = FI_AV_TABLE}, &side.addresses, NULL));
    must(fi_ep_bind(side.endpoint, &side.addresses->fid, 0));
    must(fi_cq_open(domain, &(struct fi_cq_attr){.format = FI_CQ_FORMAT_CONTEXT}, &side.queue, NULL));
    must(fi_ep_bind(side.endpoint, &side.queue->fid, FI_TRANSMIT | FI_RECV));
    must(fi_enable(side.endpoint));
    side.memory = aligned_alloc(2 * PIECE, bytes);
    madvise(side.memory, bytes, MADV_HUGEPAGE);
    memset(side.memory, 1, bytes);
    must(fi_mr_reg(domain, side.memory, bytes, FI_READ | FI_REMOTE_READ, 0, 1, 0, &side.registration, NULL));
    must(fi_getname(&side.endpoint->fid, side.card.name, &(size_t){sizeof side.card.name}));
    side.card.key = fi_mr_key(side.registration);
    side.card.start = info->domain_attr->mr_mode & FI_MR_VIRT_ADDR ? (uintptr_t)side.memory : 0;
    return side;
}

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec * 1e-9;
}

static volatile sig_atomic_t is_done;
static void finish(int signal) { is_done = signal; }

int main(int count, char **arguments) {
    int sockets[2];
    if (count != 6 || socketpair(AF_UNIX, SOCK_SEQPACKET, 0, sockets) != 0)
        return 2;
    size_t pieces = atol(arguments[3]), region = atol(arguments[4]), window = atol(arguments[5]);
    pid_t sender = fork();
    alarm(120);
    signal(SIGUSR1, finish);
    struct side side = open_side(arguments[1], arguments[2], region * PIECE);
    struct card other;
    int socket = sockets[sender == 0];
    if (write(socket, &side.card, sizeof other) < 0 || read(socket, &other, sizeof other) != sizeof other)
        return 1;
    fi_addr_t peer;
    must(fi_av_insert(side.addresses, other.name, 1, &peer, 0, NULL));
    struct fi_cq_entry entries[32];
    while (sender == 0 && !is_done)
        fi_cq_read(side.queue, entries, 32);
    /* The first completion includes the setup of the connection, and starts the clock. */
    double started = 0;
    for (size_t posted = 0, done = 0; sender != 0 && done <= pieces;) {
        size_t offset = posted % region * PIECE;
        if (posted <= pieces && posted - done < (done ? window : 1))
            posted += must(fi_read(side.endpoint, side.memory + offset, PIECE, fi_mr_desc(side.registration), peer,
                                   other.start + offset, other.key, side.memory + offset)) == 0;
        ssize_t completed = must(fi_cq_read(side.queue, entries, 32));
        done += completed > 0 ? completed : 0;
        started = started == 0 && done ? now() : started;
    }
    if (sender != 0) {
        printf("%f\n", now() - started);
        kill(sender, SIGUSR1);
    }
    return fi_close(&side.endpoint->fid) != 0;
}
