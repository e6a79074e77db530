// Delays IP packets, for kernels without netem.
//
//     delay-line DEVICE DELAY_US JITTER_US
//
// Reads each packet that is routed into the TUN device DEVICE, and writes it back after DELAY_US plus a random time of
// up to JITTER_US. Each packet gets its own random time, so jitter reorders packets.

#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <linux/if.h>
#include <linux/if_tun.h>
#include <poll.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/queue.h>
#include <time.h>
#include <unistd.h>

// Limits the reads between two rounds of writes, so that a burst does not delay the packets that are due.
enum { READS_PER_ROUND_MAX = 256, PACKET_BYTES_MAX = 65535, US_PER_S = 1000000 };

struct packet {
    TAILQ_ENTRY(packet) link;
    int64_t due_us;
    size_t size;
    char bytes[];
};

// The waiting packets, ordered by the time at which they are due.
static TAILQ_HEAD(packet_list, packet) waiting = TAILQ_HEAD_INITIALIZER(waiting);

static int64_t now_us(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (int64_t)now.tv_sec * US_PER_S + now.tv_nsec / 1000;
}

static int open_device(const char *name) {
    struct ifreq request = {.ifr_flags = IFF_TUN | IFF_NO_PI};
    strncpy(request.ifr_name, name, IFNAMSIZ - 1);
    int device = open("/dev/net/tun", O_RDWR | O_NONBLOCK);
    if (device < 0 || ioctl(device, TUNSETIFF, &request) < 0) err(1, "cannot open the TUN device %s", name);
    return device;
}

static void enqueue(const char *bytes, size_t size, int64_t due_us) {
    struct packet *packet = malloc(sizeof *packet + size);
    if (!packet) err(1, "cannot store a packet");
    packet->due_us = due_us;
    packet->size = size;
    memcpy(packet->bytes, bytes, size);
    // A new packet belongs at or near the end.
    struct packet *previous = TAILQ_LAST(&waiting, packet_list);
    while (previous && previous->due_us > due_us) previous = TAILQ_PREV(previous, packet_list, link);
    if (previous) TAILQ_INSERT_AFTER(&waiting, previous, packet, link);
    else TAILQ_INSERT_HEAD(&waiting, packet, link);
}

// Writes the packets that are due. Returns the time until the next one is due.
static int64_t write_due_packets(int device) {
    for (struct packet *packet; (packet = TAILQ_FIRST(&waiting)); free(packet)) {
        int64_t left_us = packet->due_us - now_us();
        if (left_us > 0) return left_us;
        if (write(device, packet->bytes, packet->size) < 0) warn("dropped a packet");
        TAILQ_REMOVE(&waiting, packet, link);
    }
    return US_PER_S;
}

int main(int count, char **arguments) {
    if (count != 4) errx(2, "usage: delay-line DEVICE DELAY_US JITTER_US");
    int device = open_device(arguments[1]);
    int64_t delay_us = atoll(arguments[2]), jitter_us = atoll(arguments[3]);
    for (;;) {
        int64_t wait_us = write_due_packets(device);
        struct timespec timeout = {wait_us / US_PER_S, wait_us % US_PER_S * 1000};
        ppoll(&(struct pollfd){.fd = device, .events = POLLIN}, 1, &timeout, NULL);
        for (int reads = 0; reads < READS_PER_ROUND_MAX; reads++) {
            static char bytes[PACKET_BYTES_MAX];
            ssize_t size = read(device, bytes, sizeof bytes);
            if (size <= 0) break;
            enqueue(bytes, size, now_us() + delay_us + random() % (jitter_us + 1));
        }
    }
}
