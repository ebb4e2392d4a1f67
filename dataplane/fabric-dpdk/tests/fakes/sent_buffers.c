/* A fake of DPDK's library for the shim: a device that keeps the mbufs that it has sent, and a mempool that has no others. Drivers free what
 * they have sent when they are told to (rte_eth_tx_done_cleanup) or, where they have no such function, when they are called to send. */
#include "shim.h"

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>

#include <rte_ethdev.h>
#include <rte_lcore.h>
#include <rte_mbuf.h>
#include <rte_mempool.h>

enum { MBUFS = VELO_BURST, ROOM = 2048 };

static struct mbuf {
    struct rte_mbuf header;
    uint8_t data_bytes[ROOM];
} mbufs[MBUFS];
static struct rte_mbuf *unused[MBUFS], *sent[MBUFS];
static unsigned unused_count, sent_count;
static int cleans_when_told;

RTE_DEFINE_PER_LCORE(unsigned, _lcore_id) = LCORE_ID_ANY;
struct rte_eth_fp_ops rte_eth_fp_ops[RTE_MAX_ETHPORTS];
struct rte_mempool_ops_table rte_mempool_ops_table;

void __rte_panic(const char *function, const char *format, ...) {
    fprintf(stderr, "%s: %s", function, format);
    abort();
}
int rte_thread_register(void) { return -ENOMEM; }
void rte_thread_unregister(void) {}
uint16_t rte_eth_call_rx_callbacks(uint16_t port, uint16_t queue, struct rte_mbuf **rx, uint16_t got, uint16_t max, void *opaque) {
    return (void)port, (void)queue, (void)rx, (void)max, (void)opaque, got;
}
uint16_t rte_eth_call_tx_callbacks(uint16_t port, uint16_t queue, struct rte_mbuf **tx, uint16_t count, void *opaque) {
    return (void)port, (void)queue, (void)tx, (void)opaque, count;
}
int __rte_pktmbuf_linearize(struct rte_mbuf *mbuf) { return (void)mbuf, -ENOTSUP; }

static int take(struct rte_mempool *pool, void **objects, unsigned count) {
    (void)pool;
    if (count > unused_count)
        return -ENOBUFS;
    for (unsigned i = 0; i < count; i++)
        objects[i] = unused[--unused_count];
    return 0;
}

static int give(struct rte_mempool *pool, void *const *objects, unsigned count) {
    (void)pool;
    for (unsigned i = 0; i < count; i++)
        unused[unused_count++] = objects[i];
    return 0;
}

void rte_pktmbuf_free_bulk(struct rte_mbuf **freed, unsigned count) { give(NULL, (void *const *)freed, count); }

static int clean(void) {
    const int freed = (int)sent_count;
    rte_pktmbuf_free_bulk(sent, sent_count);
    sent_count = 0;
    return freed;
}

int rte_eth_tx_done_cleanup(uint16_t port, uint16_t queue, uint32_t count) {
    (void)port, (void)queue, (void)count;
    return cleans_when_told ? clean() : -ENOTSUP;
}

static uint16_t transmit(void *queue, struct rte_mbuf **burst, uint16_t count) {
    (void)queue;
    if (!cleans_when_told)
        clean();
    for (uint16_t i = 0; i < count; i++)
        sent[sent_count++] = burst[i];
    return count;
}

#define EXPECT(condition) \
    do { \
        if (!(condition)) { \
            fprintf(stderr, "line %d: %s\n", __LINE__, #condition); \
            exit(1); \
        } \
    } while (0)

int main(void) {
    static void *queue_data[1], *callbacks[1];
    struct rte_mempool pool = {.name = "fake"};
    struct velo_queue queue = {.mempool = &pool};
    struct velo_frame frames[VELO_BURST];
    rte_mempool_ops_table.ops[0].dequeue = take;
    rte_mempool_ops_table.ops[0].enqueue = give;
    rte_eth_fp_ops[0].tx_pkt_burst = transmit;
    rte_eth_fp_ops[0].txq.data = queue_data;
    rte_eth_fp_ops[0].txq.clbk = callbacks;
    for (cleans_when_told = 0; cleans_when_told < 2; cleans_when_told++) {
        unused_count = sent_count = 0;
        for (unsigned i = 0; i < MBUFS; i++) {
            mbufs[i].header = (struct rte_mbuf){.buf_addr = mbufs[i].data_bytes, .buf_len = ROOM, .pool = &pool, .refcnt = 1, .nb_segs = 1};
            unused[unused_count++] = &mbufs[i].header;
        }
        /* Many times what the mempool has. Nobody else gives anything back. */
        for (int burst = 0; burst < 100; burst++) {
            EXPECT(velo_alloc(&queue, frames, VELO_BURST) == VELO_BURST);
            for (int i = 0; i < VELO_BURST; i++)
                frames[i].len = 60;
            EXPECT(velo_tx_burst(&queue, frames, VELO_BURST) == VELO_BURST);
        }
        /* What this side has cannot be reclaimed: there is none, and that is said. */
        clean();
        EXPECT(velo_alloc(&queue, frames, VELO_BURST) == VELO_BURST);
        EXPECT(velo_alloc(&queue, frames, VELO_BURST) == 0);
    }
    puts("ok");
    return 0;
}
