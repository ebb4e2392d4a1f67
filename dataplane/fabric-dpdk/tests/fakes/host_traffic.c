/* A fake of DPDK's library for the shim: devices whose kernel driver stays, with what the library's documentation and the drivers' source
 * say of them. It answers who receives a packet, DPDK or the kernel. Each scenario of main() is one process. */
#include "shim.h"

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include <rte_errno.h>
#include <rte_ethdev.h>
#include <rte_flow.h>
#include <rte_log.h>
#include <rte_mbuf.h>

enum driver { MLX5, MLX4, MANA };
enum { RULES = 16, KERNEL = -1 };

struct rule {
    struct rte_ether_addr mac, mac_mask;
    enum rte_flow_item_type family;
    uint16_t udp_port, queue;
};

static struct port {
    const char *name, *device;
    enum driver driver;
    unsigned if_index;
    struct rte_ether_addr mac;
    uint16_t kernel_mtu, queues;
    int isolated, configured, started, takes_all, stops;
    struct rule rules[RULES];
    int rule_count;
} ports[] = {
    {.name = "0000:17:00.0", .device = "0000:17:00.0", .driver = MLX5, .if_index = 10, .mac = {{2, 0, 0, 0, 0, 1}}, .kernel_mtu = 1500},
    /* mlx5_ifindex(): of a bonded device that of the bond. */
    {.name = "0000:18:00.0_mlx5_bond_0", .device = "0000:18:00.0", .driver = MLX5, .if_index = 21, .mac = {{2, 0, 0, 0, 0, 2}}, .kernel_mtu = 9000},
    /* Members of one bond have its address. */
    {.name = "mlx4_0 port 1", .device = "0000:19:00.0", .driver = MLX4, .if_index = 12, .mac = {{2, 0, 0, 0, 0, 3}}, .kernel_mtu = 1500},
    {.name = "mlx4_0 port 2", .device = "0000:19:00.0", .driver = MLX4, .if_index = 13, .mac = {{2, 0, 0, 0, 0, 3}}, .kernel_mtu = 1500},
    /* mana_dev_info_get() names no interface. */
    {.name = "7870:00:00.0_port1", .device = "7870:00:00.0", .driver = MANA, .mac = {{2, 0, 0, 0, 0, 5}}, .kernel_mtu = 1500},
    {.name = "7870:00:00.0_port2", .device = "7870:00:00.0", .driver = MANA, .mac = {{2, 0, 0, 0, 0, 6}}, .kernel_mtu = 1500},
};
enum { PORTS = sizeof ports / sizeof *ports };

RTE_DEFINE_PER_LCORE(int, _rte_errno);

const char *rte_dev_name(const struct rte_device *device) { return (const char *)device; }
int rte_eth_dev_socket_id(uint16_t port) { return port < PORTS ? 0 : -1; }
uint64_t rte_eth_find_next_owned_by(uint16_t port, const uint64_t owner) {
    (void)owner;
    return port < PORTS ? port : RTE_MAX_ETHPORTS;
}

int rte_eth_dev_get_port_by_name(const char *name, uint16_t *port) {
    for (uint16_t i = 0; i < PORTS; i++)
        if (strcmp(ports[i].name, name) == 0) {
            *port = i;
            return 0;
        }
    return -ENODEV;
}

int rte_eth_dev_info_get(uint16_t port, struct rte_eth_dev_info *info) {
    memset(info, 0, sizeof *info);
    info->device = (struct rte_device *)(uintptr_t)ports[port].device;
    info->if_index = ports[port].if_index;
    info->max_rx_queues = info->max_tx_queues = 8;
    info->min_mtu = 68;
    info->max_mtu = 9978;
    return 0;
}

int rte_eth_macaddr_get(uint16_t port, struct rte_ether_addr *mac) {
    *mac = ports[port].mac;
    return 0;
}

/* "Ideally before the first call to rte_eth_dev_configure()"; mlx5: "port must be stopped first"; mana has no flow rules. */
int rte_flow_isolate(uint16_t port, int set, struct rte_flow_error *error) {
    (void)error;
    if (ports[port].driver == MANA)
        return -ENOSYS;
    if (ports[port].started)
        return -EBUSY;
    ports[port].isolated = set;
    return 0;
}

/* The library takes 1500 where no MTU is given, and mlx5 gives what it has to the kernel's interface, too. */
int rte_eth_dev_configure(uint16_t port, uint16_t rx, uint16_t tx, const struct rte_eth_conf *conf) {
    (void)tx;
    ports[port].configured = 1;
    ports[port].queues = rx;
    ports[port].kernel_mtu = conf->rxmode.mtu != 0 ? (uint16_t)conf->rxmode.mtu : 1500;
    /* Automatic rules for promiscuous, multicast, MAC, VLAN and RSS. */
    ports[port].takes_all = !ports[port].isolated;
    return 0;
}

