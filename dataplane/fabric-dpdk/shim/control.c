/* The control path: logging, mempools, and the configuration and start of devices. */
#define _GNU_SOURCE
#include "shim.h"

#include <errno.h>
#include <stdio.h>
#include <string.h>

#include <rte_dev.h>
#include <rte_errno.h>
#include <rte_ethdev.h>
#include <rte_flow.h>
#include <rte_log.h>
#include <rte_mbuf.h>

/* Size of a thread's mempool cache: two bursts. More mbufs would leave the CPU cache before their reuse. */
enum { MEMPOOL_CACHE = 2 * VELO_BURST };

static ssize_t log_write(void *cookie, const char *text, size_t len) {
    const int level = rte_log_cur_msg_loglevel();
    ((velo_log)cookie)(level < 0 ? RTE_LOG_NOTICE : (uint32_t)level, text, len);
    return (ssize_t)len;
}

int velo_log_to(velo_log log) {
    FILE *stream = fopencookie((void *)log, "w", (cookie_io_functions_t){.write = log_write});
    if (stream == NULL)
        return -errno;
    setvbuf(stream, NULL, _IOLBF, BUFSIZ);
    return rte_openlog_stream(stream);
}

int velo_errno(void) { return rte_errno; }

struct rte_mempool *velo_mempool_create(const char *name, uint32_t mbufs, uint32_t data_bytes, int numa_node, int *error) {
    struct rte_mempool *pool =
        rte_pktmbuf_pool_create(name, mbufs, MEMPOOL_CACHE, 0, (uint16_t)(data_bytes + RTE_PKTMBUF_HEADROOM), numa_node);
    *error = pool == NULL ? -rte_errno : 0;
    return pool;
}

/* Finds the port of the device `name`. Some drivers name ports differently from the device (mana, mlx4,
 * bonded mlx5), and some devices have several ports. So ports are matched by their interface, which is the
 * bond for a bonded mlx5, or by MAC address if the driver reports no interface (mana). */
static int find_port(const char *name, const struct velo_request *request, uint16_t *port) {
    static const uint8_t any[RTE_ETHER_ADDR_LEN];
    const int first = request->interfaces[0] == 0 && memcmp(request->mac, any, sizeof any) == 0;
    int same_mac = 0;
    uint16_t id;
    if (first && rte_eth_dev_get_port_by_name(name, port) == 0)
        return 0;
    RTE_ETH_FOREACH_DEV(id) {
        struct rte_eth_dev_info info;
        struct rte_ether_addr own;
        if (rte_eth_dev_info_get(id, &info) != 0 || info.device == NULL || strcmp(rte_dev_name(info.device), name) != 0)
            continue;
        if (first || (info.if_index != 0 && (info.if_index == request->interfaces[0] || info.if_index == request->interfaces[1]))) {
            *port = id;
            return 0;
        }
        if (!same_mac && rte_eth_macaddr_get(id, &own) == 0 && memcmp(own.addr_bytes, request->mac, sizeof any) == 0) {
            *port = id;
            same_mac = 1;
        }
    }
    return same_mac ? 0 : -ENODEV;
}

int velo_port_configure(const char *name, const struct velo_request *request, struct velo_info *result, uint16_t *port) {
    struct rte_eth_dev_info info;
    struct rte_eth_conf conf;
    int rc;

    result->stage = VELO_FIND;
    if ((rc = find_port(name, request, port)) != 0)
        return rc;
    result->stage = VELO_INFO;
    if ((rc = rte_eth_dev_info_get(*port, &info)) != 0)
        return rc;
    result->stage = VELO_QUEUES;
    if (request->queues > RTE_MIN(info.max_rx_queues, info.max_tx_queues))
        return -EINVAL;
    result->numa_node = rte_eth_dev_socket_id(*port);
    if (request->shared) {
        /* Isolate before configuring, which would install rules that take all traffic from the kernel. */
        struct rte_flow_error error;
        result->stage = VELO_ISOLATE;
        if ((rc = rte_flow_isolate(*port, 1, &error)) != 0)
            return rc;
    }

    memset(&conf, 0, sizeof conf);
    const uint64_t fills = RTE_ETH_TX_OFFLOAD_UDP_CKSUM | RTE_ETH_TX_OFFLOAD_IPV4_CKSUM;
    const uint64_t checks = RTE_ETH_RX_OFFLOAD_UDP_CKSUM | RTE_ETH_RX_OFFLOAD_IPV4_CKSUM;
    if (request->offload && (info.tx_offload_capa & fills) == fills) {
        conf.txmode.offloads |= fills;
        result->offloads |= VELO_OFFLOAD_TX_CHECKSUM;
    }
    if (request->offload && (info.rx_offload_capa & checks) == checks) {
        conf.rxmode.offloads |= checks;
        result->offloads |= VELO_OFFLOAD_RX_CHECKSUM;
    }
    /* Some drivers split frames over several mbufs. velo_rx_burst linearises them. */
    conf.rxmode.offloads |= RTE_ETH_RX_OFFLOAD_SCATTER & info.rx_offload_capa;
    /* All mbufs of a queue come from one mempool and have one owner. */
    conf.txmode.offloads |= RTE_ETH_TX_OFFLOAD_MBUF_FAST_FREE & info.tx_offload_capa;
    const uint64_t hash = (RTE_ETH_RSS_NONFRAG_IPV4_UDP | RTE_ETH_RSS_NONFRAG_IPV6_UDP) & info.flow_type_rss_offloads;
    if (request->queues > 1 && hash != 0) {
        conf.rxmode.mq_mode = RTE_ETH_MQ_RX_RSS;
        conf.rx_adv_conf.rss_conf.rss_hf = hash;
        result->steering = VELO_STEERING_HASH;
    }
    if (request->mtu != 0)
        conf.rxmode.mtu = RTE_MAX(RTE_MIN(request->mtu, info.max_mtu), info.min_mtu);
    result->stage = VELO_CONFIGURE;
    if ((rc = rte_eth_dev_configure(*port, (uint16_t)request->queues, (uint16_t)request->queues, &conf)) != 0)
        return rc;
    uint16_t rx = (uint16_t)request->descriptors, tx = (uint16_t)request->descriptors;
    if ((rc = rte_eth_dev_adjust_nb_rx_tx_desc(*port, &rx, &tx)) != 0)
        return rc;
    result->rx_descriptors = rx;
    result->tx_descriptors = tx;
    result->frame_max_bytes = info.max_rx_pktlen;
    return 0;
}

/* Some drivers have several receive rings for each queue. */
static uint32_t receiving_rings(const char *driver) {
    /* An aggregation ring of up to four times the size (AGG_RING_SIZE_FACTOR). */
    if (strcmp(driver, "net_bnxt") == 0)
        return 1 + 4;
    /* A second ring of the same size (VMXNET3_RX_CMDRING_SIZE). */
    if (strcmp(driver, "net_vmxnet3") == 0)
        return 2;
    return 1;
}

uint32_t velo_port_mbufs(uint16_t port, const struct velo_info *result) {
    struct rte_eth_dev_info info;
    const int known = rte_eth_dev_info_get(port, &info) == 0 && info.driver_name != NULL;
    return result->rx_descriptors * (known ? receiving_rings(info.driver_name) : 1) + result->tx_descriptors;
}

int velo_port_queue(uint16_t port, uint16_t queue, const struct velo_info *result, struct rte_mempool *mempool, uint32_t *stage) {
    const int node = rte_eth_dev_socket_id(port);
    int rc;
    *stage = VELO_RX_QUEUE;
    if ((rc = rte_eth_rx_queue_setup(port, queue, (uint16_t)result->rx_descriptors, (unsigned)node, NULL, mempool)) != 0)
        return rc;
    *stage = VELO_TX_QUEUE;
    return rte_eth_tx_queue_setup(port, queue, (uint16_t)result->tx_descriptors, (unsigned)node, NULL);
}

/* Steers the UDP port `udp_port` to `queue`, for IPv4 or IPv6. `mac` restricts the destination address, which
 * mlx4 requires. */
static int flow_rule(uint16_t port, uint16_t queue, uint16_t udp_port, enum rte_flow_item_type ip, const struct rte_ether_addr *mac) {
    const struct rte_flow_attr attr = {.ingress = 1};
    const struct rte_flow_item_udp spec = {.hdr.dst_port = rte_cpu_to_be_16(udp_port)}, mask = {.hdr.dst_port = 0xffff};
    struct rte_flow_item_eth to_us, whole;
    memset(&to_us, 0, sizeof to_us);
    memset(&whole, 0, sizeof whole);
    memset(&whole.hdr.dst_addr, 0xff, sizeof whole.hdr.dst_addr);
    if (mac != NULL)
        to_us.hdr.dst_addr = *mac;
    const struct rte_flow_item pattern[] = {
        {.type = RTE_FLOW_ITEM_TYPE_ETH, .spec = mac == NULL ? NULL : &to_us, .mask = mac == NULL ? NULL : &whole},
        {.type = ip},
        {.type = RTE_FLOW_ITEM_TYPE_UDP, .spec = &spec, .mask = &mask},
        {.type = RTE_FLOW_ITEM_TYPE_END},
    };
    const struct rte_flow_action_queue to = {.index = queue};
    const struct rte_flow_action actions[] = {
        {.type = RTE_FLOW_ACTION_TYPE_QUEUE, .conf = &to},
        {.type = RTE_FLOW_ACTION_TYPE_END},
    };
    struct rte_flow_error error;
    const int rc = rte_flow_validate(port, &attr, pattern, actions, &error);
    if (rc != 0)
        return rc;
    return rte_flow_create(port, &attr, pattern, actions, &error) == NULL ? -rte_errno : 0;
}