int rte_eth_dev_adjust_nb_rx_tx_desc(uint16_t port, uint16_t *rx, uint16_t *tx) { return port < PORTS && rx != tx ? 0 : -EINVAL; }
int rte_eth_rx_queue_setup(uint16_t p, uint16_t q, uint16_t n, unsigned s, const struct rte_eth_rxconf *c, struct rte_mempool *m) {
    return (void)p, (void)q, (void)n, (void)s, (void)c, (void)m, 0;
}
int rte_eth_tx_queue_setup(uint16_t p, uint16_t q, uint16_t n, unsigned s, const struct rte_eth_txconf *c) {
    return (void)p, (void)q, (void)n, (void)s, (void)c, 0;
}

int rte_eth_dev_start(uint16_t port) {
    if (!ports[port].configured)
        return -EINVAL;
    ports[port].started = 1;
    return 0;
}

int rte_eth_dev_stop(uint16_t port) {
    ports[port].started = 0;
    ports[port].stops++;
    return 0;
}

/* "Cannot close started device". The rules go with it. */
int rte_eth_dev_close(uint16_t port) { return ports[port].started ? -EINVAL : (ports[port].rule_count = 0); }
int rte_eth_dev_get_mtu(uint16_t port, uint16_t *mtu) { return *mtu = ports[port].kernel_mtu, 0; }
int rte_eth_allmulticast_enable(uint16_t port) { return ports[port].isolated ? -ENOTSUP : 0; }
int rte_eth_link_get_nowait(uint16_t port, struct rte_eth_link *link) { return (void)port, (void)link, -ENOTSUP; }
int rte_eth_stats_get(uint16_t port, struct rte_eth_stats *stats) { return (void)port, (void)stats, -ENOTSUP; }

/* mlx4: "does not support additional matching criteria combined with indiscriminate matching on Ethernet headers", and no IPv6. */
int rte_flow_validate(uint16_t port, const struct rte_flow_attr *attr, const struct rte_flow_item pattern[],
                      const struct rte_flow_action actions[], struct rte_flow_error *error) {
    (void)actions, (void)error;
    if (ports[port].driver == MANA || !attr->ingress)
        return -ENOTSUP;
    if (ports[port].driver == MLX4 && (pattern[0].mask == NULL || pattern[1].type != RTE_FLOW_ITEM_TYPE_IPV4))
        return -ENOTSUP;
    return ports[port].rule_count < RULES ? 0 : -ENOSPC;
}

struct rte_flow *rte_flow_create(uint16_t port, const struct rte_flow_attr *attr, const struct rte_flow_item pattern[],
                                 const struct rte_flow_action actions[], struct rte_flow_error *error) {
    if (rte_flow_validate(port, attr, pattern, actions, error) != 0)
        return NULL;
    struct rule *rule = &ports[port].rules[ports[port].rule_count++];
    if (pattern[0].mask != NULL) {
        rule->mac = ((const struct rte_flow_item_eth *)pattern[0].spec)->hdr.dst_addr;
        rule->mac_mask = ((const struct rte_flow_item_eth *)pattern[0].mask)->hdr.dst_addr;
    }
    rule->family = pattern[1].type;
    rule->udp_port = rte_be_to_cpu_16(((const struct rte_flow_item_udp *)pattern[2].spec)->hdr.dst_port);
    rule->queue = ((const struct rte_flow_action_queue *)actions[0].conf)->index;
    return (struct rte_flow *)rule;
}

int rte_flow_flush(uint16_t port, struct rte_flow_error *error) { return (void)error, ports[port].rule_count = 0, 0; }
int rte_log_cur_msg_loglevel(void) { return -1; }
int rte_openlog_stream(FILE *stream) { return stream == NULL; }
struct rte_mempool *rte_pktmbuf_pool_create(const char *name, unsigned n, unsigned cache, uint16_t private, uint16_t data_bytes, int node) {
    return (void)name, (void)n, (void)cache, (void)private, (void)data_bytes, (void)node, NULL;
}

/* The hardware address that the host answers with: that of the port, or of the bridge that it is a member of. */
static struct rte_ether_addr host;

/* The queue that gets a UDP datagram for the host, or the kernel. Port 0 stands for all other traffic, such as SSH and ARP. */
static int receiver(const struct port *port, enum rte_flow_item_type family, uint16_t udp_port) {
    if (!port->started)
        return KERNEL;
    for (int i = 0; i < port->rule_count; i++) {
        const struct rule *rule = &port->rules[i];
        int same = rule->family == family && rule->udp_port == udp_port;
        for (int byte = 0; byte < RTE_ETHER_ADDR_LEN; byte++)
            same &= (rule->mac.addr_bytes[byte] & rule->mac_mask.addr_bytes[byte]) == (host.addr_bytes[byte] & rule->mac_mask.addr_bytes[byte]);
        if (same)
            return rule->queue;
    }
    return port->takes_all ? 0 : KERNEL;
}

#define EXPECT(condition) \
    do { \
        if (!(condition)) { \
            fprintf(stderr, "line %d: %s\n", __LINE__, #condition); \
            exit(1); \
        } \
    } while (0)

/* `card` is the interface of the device, `bond` that of its bond, and `mac` the address of the card. */
static int open_port(const char *device, uint32_t card, uint32_t bond, const struct rte_ether_addr *mac, uint32_t shared, uint32_t mtu,
                     struct velo_info *result, uint16_t *number) {
    struct velo_request request = {.queues = 2, .descriptors = 256, .udp_port_first = 7520, .mtu = mtu, .shared = shared, .interfaces = {card, bond}};
    memcpy(request.mac, mac, sizeof request.mac);
    memcpy(request.host_mac, &host, sizeof request.host_mac);
    memset(result, 0, sizeof *result);
    int rc = velo_port_configure(device, &request, result, number);
    return rc != 0 ? rc : velo_port_start(*number, &request, result);
}

int main(void) {
    static const struct rte_ether_addr none, bridge = {{2, 0, 0, 0, 0, 0xb}}, member = {{2, 0, 0, 0, 0, 0xa}};
    struct velo_info result;
    uint16_t number;
    /* Shared devices: Velo's ports go to their queues, and everything else to the kernel, whose MTU stays. */
    const struct { const char *device; uint32_t card, bond; struct rte_ether_addr mac, host; int port; } shared[] = {
        {"0000:17:00.0", 10, 0, ports[0].mac, ports[0].mac, 0},
        /* In a bridge with an address of its own. */
        {"0000:17:00.0", 10, 30, ports[0].mac, bridge, 0},
        /* In a bond whose members keep their own addresses. */
        {"0000:18:00.0", 11, 21, member, ports[1].mac, 1},
        {"0000:19:00.0", 13, 20, ports[3].mac, ports[3].mac, 3},
    };
    for (size_t i = 0; i < sizeof shared / sizeof *shared; i++) {
        const struct port *port = &ports[shared[i].port];
        const uint16_t mtu = port->kernel_mtu;
        host = shared[i].host;
        EXPECT(open_port(shared[i].device, shared[i].card, shared[i].bond, &shared[i].mac, 1, mtu, &result, &number) == 0);
        EXPECT(number == shared[i].port && result.steering == VELO_STEERING_FLOW);
        EXPECT(memcmp(result.mac, &host, sizeof result.mac) == 0);
        EXPECT(port->kernel_mtu == mtu && result.mtu == mtu);
        EXPECT(receiver(port, RTE_FLOW_ITEM_TYPE_IPV4, 0) == KERNEL && receiver(port, RTE_FLOW_ITEM_TYPE_IPV4, 7522) == KERNEL);
        EXPECT(receiver(port, RTE_FLOW_ITEM_TYPE_IPV4, 7520) == 0 && receiver(port, RTE_FLOW_ITEM_TYPE_IPV4, 7521) == 1);
        EXPECT(port->driver == MLX4 || receiver(port, RTE_FLOW_ITEM_TYPE_IPV6, 7521) == 1);
        velo_port_close(number, 1);
        EXPECT(receiver(port, RTE_FLOW_ITEM_TYPE_IPV4, 7520) == KERNEL);
    }
    /* A driver that cannot share is not started at all. */
    EXPECT(open_port("7870:00:00.0", 15, 0, &ports[5].mac, 1, 1500, &result, &number) == -ENOSYS);
    EXPECT(result.stage == VELO_ISOLATE && !ports[4].configured && !ports[5].configured);
    /* One that has room for no rule is stopped again. */
    ports[0].rule_count = RULES;
    EXPECT(open_port("0000:17:00.0", 0, 0, &none, 1, 1500, &result, &number) == -ENOTSUP && result.stage == VELO_STEER);
    EXPECT(!ports[0].started && rte_eth_dev_close(0) == 0);
    /* An exclusive device receives everything. Of several ports it is the one with this address. */
    EXPECT(open_port("7870:00:00.0", 15, 0, &ports[5].mac, 0, 9000, &result, &number) == 0 && number == 5);
    EXPECT(receiver(&ports[5], RTE_FLOW_ITEM_TYPE_IPV4, 0) == 0 && !ports[4].configured);
    EXPECT(open_port("0000:19:00.0", 10, 0, &ports[0].mac, 0, 1500, &result, &number) == -ENODEV && result.stage == VELO_FIND);
    puts("ok");
    return 0;
}