/* Installs the flow rules of all queues. Returns the number of queues with a rule, for IPv4 and for IPv6. */
static void steer(uint16_t port, const struct velo_request *request, const struct rte_ether_addr *mac, uint32_t rules[2]) {
    static const enum rte_flow_item_type families[2] = {RTE_FLOW_ITEM_TYPE_IPV4, RTE_FLOW_ITEM_TYPE_IPV6};
    rules[0] = rules[1] = 0;
    for (int family = 0; family < 2; family++)
        for (uint32_t queue = 0; queue < request->queues; queue++)
            rules[family] += flow_rule(port, (uint16_t)queue, (uint16_t)(request->udp_port_first + queue), families[family], mac) == 0;
}

static int after_start(uint16_t port, const struct velo_request *request, struct velo_info *result) {
    struct rte_ether_addr mac;
    uint32_t rules[2];
    int rc;
    result->stage = VELO_MAC;
    if (request->shared)
        /* Peers send to the host's MAC address, which may differ from that of the port. */
        memcpy(mac.addr_bytes, request->host_mac, sizeof mac.addr_bytes);
    else if ((rc = rte_eth_macaddr_get(port, &mac)) != 0)
        return rc;
    memcpy(result->mac, mac.addr_bytes, sizeof result->mac);
    if (rte_eth_dev_get_mtu(port, &result->mtu) != 0)
        result->mtu = 0;
    if (request->shared) {
        /* mlx4 has no rules for IPv6. */
        result->stage = VELO_STEER;
        steer(port, request, &mac, rules);
        result->steering = VELO_STEERING_FLOW;
        return request->udp_port_first != 0 && rules[0] == request->queues ? 0 : -ENOTSUP;
    }
    /* IPv6 neighbour discovery needs multicast. Devices that always receive it report the call as
     * unsupported. */
    (void)rte_eth_allmulticast_enable(port);
    if (request->queues > 1 && request->udp_port_first != 0) {
        steer(port, request, NULL, rules);
        if (rules[0] == request->queues && rules[1] == request->queues)
            result->steering = VELO_STEERING_FLOW;
        else
            (void)rte_flow_flush(port, NULL);
    }
    return 0;
}

int velo_port_start(uint16_t port, const struct velo_request *request, struct velo_info *result) {
    int rc;
    result->stage = VELO_START;
    if ((rc = rte_eth_dev_start(port)) != 0)
        return rc;
    /* A device that runs cannot be closed. */
    if ((rc = after_start(port, request, result)) != 0)
        (void)rte_eth_dev_stop(port);
    return rc;
}

void velo_port_close(uint16_t port, int started) {
    if (started)
        (void)rte_eth_dev_stop(port);
    (void)rte_eth_dev_close(port);
}

void velo_port_link(uint16_t port, struct velo_link *link) {
    struct rte_eth_link result;
    memset(link, 0, sizeof *link);
    memset(&result, 0, sizeof result);
    if (rte_eth_link_get_nowait(port, &result) != 0)
        return;
    link->up = result.link_status == RTE_ETH_LINK_UP;
    link->megabits_per_s = result.link_speed == RTE_ETH_SPEED_NUM_UNKNOWN ? 0 : result.link_speed;
}

void velo_port_statistics(uint16_t port, struct velo_statistics *statistics) {
    struct rte_eth_stats result;
    memset(&result, 0, sizeof result);
    if (rte_eth_stats_get(port, &result) != 0)
        return;
    statistics->rx_frames = result.ipackets;
    statistics->tx_frames = result.opackets;
    statistics->rx_bytes = result.ibytes;
    statistics->tx_bytes = result.obytes;
    statistics->rx_missed = result.imissed;
    statistics->rx_errors = result.ierrors;
    statistics->tx_errors = result.oerrors;
    statistics->rx_no_mbuf = result.rx_nombuf;
}
